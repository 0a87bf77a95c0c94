//! A replica that failed because there was no space left tries again by itself once there is some.
//!
//! It goes on from where it was, like one whose node was restarted. That is sound only when the committed set names it
//! no more: what it had not flushed may be gone, and is then on record with the others [R10]. So a replica that is the
//! only one in sync stays as it is. Tries come at growing intervals: space may be short for another reason than the one
//! that can be seen.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::replica::DiskErrorKind;
use blkrepl_engine::types::VolumeId;
use tokio::time::Instant;

use super::super::target;
use super::{Node, Opening, Phase};
use crate::admin::events::NewEvent;
use crate::process::task;

/// How often it is looked for space.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause before the second try, doubled with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Longest pause between two tries.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// So much space is enough to begin with, where the volume may grow by more.
const ROOM_ENOUGH: u64 = 1 << 30;

/// When a volume may be tried again, and how long the pause after that is.
struct Next {
    at: Instant,
    pause: Duration,
}

impl Node {
    /// Looks after replicas without space until the task is dropped.
    pub async fn await_room(self: Arc<Self>) {
        let mut tries: BTreeMap<VolumeId, Next> = BTreeMap::new();
        while !self.is_stopping() {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let now = Instant::now();
            // One that went well for so long begins anew.
            tries.retain(|_, next| now < next.at + PAUSE_MAX);
            for id in self.without_room() {
                let due = tries.get(&id).is_none_or(|next| now >= next.at);
                if !due || !self.has_room(id).await {
                    continue;
                }
                let pause = tries.get(&id).map_or(PAUSE_MIN, |next| (next.pause * 2).min(PAUSE_MAX));
                tries.insert(id, Next { at: now + pause, pause });
                self.try_again(id).await;
            }
        }
    }

    /// Volumes whose replica here failed for want of space, and that others hold in sync.
    fn without_room(&self) -> Vec<VolumeId> {
        let state = self.state();
        let is_elsewhere = |id: &VolumeId| {
            let members = state.volumes.get(id).map(|volume| volume.in_sync.as_slice()).unwrap_or_default();
            members.iter().any(|member| member.node != self.config.id)
        };
        let volumes = self.lock();
        let failed = volumes.iter().filter(|(id, slot)| {
            let lacks = match &slot.phase {
                Phase::Opening | Phase::Leaving => false,
                Phase::Failed(_) => slot.lacks_room,
                Phase::Running(running) => {
                    running.handle.status().failure.as_deref().is_some_and(is_for_want_of_room)
                }
            };
            lacks && is_elsewhere(id)
        });
        failed.map(|(id, _)| *id).collect()
    }

    /// There is as much space as the replica may need, or enough to begin with.
    async fn has_room(&self, id: VolumeId) -> bool {
        let state = self.state();
        let Some(volume) = state.volumes.get(&id) else { return false };
        let (place, size) = (self.place(volume), volume.geometry.size());
        let looking = task::spawn_blocking(move || {
            let paths = place.paths();
            has_room_for(&paths.data, size) && has_room_for(&paths.meta, 0)
        });
        looking.await.unwrap_or(false)
    }

    async fn try_again(self: &Arc<Self>, id: VolumeId) {
        let (name, old) = {
            let mut volumes = self.lock();
            let Some(slot) = volumes.get_mut(&id) else { return };
            if matches!(slot.phase, Phase::Opening) {
                return;
            }
            (slot.name.clone(), std::mem::replace(&mut slot.phase, Phase::Opening))
        };
        let text = "there is space again: the replica here goes on, and gets what it lacks";
        if let Err(reason) = self.end_and_leave(id, &name, &old, "it had no space left").await {
            tracing::info!(volume = name, reason, "a replica without space stays out of use");
            return self.put_back(id, old).await;
        }
        drop(old);
        if let Some(slot) = self.lock().get_mut(&id) {
            slot.failed = None;
        }
        self.events.record(Some(&name), NewEvent::new("opened", text.to_string()));
        Arc::clone(self).open(id, Opening::AsFound).await;
    }
}

/// The core's words for it: the kind of the error that the disk gave.
fn is_for_want_of_room(failure: &str) -> bool {
    failure.contains(&format!("failed: {}", DiskErrorKind::NoSpace))
}

/// A file may grow to `size`, or by a good deal; a device is its own room, of which nobody knows.
fn has_room_for(file: &Path, size: u64) -> bool {
    let taken = match std::fs::metadata(file) {
        Ok(found) if found.is_file() => found.blocks() * 512,
        Ok(_) => return true,
        Err(_) => 0,
    };
    let wanted = size.saturating_sub(taken).clamp(target::ROOM_MIN, ROOM_ENOUGH);
    target::room(file).is_ok_and(|(_, free)| free >= wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lack_of_space_is_one() {
        let failure =
            |kind: DiskErrorKind| format!("writing data failed: {kind}; mend the disk (or free space)");
        assert!(is_for_want_of_room(&failure(DiskErrorKind::NoSpace)));
        assert!(!is_for_want_of_room(&failure(DiskErrorKind::Io)));
    }
}
