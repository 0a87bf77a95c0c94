//! Tells the operator when this node has no lease, and so serves nothing, and when it has one again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::daemon::Node;
use super::services::has_lease;
use crate::admin::events::NewEvent;

/// How often it is looked at.
const LOOK: Duration = Duration::from_millis(500);
/// An election, or the start of a node, is over sooner.
const PATIENCE: Duration = Duration::from_secs(3);

/// Watches until the task is dropped.
pub async fn watch(node: Arc<Node>) {
    let (mut had, mut told) = (Instant::now(), false);
    loop {
        sleep(LOOK).await;
        let without = had.elapsed();
        if has_lease(&node) {
            had = Instant::now();
            if std::mem::take(&mut told) {
                let text = format!("has a lease again, after {} s without", without.as_secs());
                node.events.record(None, NewEvent::new("lease_back", text));
            }
        } else if without >= PATIENCE && !node.is_stopping() && !std::mem::replace(&mut told, true) {
            let text = "has no lease and serves nothing: it reaches no quorum; see `blkrepl status`";
            node.events.record(None, NewEvent::new("lease_lost", text));
        }
    }
}
