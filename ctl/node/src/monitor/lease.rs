//! Tells the operator when this node has no lease, and so serves nothing, and when it has one again.

use blkrepl_api::events::EventKind;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::{EventLog, NewEvent};
use tokio::time::{Instant, sleep};

/// Interval between checks of the lease.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the lease may be missing before that is reported. An election or the start of a node takes less time.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Records an event when the lease is lost, and when it is back. Runs until the task is dropped.
pub(crate) async fn watch(cluster: Arc<Cluster>, events: Arc<EventLog>) {
    let mut had = Instant::now();
    let mut told = false;
    loop {
        sleep(POLL_INTERVAL).await;
        let without = had.elapsed();
        if cluster.has_service_lease() {
            had = Instant::now();
            if std::mem::take(&mut told) {
                let text = format!("has a lease again, after {} s without", without.as_secs());
                events.record(None, NewEvent::new(EventKind::LeaseBack, text));
            }
        } else if without >= LEASE_TIMEOUT && !cluster.is_stopping() && !std::mem::replace(&mut told, true) {
            let text = "has no lease and serves nothing: it reaches no quorum; see `blkrepl status`";
            events.record(None, NewEvent::new(EventKind::LeaseLost, text));
        }
    }
}
