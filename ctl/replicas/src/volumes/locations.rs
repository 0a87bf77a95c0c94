//! Provides the storage of this node's replicas that a command has placed, and clears leftovers, as the cluster state
//! says.
//!
//! Steps that may touch the same storage take turns, and read the state only once they have their turn. So a step never
//! acts on an older state than the step before it, and the storage of a replica that was added again is never taken for
//! a leftover. Files of other names in directory pools have nothing in common, so a pool that hangs holds up no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::events::EventKind;
use blkrepl_cluster::pools::{Backing, Leftover, Location, PoolOp};
use blkrepl_cluster::{Applied, ClusterOp, ClusterState, VolumeRecord};
use blkrepl_core::types::{NodeId, ReplicaStatus, VolumeId};
use blkrepl_disks::files::{FilesError, NewVolume};
use blkrepl_disks::inspect::Neighbours;
use blkrepl_disks::pool::{LocatedReplica, Provided};
use blkrepl_disks::store::StoreLocation;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;
use tokio::time::Instant;

use super::{CONFIG_TIMEOUT, Opening, SlotPhase, Volumes};

/// Interval between two searches for leftovers, and for replicas that wait for their pool.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step has failed for the first time, and the longest pause.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(120));

/// Why a leftover stays for the time being.
pub(super) const LAST_COPY: &str = "no node serves its volume, so it may be the last copy";

/// The work on the locations of this node.
#[derive(Default)]
pub(super) struct LocationWork {
    turns: Mutex<BTreeMap<Turn, Weak<tokio::sync::Mutex<()>>>>,
    /// The logical volumes that are being made for the first replicas of new volumes.
    firsts: Mutex<BTreeMap<VolumeId, Arc<Zeroing>>>,
    /// For each volume whose last step has failed: when to try again, and the present pause.
    retries: Mutex<BTreeMap<VolumeId, (Instant, Duration)>>,
}

/// What a step needs for itself. Turns are taken in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    /// The files with this stem.
    Home(String),
    /// All storage outside directory pools, where two volumes may name one disk.
    Disks,
}

impl Turn {
    /// Those for a node's replica of a volume, and for its leftover.
    fn all(state: &ClusterState, volume: VolumeId, node: NodeId) -> BTreeSet<Self> {
        let placement = state.pools.placed.get(&volume);
        let placed = placement.and_then(|it| Some((&it.home, Some(it.locations.get(&node)?))));
        let left = state.pools.leftover(volume, node).map(|left| (&left.home, left.location.as_ref()));
        let mut all = BTreeSet::new();
        for (home, location) in placed.into_iter().chain(left) {
            all.insert(Self::Home(home.clone()));
            if !matches!(location, Some(Location::Pool { backing: Backing::Dir(_), .. })) {
                all.insert(Self::Disks);
            }
        }
        all
    }
}

#[derive(Default)]
struct Zeroing {
    done: AtomicU64,
    end: OnceLock<Result<(), Refusal>>,
}

impl LocationWork {
    async fn take(&self, turn: &Turn) -> tokio::sync::OwnedMutexGuard<()> {
        let mutex = {
            let mut turns = lock(&self.turns);
            turns.retain(|_, mutex| mutex.strong_count() > 0);
            let mutex = turns.get(turn).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(turn.clone(), Arc::downgrade(&mutex));
            mutex
        };
        mutex.lock_owned().await
    }

    /// Notes a failure, and returns true if it is the first in a row.
    fn failed(&self, volume: VolumeId) -> bool {
        let mut retries = lock(&self.retries);
        let pause =
            retries.get(&volume).map_or(RETRY_INTERVAL.0, |(_, last)| RETRY_INTERVAL.1.min(*last * 2));
        retries.insert(volume, (Instant::now() + pause, pause)).is_none()
    }

    fn is_due(&self, volume: VolumeId) -> bool {
        lock(&self.retries).get(&volume).is_none_or(|(at, _)| Instant::now() >= *at)
    }
}

impl Volumes {
    /// This node's replica of a volume, if a command has placed it.
    pub fn located(&self, state: &ClusterState, volume: VolumeId) -> Option<LocatedReplica> {
        let node = self.cluster.config.id;
        let placement = state.pools.placed.get(&volume)?;
        let location = placement.locations.get(&node)?.clone();
        Some(LocatedReplica { volume, node, home: placement.home.clone(), location })
    }

    /// Where the snapshot space of a volume's replica lies on this node.
    pub fn store_place(
        &self,
        state: &ClusterState,
        volume: &VolumeRecord,
        neighbours: Neighbours,
    ) -> StoreLocation {
        StoreLocation::new(self.place(volume), self.located(state, volume.id), neighbours)
    }

