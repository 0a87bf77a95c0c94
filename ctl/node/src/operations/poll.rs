//! The short waits of a request, for something that only another node or a volume's thread can tell.

use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use tokio::time::sleep;

/// The pause between two steps of one request.
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// Paces the tries of a request within a time limit.
#[derive(Clone, Copy)]
pub(super) struct Tries {
    end: Instant,
    interval: Duration,
}

impl Tries {
    /// The time begins now.
    pub(super) fn within(limit: Duration, interval: Duration) -> Self {
        Self { end: Instant::now() + limit, interval }
    }

    pub(super) fn has_time(self) -> bool {
        Instant::now() < self.end
    }

    /// Pauses before the next try. False, at once, if the time is up.
    pub(super) async fn again(self) -> bool {
        let has_time = self.has_time();
        if has_time {
            sleep(self.interval).await;
        }
        has_time
    }
}

/// Repeats a step while it returns true, as a command repeats a request whose reply has `again`.
pub(super) async fn until_done<F: Future<Output = Result<bool, Refusal>>>(
    step: impl Fn() -> F,
) -> Result<(), Refusal> {
    while step().await? {
        sleep(STEP_INTERVAL).await;
    }
    Ok(())
}
