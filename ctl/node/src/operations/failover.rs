//! Repeats a step of an operation while a volume's primary changes or is busy.

use std::time::{Duration, Instant};

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_membership::cluster::Cluster;

/// Pause between two tries.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// True if a failover may end the refusal. Without a quorum there is none, and the caller hears of that at once.
pub(super) fn may_pass(refusal: &Refusal) -> bool {
    refusal.is_temporary() && refusal.kind != RefusalKind::NoQuorum
}

/// Repeats `step` until the `deadline`, while its failure [may pass](may_pass) and there is a quorum.
pub(super) async fn retry<T, F: Future<Output = Result<T, Refusal>>>(
    cluster: &Cluster,
    deadline: Instant,
    step: impl Fn() -> F,
) -> Result<T, Refusal> {
    loop {
        let refusal = match step().await {
            Err(refusal) if may_pass(&refusal) && Instant::now() < deadline => refusal,
            result => return result,
        };
        // Without a quorum no other primary comes.
        if let Err(lost) = cluster.check_current().await {
            return Err(refusal.reworded(|why| format!("{why}; {lost}")));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
