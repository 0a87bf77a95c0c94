//! Lets a command that takes a right away wait until the primaries have closed the connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_cluster::VolumeRecord;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::CallError;
use blkrepl_replicas::exports::attachments::revocation::enforce;

use crate::operations::Operations;

/// How long a primary may take. The revocation is committed, so a slow primary only adds a note to the reply.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the primaries of the volumes that `concerns` selects act on this node's cluster state. Returns a line
/// for each primary that has not confirmed that.
pub(crate) async fn confirm(ops: &Operations, concerns: impl Fn(&VolumeRecord) -> bool) -> Vec<String> {
    let state = ops.state();
    let primaries =
        state.volumes.values().filter(|volume| concerns(volume)).filter_map(|volume| volume.primary);
    let nodes = BTreeSet::from_iter(primaries.map(|primary| primary.node));
    let asked = nodes.into_iter().map(|node| (node, node, calls::Enforce { index: state.applied })).collect();
    let mut lines = Vec::new();
    for (node, answer) in ops.cluster.call_all(asked, CLOSING_TIMEOUT).await {
        let name = state.node_label(node);
        match answer {
            Ok(true) => {}
            Err(CallError::Unknown(_)) => {
                lines.push(format!("{name} runs an earlier release, which does not confirm the end of connections"));
            }
            Ok(false) | Err(_) => lines.push(format!(
                "{name} has not confirmed this, so connections to it may last until it learns of it or loses its lease"
            )),
        }
    }
    lines.sort();
    lines
}

impl Handler<calls::Enforce> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Enforce) -> Result<bool, Refusal> {
        Ok(enforce(&self.attachments, call.index, CLOSING_TIMEOUT).await)
    }
}
