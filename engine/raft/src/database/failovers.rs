//! Counts the unplanned changes of primary among the entries that are applied here.

use std::collections::BTreeMap;

use blkrepl_cluster::command::ClusterOp;
use blkrepl_cluster::notify::change_of_volume;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::{Member, NodeId, Reign, VolumeId};

/// For each volume and node: the node's incarnation that last became primary by a failover, and how many failovers went
/// to that incarnation.
#[derive(Debug, Default)]
pub(crate) struct Failovers(BTreeMap<(VolumeId, NodeId), (Member, u64)>);

impl Failovers {
    /// If `op` is an unplanned change of primary, returns the volume and its reign before `op` is applied.
    pub(super) fn meant_by(op: &ClusterOp, before: &ClusterState) -> Option<(VolumeId, Reign)> {
        let (volume, _) = change_of_volume(op).filter(|(_, cause)| cause.is_some())?;
        Some((volume, before.volumes.get(&volume)?.reign))
    }

    /// Forgets the volumes and nodes that are gone.
    pub(super) fn forget_gone(&mut self, state: &ClusterState) {
        self.0
            .retain(|(volume, node), _| state.volumes.contains_key(volume) && state.nodes.contains_key(node));
    }

    /// Call after the command that `meant_by` found is applied. Counts a failover only if the reign has changed,
    /// because the command may have been refused.
    pub(super) fn count(&mut self, (volume, reign): (VolumeId, Reign), after: &ClusterState) {
        let changed = after.volumes.get(&volume).filter(|record| record.reign != reign);
        let Some(to) = changed.and_then(|record| record.primary) else { return };
        let (run, count) = self.0.entry((volume, to.node)).or_insert((to, 0));
        *count = if std::mem::replace(run, to) == to { *count + 1 } else { 1 };
    }

    /// How often each volume failed over to the incarnation `me`. Counting per incarnation keeps a node that catches up
    /// on the log from counting old failovers.
    pub(crate) fn to(&self, me: Member) -> BTreeMap<VolumeId, u64> {
        let mine = self.0.iter().filter(|(_, (run, _))| *run == me);
        mine.map(|((volume, _), (_, count))| (*volume, *count)).collect()
    }
}
