//! Measures this node's capacity in the background. `status` and the metrics read the last result, so they never wait
//! for a disk or for LVM.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_cluster::NodeKind;
use blkrepl_cluster::pools::Backing;
use blkrepl_core::types::VolumeId;
use blkrepl_disks::inspect::Neighbours;
use blkrepl_disks::pool::capacity::{self, Capacity, Occupant};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_storage::StoreBacking;
use tokio::sync::Notify;

use super::Volumes;

/// Interval between two measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// The same on a node with a pool on LVM, whose commands read all disks.
const LVM_MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between two writes that probe a pool.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The least pause between two measurements in the background, so that a burst of changes causes few.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The last measurement of this node's capacity.
#[derive(Default)]
pub(super) struct Gauge {
    last: Mutex<Capacity>,
    /// Held during a measurement, so that a hung disk ties up only one thread.
    turn: Arc<tokio::sync::Mutex<()>>,
    changed: Notify,
    /// When each pool has last taken a write.
    probed: Mutex<BTreeMap<Option<String>, Instant>>,
}

impl Gauge {
    /// Asks for a measurement soon.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Takes the room from the pools that take no write, because no idle replica would tell that its disk is dead.
    /// Returns the volumes in the pools that took the write before.
    fn probe(&self, measured: &mut Capacity) -> Vec<VolumeId> {
        let mut probed = std::mem::take(&mut *lock(&self.probed));
        let mut died = BTreeSet::new();
        for storage in measured.storage.iter_mut().filter(|storage| storage.room.is_some()) {
            let last = probed.get(&storage.pool).copied();
            if last.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
                continue;
            }
            *storage = capacity::probed(storage.clone());
            if storage.room.is_some() {
                probed.insert(storage.pool.clone(), Instant::now());
            } else if probed.remove(&storage.pool).is_some() {
                died.insert(storage.pool.clone());
            }
        }
        *lock(&self.probed) = probed;
        measured.places.iter().filter(|(_, place)| died.contains(&place.pool)).map(|(id, _)| *id).collect()
    }
}

impl Volumes {
    /// The last measurement.
    pub fn capacity(&self) -> Capacity {
        lock(&self.gauge.last).clone()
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
                let is_open = volume.member(config.id).is_some() && this.handle(id).is_some();
                let replica = Occupant { volume: id, size, path, pool, is_store: false, is_open };
                let store = volume.geometry.store().map(|store| {
                    let place = this.store_place(&state, volume, Neighbours::default());
                    let pool = if place.is_pooled() { replica.pool.clone() } else { None };
                    Occupant {
                        volume: id,
                        size: store.size,
                        path: place.path(),
                        pool,
                        is_store: true,
                        is_open,
                    }
                });
                [replica].into_iter().chain(store)
            });
            let mut measured = capacity::measure(&config.dir, &pools, &replicas.collect::<Vec<_>>());
            let doubted = this.gauge.probe(&mut measured);
            *lock(&this.gauge.last) = measured;
            doubted
        });
        // After a panic, the last result stays.
        for id in measuring.await.unwrap_or_default() {
            task::spawn(Arc::clone(self).try_files(id));
        }
        self.capacity()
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
            let interval = if has_lvm { LVM_MEASURE_INTERVAL } else { MEASURE_INTERVAL };
            let _or_due = tokio::time::timeout(interval, self.gauge.changed.notified()).await;
        }
    }
}
