//! Tells the operator when the disk under the control store is slow, and when it is quick again.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::SLOW_FLUSH_MS;
use blkrepl_api::events::EventKind;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::{EventLog, NewEvent};

/// Interval between checks of the flush time.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Records an event when flushes of the control store become slow, and when they recover. Runs until the task is
/// dropped.
pub(crate) async fn watch(cluster: Arc<Cluster>, events: Arc<EventLog>) {
    let mut slow = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let ms = u64::try_from(cluster.control.flush_time().as_millis()).unwrap_or(u64::MAX);
        if is_slow(slow, ms) != slow {
            slow = !slow;
            let text = if slow {
                format!(
                    "a flush of the cluster state takes {ms} ms, so a failover takes longer; give `dir` a faster disk"
                )
            } else {
                format!("a flush of the cluster state takes {ms} ms again")
            };
            events.record(
                None,
                NewEvent::new(if slow { EventKind::SlowStore } else { EventKind::QuickStore }, text),
            );
        }
    }
}

/// Applies hysteresis, so that a disk near the limit is reported only once.
fn is_slow(before: bool, ms: u64) -> bool {
    if before { ms >= SLOW_FLUSH_MS / 2 } else { ms >= SLOW_FLUSH_MS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_near_the_limit_is_told_of_once() {
        let mut slow = false;
        let told = [20, 99, 100, 90, 101, 60, 49, 60, 99, 300].map(|ms| {
            slow = is_slow(slow, ms);
            slow
        });
        assert_eq!(told, [false, false, true, true, true, true, false, false, false, true]);
    }
}
