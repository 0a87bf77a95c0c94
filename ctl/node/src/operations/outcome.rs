//! Waits for an operation to take effect, and builds the message that reports its result.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_core::types::{LogIndex, Member, VolumeId};
use blkrepl_membership::cluster::calls::Handler;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::cluster::{Cluster, calls};

use super::Operations;
use crate::operations::poll::Tries;

/// How long to wait for a change of primary to appear in the local cluster state.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn done(cluster: &Cluster, volume: VolumeId, text: String) -> Done {
    let state = cluster.state();
    let record = state.volumes.get(&volume);
    Done {
        volume: record.map(|v| v.name.clone()),
        epoch: record.map(|v| v.epoch.0),
        primary: record.and_then(|v| v.primary).map(|m| state.node_label(m.node)),
        size: None,
        text,
        again: false,
        job: None,
    }
}

pub(crate) fn not_shown(name: &str, what: &str) -> Refusal {
    RefusalKind::Uncertain.with(format!(
        "{what} of {name} did not take effect within {} s, but it still may. `blkrepl why {name}` says \
         what is in the way",
        CHANGE_TIMEOUT.as_secs()
    ))
}

/// True if the primary reports that it serves the volume.
pub(crate) async fn is_served(cluster: &Cluster, volume: VolumeId, primary: Member) -> bool {
    cluster.serves(primary.node, volume, STATUS_CALL_TIMEOUT).await == Ok(Some(true))
}

impl Handler<calls::Serves> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Serves) -> Result<Option<bool>, Refusal> {
        Ok(self.volumes.serves(call.volume))
    }
}

impl Handler<calls::LeadersIndex> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::LeadersIndex) -> Result<Option<LogIndex>, Refusal> {
        // A leader grants leases only once it has applied what its predecessors have committed, and while it has a
        // quorum.
        let view = self.cluster.control.leader_view();
        let is_current = view.is_some_and(|view| view.leases.iter().any(|lease| lease.until > view.now));
        Ok(is_current.then(|| self.state().applied))
    }
}

/// Waits until the primary says that it serves; false if that takes longer than `limit`.
pub(crate) async fn wait_served(cluster: &Cluster, volume: VolumeId, limit: Duration) -> bool {
    let tries = Tries::within(limit, Duration::from_millis(10));
    loop {
        let primary = cluster.state().volumes.get(&volume).and_then(|v| v.primary);
        if let Some(primary) = primary
            && is_served(cluster, volume, primary).await
        {
            return true;
        }
        if !tries.again().await {
            return false;
        }
    }
}

/// Appends a note to the result `text` if the volume is not served yet.
pub(crate) fn with_service_note(text: String, is_served: bool) -> String {
    if is_served {
        text
    } else {
        text + ". The volume is not served yet; `blkrepl why VOLUME` says what is in the way"
    }
}
