//! Counts the unplanned changes of primary among the entries that are applied here.

use std::collections::BTreeMap;

use openraft::EntryPayload;

use crate::types::{Member, NodeId, Reign, VolumeId};

use super::super::notice::change_of_volume;
use super::super::raft::Entry;
use super::super::state::ClusterState;

/// By volume and node: the run that got the volume last, and how often it did.
#[derive(Debug, Default)]
pub(in super::super) struct Failovers(BTreeMap<(VolumeId, NodeId), (Member, u64)>);

impl Failovers {
    /// The volume that an entry is to fail over, and its reign before.
    pub(super) fn meant_by(entry: &Entry, before: &ClusterState) -> Option<(VolumeId, Reign)> {
        let EntryPayload::Normal(command) = &entry.payload else { return None };
        let (volume, _) = change_of_volume(&command.op).filter(|(_, cause)| cause.is_some())?;
        Some((volume, before.volumes.get(&volume)?.reign))
    }

    /// That entry is applied, and may have been refused.
    pub(super) fn count(&mut self, (volume, reign): (VolumeId, Reign), after: &ClusterState) {
        self.0
            .retain(|(volume, node), _| after.volumes.contains_key(volume) && after.nodes.contains_key(node));
        let changed = after.volumes.get(&volume).filter(|record| record.reign != reign);
        let Some(to) = changed.and_then(|record| record.primary) else { return };
        let (run, count) = self.0.entry((volume, to.node)).or_insert((to, 0));
        *count = if std::mem::replace(run, to) == to { *count + 1 } else { 1 };
    }

    /// How often each volume went to this run. So a node that catches up counts nothing that is long past.
    pub(in super::super) fn to(&self, me: Member) -> BTreeMap<VolumeId, u64> {
        let mine = self.0.iter().filter(|(_, (run, _))| *run == me);
        mine.map(|((volume, _), (_, count))| (*volume, *count)).collect()
    }
}
