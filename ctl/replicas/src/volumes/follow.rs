//! Follows the cluster state and the lease: opens and retires replicas, and gives each its config and then its lease.
//!
//! A change of the state costs only as much as the volumes that it concerns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use blkrepl_cluster::{ClusterState, LeaseSnapshot, Level, VolumeRecord};
use blkrepl_core::replica::Lease;
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::setup::COMPARE_FILE;
use tokio::sync::broadcast::error::RecvError;

use super::{Opening, ReplicaEntry, SlotPhase, Volumes, forward};

type Slots = BTreeMap<VolumeId, ReplicaEntry>;

/// What [`Volumes::follow`] has seen.
#[derive(Default)]
pub(super) struct Followed {
    /// Replicas may be opened.
    may_open: bool,
    /// The feature level, which says what the replicas may write.
    level: Level,
    /// The last lease that all replicas were given.
    lease: LeaseSnapshot,
    /// The replicas that their volumes no longer have, but that still have an entry here.
    outgoing: BTreeSet<VolumeId>,
}

/// True if all replicas are to get the lease `new`. A node renews its lease for each change of a replica's report, so
/// with many volumes, a lease that is only a little longer than the `old` one is left out.
fn is_news(old: &LeaseSnapshot, new: &LeaseSnapshot, state: &ClusterState) -> bool {
    let is_trifle = (old.until..old.until.after(state.lease / 16)).contains(&new.until);
    old != new && !(state.has_many_volumes() && is_trifle && old.excluded == new.excluded)
}

impl Volumes {
    /// Acts on a cluster state in which the volumes `changed` differ from the state of the last call.
    pub fn follow(
        self: &Arc<Self>,
        state: &ClusterState,
        changed: &BTreeSet<VolumeId>,
        lease: &LeaseSnapshot,
    ) {
        let stopping = self.cluster.is_stopping();
        let may_open = self.may_open(state);
        self.creations.follow(state);
        let mut followed = lock(&self.followed);
        let mut slots = self.lock();
        let mut concerned = std::mem::take(&mut followed.outgoing);
        concerned.extend(changed);
        if (followed.may_open, followed.level) != (may_open, state.level) {
            followed.may_open = may_open;
            followed.level = state.level;
            concerned.extend(state.volumes.keys());
        }
        for id in concerned {
            let Some(record) = state.volumes.get(&id).filter(|v| v.replica(self.cluster.config.id).is_some())
            else {
                if slots.get_mut(&id).is_some_and(|slot| self.retire(state, id, slot)) {
                    followed.outgoing.insert(id);
                } else {
                    slots.remove(&id);
                }
                continue;
            };
            let Some(slot) = slots.get_mut(&id) else {
                if may_open {
                    self.begin_opening(&mut slots, record);
                }
                continue;
            };
            slot.name.clone_from(&record.name);
            if let SlotPhase::Running(running) = &slot.phase {
                forward(&running.handle, state, id, Some(lease));
                if !stopping {
                    running.sessions.follow(state);
                }
            }
        }
        if is_news(&followed.lease, lease, state) {
            followed.lease.clone_from(lease);
            for (id, slot) in slots.iter().filter(|(id, _)| !followed.outgoing.contains(id)) {
                if let (SlotPhase::Running(running), Some(until)) = (&slot.phase, lease.until(*id)) {
                    running.handle.lease(Lease { until });
                }
            }
        }
        let is_open = || !slots.values().any(|slot| matches!(slot.phase, SlotPhase::Opening));
        if self.compares.load(Ordering::Relaxed) && may_open && is_open() {
            self.compares.store(false, Ordering::Relaxed);
            let file = self.cluster.config.dir.join(COMPARE_FILE);
            task::spawn_blocking(move || blkrepl_storage::durable::remove(&file));
        }
    }

    /// Tells the replicas when the process of a member has ended. Without that, they wait for it to reconnect.
    pub async fn follow_ends(self: Arc<Self>) {
        let mut ends = self.cluster.control.ends();
        loop {
            let ended = match ends.recv().await {
                Ok(ended) => ended,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            for volume in
                self.cluster.state().volumes.values().filter(|volume| volume.in_sync.contains(&ended))
            {
                self.handle(volume.id).inspect(|handle| handle.peer_ended(ended));
            }
        }
    }

    /// Once this incarnation is registered, the state is at least as recent as the start of this process. An older
    /// state may lack the latest count of metadata writes, which detects a rolled-back disk [R29]. And a new node that
    /// replays the log would take the replicas of a lost node with the same id for its own.
    fn may_open(&self, state: &ClusterState) -> bool {
        state.is_newest(self.cluster.me()) && !self.cluster.is_stopping()
    }

    /// Drops the entry of a replica whose files are gone. Opens a new replica if the volume has one here again.
    pub(super) fn forget(self: &Arc<Self>, id: VolumeId) {
        let state = self.cluster.state();
        let mut slots = self.lock();
        slots.remove(&id);
        let record = state.volumes.get(&id).filter(|v| v.replica(self.cluster.config.id).is_some());
        if let Some(record) = record
            && self.may_open(&state)
        {
            self.begin_opening(&mut slots, record);
        }
    }

    fn begin_opening(self: &Arc<Self>, slots: &mut Slots, record: &VolumeRecord) {
        let name = record.name.clone();
        let home = record.file_stem().to_owned();
        let phase = SlotPhase::Opening;
        let failed = None;
        let obstacle = None;
        slots.insert(record.id, ReplicaEntry { name, home, phase, failed, obstacle });
        task::spawn(Arc::clone(self).open(record.id, Opening::AsFound));
    }

    /// Retires a replica whose volume was deleted, or that was removed from its volume. Returns true if its entry has
    /// to stay.
    fn retire(self: &Arc<Self>, state: &ClusterState, id: VolumeId, slot: &mut ReplicaEntry) -> bool {
        // A replica that is being opened is retired once it runs.
        if matches!(slot.phase, SlotPhase::Leaving | SlotPhase::Opening) {
            return true;
        }
        // Keep a replica whose config is newer than this state: the primary has sent it a config in which this node has
        // a replica again.
        if let (SlotPhase::Running(running), Some(volume)) = (&slot.phase, state.volumes.get(&id))
            && running.handle.status().epoch > volume.epoch
        {
            return true;
        }
        self.cluster.control.remove_volume_report(id);
        let SlotPhase::Running(running) = std::mem::replace(&mut slot.phase, SlotPhase::Leaving) else {
            return false;
        };
        tracing::info!(volume = slot.name, "no replica here any more; stopping");
        running.end();
        running.pump.abort();
        let name = slot.name.clone();
        let home = slot.home.clone();
        task::spawn(Arc::clone(self).remove_files(id, name, home, running.handle));
        true
    }
}
