//! Which volumes differ between two states.

use std::collections::BTreeSet;

use blkrepl_core::types::VolumeId;

use super::ClusterState;

impl ClusterState {
    /// The volumes that were created, deleted or changed since the state `before`: in their record, their locations, or
    /// their wish for restored copies. The cost is that of the changes, unless a Raft snapshot has replaced the state
    /// in between. To follow one map alone, use its [`differences`](crate::SharedMap::differences).
    #[must_use]
    pub fn volumes_changed_since(&self, before: &Self) -> BTreeSet<VolumeId> {
        let records = self.volumes.differences(&before.volumes).map(|(id, ..)| *id);
        let locations = self.pools.placed.differences(&before.pools.placed).map(|(id, ..)| *id);
        let rebuilds = self.pools.rebuilds.differences(&before.pools.rebuilds).map(|(id, ..)| *id);
        records.chain(locations).chain(rebuilds).collect()
    }
}