    /// Runs a step in its turn, on a thread that may block.
    async fn in_turn<T: Send + 'static>(
        self: &Arc<Self>,
        volume: VolumeId,
        step: impl FnOnce(&Self, &ClusterState) -> Result<T, FilesError> + Send + 'static,
    ) -> Result<T, FilesError> {
        let node = self.cluster.config.id;
        let mut state = self.cluster.state();
        let turns = loop {
            let needed = Turn::all(&state, volume, node);
            let mut turns = Vec::new();
            for turn in &needed {
                turns.push(self.location_work.take(turn).await);
            }
            state = self.cluster.state();
            if Turn::all(&state, volume, node).is_subset(&needed) {
                break turns;
            }
        };
        let this = Arc::clone(self);
        let done = task::spawn_blocking(move || {
            let _turns = turns;
            step(&this, &state)
        });
        let done =
            done.await.unwrap_or_else(|_| Err(FilesError::Unfit("its pool panicked; see the log".into())));
        self.gauge.wake();
        done
    }

    /// Provides the storage for a replica that is about to be opened.
    pub(super) async fn provide(
        self: &Arc<Self>,
        id: VolumeId,
        home: &str,
        overwrite: bool,
    ) -> Result<Provided, FilesError> {
        self.clear_home(home).await;
        if self.located(&self.cluster.state(), id).is_none() {
            return Ok(Provided::Nothing);
        }
        let provided =
            self.in_turn(id, move |this, state| match (this.located(state, id), state.volumes.get(&id)) {
                (Some(replica), Some(v)) => {
                    replica.provide(&this.cluster.config, v.geometry.size(), overwrite)
                }
                _ => Err(FilesError::NotHere),
            });
        let provided = provided.await;
        if matches!(provided, Err(FilesError::Pool(_))) {
            self.location_work.failed(id);
        } else {
            lock(&self.location_work.retries).remove(&id);
        }
        provided
    }

    /// Runs a step for the first replica of a new volume, after providing its storage. Fails unless the volume's
    /// locations are still reserved.
    pub async fn with_first<T: Send + 'static>(
        self: &Arc<Self>,
        new: &NewVolume,
        step: impl FnOnce(LocatedReplica, Provided) -> Result<T, FilesError> + Send + 'static,
    ) -> Result<T, FilesError> {
        let id = new.id;
        let size = new.geometry.size();
        self.in_turn(id, move |this, state| {
            let replica = if state.volumes.contains_key(&id) { None } else { this.located(state, id) };
            let replica = replica.ok_or_else(|| FilesError::Unfit("this creation was given up".into()))?;
            let provided = replica.provide(&this.cluster.config, size, false)?;
            if provided == Provided::Nothing {
                return Err(FilesError::Unfit("another volume has taken its place; try again".into()));
            }
            step(replica, provided)
        })
        .await
    }

    /// Begins to make and zero the logical volume for the first replica of a new volume, unless that has begun. Returns
    /// the bytes that are zeroed so far, or `None` when it is ready.
    pub fn zero_first(self: &Arc<Self>, new: &NewVolume) -> Result<Option<u64>, Refusal> {
        let mut firsts = lock(&self.location_work.firsts);
        let zeroing = firsts.entry(new.id).or_insert_with(|| {
            let zeroing = Arc::<Zeroing>::default();
            let this = Arc::clone(self);
            let new = new.clone();
            let shared = Arc::clone(&zeroing);
            task::spawn(async move {
                let end = this.zero(&new, Arc::clone(&shared)).await;
                shared.end.get_or_init(|| end);
            });
            zeroing
        });
        match zeroing.end.get() {
            Some(end) => end.clone().map(|()| None),
            None => Ok(Some(zeroing.done.load(Ordering::Relaxed))),
        }
    }

    async fn zero(self: Arc<Self>, new: &NewVolume, zeroing: Arc<Zeroing>) -> Result<(), Refusal> {
        let replica = self.with_first(new, |replica, _| Ok(replica)).await?;
        let size = new.geometry.size();
        let zeroed = task::spawn_blocking(move || {
            replica.zero(size, |done| {
                zeroing.done.store(done, Ordering::Relaxed);
                !self.cluster.is_stopping() && self.located(&self.cluster.state(), replica.volume).is_some()
            })
        });
        Ok(zeroed.await.map_err(|error| Refusal::failed(format!("zeroing it panicked: {error}")))??)
    }

    /// Clears this node's leftover of a volume, and tells the cluster. Returns what was done; `None` if there is no
    /// leftover.
    pub(super) async fn clear(self: &Arc<Self>, volume: VolumeId) -> Result<Option<String>, FilesError> {
        if self.cluster.state().pools.leftover(volume, self.cluster.config.id).is_none() {
            return Ok(None);
        }
        let cleared = self.in_turn(volume, move |this, state| {
            let left = state.pools.leftover(volume, this.cluster.config.id).cloned();
            let Some(Leftover { node, volume, home, location }) = left else { return Ok(None) };
            match location {
                Some(location) => LocatedReplica { volume, node, home, location }.clear(&this.cluster.config),
                None => this.clear_unplaced(volume, &home),
            }
            .map(Some)
        });
        let Some(text) = cleared.await? else { return Ok(None) };
        self.end_leftover(volume).await;
        Ok(Some(text))
    }

    /// Has the cluster forget this node's leftover of a volume. If the cluster does not hear of that, the leftover is
    /// cleared once more.
    async fn end_leftover(&self, volume: VolumeId) {
        let told = self.cluster.control.submit(ClusterOp::Pool(PoolOp::Cleared { volume })).await;
        if let Ok(Applied::Done { index, .. }) = told {
            self.cluster.applied(index, CONFIG_TIMEOUT).await;
        }
    }

    /// Whether this node has a leftover of a volume that still exists, and may have lost its other copies since.
    pub(super) async fn may_be_last_copy(&self, volume: VolumeId) -> bool {
        let state = self.cluster.state();
        let is_left = state.pools.leftover(volume, self.cluster.config.id).is_some();
        let Some(record) = state.volumes.get(&volume) else { return false };
        if !is_left {
            return false;
        }
        let is_good =
            |status: &ReplicaStatus| status.failure.is_none() && (status.serving || record.primary.is_none());
        for member in &record.in_sync {
            let report = self.cluster.report_on(member.node, volume, STATUS_CALL_TIMEOUT).await.ok();
            if report.as_ref().and_then(|report| report.of(volume)?.status.as_ref()).is_some_and(is_good) {
                return false;
            }
        }
        true
    }

    /// The volumes and file stems of the leftovers that nothing here uses any more.
    fn idle_leftovers(&self) -> Vec<(VolumeId, String)> {
        let state = self.cluster.state();
        let me = self.cluster.me();
        // A state from before the start of this process may name a leftover that has become a replica again.
        if !state.is_newest(me) {
            return Vec::new();
        }
        let slots = self.lock();
        let firsts = lock(&self.location_work.firsts);
        let is_idle = |id| !slots.contains_key(id) && firsts.get(id).is_none_or(|z| z.end.get().is_some());
        let mine = state.pools.leftovers.iter().filter(|left| left.node == me.node && is_idle(&left.volume));
        mine.map(|left| (left.volume, left.home.clone())).collect()
    }

    /// Returns true if the leftover could not be removed, although it may go.
    async fn clear_idle(self: &Arc<Self>, volume: VolumeId, home: &str) -> bool {
        let is_kept = self.may_be_last_copy(volume).await;
        let cleared =
            if is_kept { Err(FilesError::Unfit(LAST_COPY.into())) } else { self.clear(volume).await };
        let record = |kind, text| self.events.record(Some(home), NewEvent::new(kind, text));
        match &cleared {
            Ok(Some(end)) => {
                record(EventKind::ReplicaGone, format!("this node has no such replica any more; {end}"));
            }
            Err(why) if self.location_work.failed(volume) => {
                record(EventKind::PoolFailed, format!("a former replica is not removed yet: {why}"));
            }
            Ok(None) | Err(_) => {}
        }
        cleared.is_err() && !is_kept
    }

    /// Clears the leftovers of volumes whose files were named `home`, because a new replica needs that name.
    pub async fn clear_home(self: &Arc<Self>, home: &str) {
        let leftovers = Vec::from_iter(self.idle_leftovers().into_iter().filter(|(_, of)| of == home));
        for &(volume, _) in &leftovers {
            let has_failed = self.clear_idle(volume, home).await;
            let state = self.cluster.state();
            let left = state.pools.leftover(volume, self.cluster.config.id);
            // After the change of a broken disk, the old files are never found. That must not keep the volume from this
            // node: a new replica examines what is in its way.
            if has_failed
                && left.is_some_and(|left| left.location.is_none())
                && state.volumes.contains_key(&volume)
            {
                self.end_leftover(volume).await;
            }
        }
        if !leftovers.is_empty() {
            // A step that has begun before the leftover ended would take the new replica's files for the old ones.
            drop(self.location_work.take(&Turn::Home(home.into())).await);
        }
    }

    /// Clears leftovers, and opens the replicas again that their pool has kept from starting, until the node stops.
    pub async fn follow_locations(self: Arc<Self>) {
        while !self.cluster.is_stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let state = self.cluster.state();
            let work = &self.location_work;
            let has_location = |id: &VolumeId| state.pools.location(*id, self.cluster.config.id).is_some();
            let is_left = |id: &VolumeId| state.pools.leftover(*id, self.cluster.config.id).is_some();
            let is_reserved = |id: &VolumeId| has_location(id) && !state.volumes.contains_key(id);
            lock(&work.firsts).retain(|id, zeroing| is_reserved(id) || zeroing.end.get().is_none());
            lock(&work.retries).retain(|id, _| has_location(id) || is_left(id));
            for (volume, home) in self.idle_leftovers().into_iter().filter(|(id, _)| work.is_due(*id)) {
                self.clear_idle(volume, &home).await;
            }
            let waiting: Vec<VolumeId> = lock(&work.retries).keys().copied().filter(has_location).collect();
            for id in waiting.into_iter().filter(|id| work.is_due(*id)) {
                let failed = |slot: &&super::ReplicaEntry| matches!(slot.phase, SlotPhase::Failed(_));
                let home = self.lock().get(&id).filter(failed).map(|slot| slot.home.clone());
                if let Some(home) = home {
                    self.open_again(&home, Opening::AsFound).await;
                }
            }
        }
    }
}
