//! Measures this node's capacity in the background. `status` and the metrics read the last result, so they never wait
//! for a disk or for LVM.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_api::storage::StorageView;
use blkrepl_cluster::pools::Backing;
use blkrepl_cluster::{NodeKind, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_disks::inspect::Neighbours;
use blkrepl_disks::pool::capacity::{self, Capacity, Occupant};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_storage::{Harm, HeldFiles, StoreBacking};
use tokio::sync::Notify;

use super::probes::Probes;
use super::{SlotPhase, Volumes};

/// Interval between two measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// The same for each replica of a node that has so many that this is longer.
const INTERVAL_PER_REPLICA: Duration = Duration::from_millis(10);
/// The longest interval, and that of a node with a pool on LVM, whose commands read all disks.
const MEASURE_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The least pause between two measurements in the background, so that a burst of changes causes few.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The last measurement of this node's capacity.
#[derive(Default)]
pub(super) struct Gauge {
    pub(super) last: Mutex<Capacity>,
    /// Held during a measurement, so that a hung disk ties up only one thread.
    turn: Arc<tokio::sync::Mutex<()>>,
    changed: Notify,
    pub(super) probes: Mutex<Probes>,
}

impl Gauge {
    /// Asks for a measurement soon.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    pub(super) fn is_measuring(&self) -> bool {
        self.turn.try_lock().is_err()
    }
}

impl Volumes {
    /// The last measurement.
    pub fn capacity(&self) -> Capacity {
        let places = lock(&self.gauge.last).places.clone();
        Capacity { storage: self.storage(), places }
    }

    /// The pools and file systems in the last measurement. A pool whose probe has failed has no room.
    pub fn storage(&self) -> Vec<StorageView> {
        let mut all = lock(&self.gauge.last).storage.clone();
        let probes = lock(&self.gauge.probes);
        for storage in all.iter_mut().filter(|storage| storage.room.is_some()) {
            if let Some(why) = storage.pool.as_deref().and_then(|pool| probes.fault_of_pool(pool)) {
                storage.room = None;
                storage.error = Some(why.into());
            }
        }
        all
    }

    /// Measures now.
    pub async fn measure(self: &Arc<Self>) -> Capacity {
        let turn = Arc::clone(&self.gauge.turn).lock_owned().await;
        let this = Arc::clone(self);
        let measuring = task::spawn_blocking(move || {
            let _turn = turn;
            let state = this.cluster.state();
            let config = &this.cluster.config;
            let pools: Vec<_> =
                state.pools.of(config.id).map(|(name, b)| (name.clone(), b.clone())).collect();
            let here = state.volumes.values().filter(|volume| volume.replica(config.id).is_some());
            let replicas = here.flat_map(|volume| {
                let located =
                    this.located(&state, volume.id).filter(|located| located.overruled_by(config).is_none());
                let (path, pool) = match located {
                    Some(located) => (located.path(), located.location.pool().map(String::from)),
                    None => (this.known_place(volume).place.paths().data.clone(), None),
                };
                let id = volume.id;
                let size = volume.geometry.size();
                let replica = Occupant { volume: id, size, path, pool, is_store: false };
                let store = volume.geometry.store().map(|store| {
                    let place = this.store_place(&state, volume, Neighbours::default());
                    let pool = if place.is_pooled() { replica.pool.clone() } else { None };
                    Occupant { volume: id, size: store.size, path: place.path(), pool, is_store: true }
                });
                [replica].into_iter().chain(store)
            });
            let mut measured = capacity::measure(&config.dir, &pools, &replicas.collect::<Vec<_>>());
            let mut truncated = Vec::new();
            for (id, place) in &mut measured.places {
                let harm = this.harm(&state.volumes[id]);
                place.deleted = harm.is_some();
                if harm == Some(Harm::Truncated) {
                    truncated.push(*id);
                }
            }
            *lock(&this.gauge.last) = measured;
            truncated
        });
        // An idle replica reads nothing, and so would stay in sync without its data. After a panic, the last result
        // stays.
        for id in measuring.await.unwrap_or_default() {
            task::spawn(Arc::clone(self).try_files(id, || false));
        }
        self.probe().await;
        self.capacity()
    }

    /// What another program has done to the files of a replica that runs and is in sync. It blocks.
    fn harm(&self, volume: &VolumeRecord) -> Option<Harm> {
        volume.member(self.cluster.config.id)?;
        let held = self.held_files(volume.id)?;
        let harm = held.harm(volume.geometry.size())?;
        // This node may have ended the replica meanwhile, and removed its files.
        Arc::ptr_eq(&held, &self.held_files(volume.id)?).then_some(harm)
    }

    fn held_files(&self, volume: VolumeId) -> Option<Arc<HeldFiles>> {
        match &self.lock().get(&volume)?.phase {
            SlotPhase::Running(running) => Some(Arc::clone(&running.held)),
            _ => None,
        }
    }

    /// Measures again and again, until the task is dropped.
    pub async fn follow_capacity(self: Arc<Self>) {
        if self.cluster.config.kind == NodeKind::Witness {
            return;
        }
        loop {
            self.measure().await;
            tokio::time::sleep(PAUSE_MIN).await;
            let is_lvm = |(_, backing): (_, &Backing)| matches!(backing, Backing::Lvm { .. });
            let has_lvm = self.cluster.state().pools.of(self.cluster.config.id).any(is_lvm);
            let replicas = u32::try_from(self.lock().len()).unwrap_or(u32::MAX);
            let least = if has_lvm { MEASURE_INTERVAL_MAX } else { MEASURE_INTERVAL };
            let interval = (INTERVAL_PER_REPLICA * replicas).clamp(least, MEASURE_INTERVAL_MAX);
            let _or_due = tokio::time::timeout(interval, self.gauge.changed.notified()).await;
        }
    }
}
