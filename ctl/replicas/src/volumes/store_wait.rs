//! Opens a replica again that waits for its snapshot space, as soon as the reason to wait may be gone.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_disks::inspect::Neighbours;
use blkrepl_host::task;
use blkrepl_storage::{StoreBacking, StoreNeed};
use tokio::time::Instant;

use super::{Obstacle, Opening, SlotPhase, Volumes};

/// Interval between two looks at the place of a store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An error may pass without a visible change, so a replica is opened again after this time in any case.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// What the volume needs of the store, and the device, inode and length of what lies in the store's place.
type Sight = (StoreNeed, Option<(u64, u64, u64)>);

/// What a volume needs of the store of its replica on `node`.
pub(super) fn need_of(volume: &VolumeRecord, node: NodeId) -> StoreNeed {
    let id = volume.geometry.store().map(|store| store.id);
    let is_in_sync = volume.member(node).is_some();
    StoreNeed { id, is_in_sync, has_others: volume.replicas.len() > 1 }
}

impl Volumes {
    /// Retries the replicas that wait for their stores, until the task is dropped.
    pub async fn await_stores(self: Arc<Self>) {
        let mut tries: BTreeMap<VolumeId, (Sight, Instant)> = BTreeMap::new();
        while !self.cluster.is_stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
            tries.retain(|_, (_, at)| at.elapsed() < RETRY_INTERVAL);
            for (id, home) in self.without_store() {
                let Some(sight) = self.look_for_store(id).await else { continue };
                if tries.get(&id).is_none_or(|(last, _)| *last != sight) {
                    tries.insert(id, (sight, Instant::now()));
                    self.open_again(&home, Opening::AsFound).await;
                }
            }
        }
    }

    fn without_store(&self) -> Vec<(VolumeId, String)> {
        let volumes = self.lock();
        let failed = volumes.iter().filter(|(_, slot)| matches!(slot.phase, SlotPhase::Failed(_)));
        let waiting = failed.filter(|(_, slot)| slot.obstacle == Some(Obstacle::StoreAway));
        waiting.map(|(id, slot)| (*id, slot.home.clone())).collect()
    }

    async fn look_for_store(&self, id: VolumeId) -> Option<Sight> {
        let state = self.cluster.state();
        let volume = state.volumes.get(&id)?;
        let place = self.store_place(&state, volume, Neighbours::default());
        let look =
            move || std::fs::metadata(place.path()).ok().map(|found| (found.dev(), found.ino(), found.len()));
        Some((need_of(volume, self.cluster.config.id), task::spawn_blocking(look).await.ok()?))
    }
}
