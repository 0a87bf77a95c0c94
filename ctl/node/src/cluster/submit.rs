//! Submits the commands of operators to Raft, and turns the outcome into a refusal with a kind.

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::security::SecurityOp;
use blkrepl_cluster::service::ServiceOp;
use blkrepl_cluster::{Applied, ClusterOp, ClusterState, NodeKind};
use blkrepl_core::types::VolumeId;
use blkrepl_raft::SubmitError;

use super::Cluster;

impl Cluster {
    /// Submits a command to Raft. [`RefusalKind::Uncertain`] means that the command may have been applied, or still may
    /// be.
    pub(crate) async fn submit(&self, op: ClusterOp) -> Result<Applied, Refusal> {
        match self.control.submit(op.clone()).await {
            Ok(Applied::Refused(why)) | Err(SubmitError::Refused(why)) => {
                Err(kind_of_refused(&op, &self.state()).with(why))
            }
            Ok(applied) => Ok(applied),
            Err(unknown) => {
                let why = match self.no_quorum().await {
                    Some(why) => format!("no answer from a leader in time: {why}"),
                    None => format!("{unknown}; a quorum of nodes has to run"),
                };
                Err(RefusalKind::Uncertain.with(why))
            }
        }
    }
}

/// Classifies the cluster's refusal of a command, where the command and the state leave only one possible reason.
fn kind_of_refused(op: &ClusterOp, state: &ClusterState) -> RefusalKind {
    let is_attached = |volume: &VolumeId| state.volumes.get(volume).is_some_and(|v| v.attached.is_some());
    match op {
        ClusterOp::CreateVolume { name, .. } if state.volume_by_name(name).is_some() => RefusalKind::Exists,
        ClusterOp::Invite { name, .. } if state.node_by_name(name).is_some() => RefusalKind::Exists,
        ClusterOp::RenameVolume { to, .. } if state.volume_by_name(to).is_some() => RefusalKind::Exists,
        ClusterOp::RenameVolume { volume, .. } if is_attached(volume) => RefusalKind::InUse,
        ClusterOp::Service(ServiceOp::Create { name, .. }) if state.services.named(name).is_some() => {
            RefusalKind::Exists
        }
        ClusterOp::Service(ServiceOp::Delete { .. }) => RefusalKind::InUse,
        ClusterOp::Security(SecurityOp::AddClient { name, replace: false, .. })
            if state.security.as_ref().is_some_and(|all| all.clients.contains_key(name)) =>
        {
            RefusalKind::Exists
        }
        ClusterOp::Security(SecurityOp::AddClient { name, .. }) if state.node_by_name(name).is_some() => {
            RefusalKind::Exists
        }
        ClusterOp::AddReplica { node, .. }
            if state.nodes.get(node).is_some_and(|node| node.kind == NodeKind::Witness) =>
        {
            RefusalKind::Invalid
        }
        ClusterOp::Evict { .. } => RefusalKind::NotFound,
        ClusterOp::SetLease { .. } => RefusalKind::Invalid,
        _ => RefusalKind::Failed,
    }
}
