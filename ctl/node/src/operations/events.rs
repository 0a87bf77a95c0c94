//! Fetches the events of another node, for a support bundle.

use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_api::events::EventRecord;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::EVENTS_BATCH_MAX;

use super::Operations;

/// The last [`EVENTS_BATCH_MAX`] events of a node.
pub(crate) async fn of_node(cluster: &Cluster, node: &str) -> Result<Vec<EventRecord>, Refusal> {
    let id = find_node(&cluster.state(), node)?;
    let events = cluster.call(id, calls::RecentEvents {}, CALL_TIMEOUT).await;
    events.map_err(|error| error.naming(node, "send its events"))
}

impl Handler<calls::RecentEvents> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::RecentEvents) -> Result<Vec<EventRecord>, Refusal> {
        let last = *self.events.watch().borrow();
        Ok(self.events.after(last.saturating_sub(EVENTS_BATCH_MAX as u64)))
    }
}
