//! The short waits of a request, for something that only another node or a volume's thread can tell.

use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use tokio::time::sleep;

/// The pause between two steps of one request.
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats a step while it returns true, as a command repeats a request whose reply has `again`.
pub(super) async fn until_done<F: Future<Output = Result<bool, Refusal>>>(
    step: impl Fn() -> F,
) -> Result<(), Refusal> {
    while step().await? {
        sleep(STEP_INTERVAL).await;
    }
    Ok(())
}
