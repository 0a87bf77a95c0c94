//! Restarts a replica that failed for lack of space, once there is space again.
//!
//! The replica continues as after a restart of its node. That is safe only when the committed in-sync set no longer
//! names this incarnation: its unflushed writes may be lost, and the other replicas then have them on record [R10]. A
//! member needs no restart, because it does not fail for lack of space [R36]. Retries come at growing intervals,
//! because space may be short for a reason that the check cannot see.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_core::types::{FailureCause, VolumeId};
use blkrepl_disks::inspect::{self, Neighbours};
use blkrepl_host::task;
use blkrepl_membership::events::NewEvent;
use blkrepl_storage::StoreBacking;
use tokio::time::Instant;

use super::{Obstacle, Opening, SlotPhase, Volumes};

/// Interval between checks for free space.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause before the second try, doubled with each further one.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Longest pause between two tries.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Free space that is enough for a retry, even if the volume may need more.
const ROOM_ENOUGH: u64 = 1 << 30;

/// When a failed replica may next be restarted, and the current backoff interval, which the next attempt doubles.
struct Next {
    at: Instant,
    pause: Duration,
}

impl Volumes {
    /// Retries replicas that failed for lack of space, until the task is dropped.
    pub async fn await_room(self: Arc<Self>) {
        let mut tries: BTreeMap<VolumeId, Next> = BTreeMap::new();
        while !self.cluster.is_stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = Instant::now();
            // Reset the backoff of a volume that has needed no retry for this long.
            tries.retain(|_, next| now < next.at + RETRY_INTERVAL_MAX);
            for id in self.without_room() {
                let due = tries.get(&id).is_none_or(|next| now >= next.at);
                if !due || !self.has_room(id).await {
                    continue;
                }
                let pause = tries
                    .get(&id)
                    .map_or(RETRY_INTERVAL_MIN, |next| (next.pause * 2).min(RETRY_INTERVAL_MAX));
                tries.insert(id, Next { at: now + pause, pause });
                self.try_again(id).await;
            }
        }
    }

    /// The volumes whose replica here has failed for lack of space, and is no member. The in-sync set may still name an
    /// earlier incarnation of this node.
    fn without_room(&self) -> Vec<VolumeId> {
        let state = self.cluster.state();
        let me = self.cluster.me();
        let is_outside =
            |id: &VolumeId| state.volumes.get(id).is_some_and(|volume| !volume.in_sync.contains(&me));
        let volumes = self.lock();
        let failed = volumes.iter().filter(|(id, slot)| {
            let lacks = match &slot.phase {
                SlotPhase::Opening | SlotPhase::Leaving => false,
                SlotPhase::Failed(_) => slot.obstacle == Some(Obstacle::NoRoom),
                SlotPhase::Running(running) => {
                    running.handle.status().failure_cause == Some(FailureCause::NoSpace)
                }
            };
            lacks && is_outside(id)
        });
        failed.map(|(id, _)| *id).collect()
    }

    /// True if there is as much free space as the replica may need, or at least `ROOM_ENOUGH`.
    async fn has_room(&self, id: VolumeId) -> bool {
        let state = self.cluster.state();
        let Some(volume) = state.volumes.get(&id) else { return false };
        let place = self.place(volume);
        let size = volume.geometry.size();
        let store = volume.geometry.store();
        let store_place = self.store_place(&state, volume, Neighbours::default());
        let looking = task::spawn_blocking(move || {
            let paths = place.paths();
            let fits =
                store.is_none_or(|store| store_place.room(0).is_ok_and(|room| room.most >= store.size));
            // Only a replica that runs removes the snapshot space that its volume has given up.
            let frees_room = store.is_none() && store_place.path().is_file();
            frees_room || fits && has_room_for(&paths.data, size) && has_room_for(&paths.meta, 0)
        });
        looking.await.unwrap_or(false)
    }

    async fn try_again(self: &Arc<Self>, id: VolumeId) {
        let (name, old) = {
            let mut volumes = self.lock();
            let Some(slot) = volumes.get_mut(&id) else { return };
            // The replica may have been retired while its free space was measured.
            if matches!(slot.phase, SlotPhase::Opening | SlotPhase::Leaving) {
                return;
            }
            (slot.name.clone(), std::mem::replace(&mut slot.phase, SlotPhase::Opening))
        };
        let text = "there is space again: the replica here goes on, and gets what it lacks";
        if let Err(reason) = self.end_and_leave(id, &name, &old, "it had no space left").await {
            tracing::info!(volume = name, reason = reason.text, "a replica without space stays out of use");
            return self.put_back(id, old).await;
        }
        drop(old);
        if let Some(slot) = self.lock().get_mut(&id) {
            slot.failed = None;
        }
        self.events.record(Some(&name), NewEvent::new(EventKind::Opened, text.to_string()));
        Arc::clone(self).open(id, Opening::AsFound).await;
    }
}

/// True if the file system has enough free space for a file to grow to `size`, or by `ROOM_ENOUGH`. Always true of a
/// device, whose free space is unknown.
fn has_room_for(file: &Path, size: u64) -> bool {
    let taken = match std::fs::metadata(file) {
        Ok(found) if found.is_file() => found.blocks() * 512,
        Ok(_) => return true,
        Err(_) => 0,
    };
    let wanted = size.saturating_sub(taken).clamp(inspect::ROOM_MIN, ROOM_ENOUGH);
    inspect::room(file).is_ok_and(|(_, free)| free >= wanted)
}
