//! Turns the notices of a volume's thread about its snapshots into events, and collects its wishes for more room.

use std::sync::Mutex;

use blkrepl_api::events::EventKind;
use blkrepl_api::size::bytes;
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Notice, RoomWish};
use tokio::sync::Notify;

/// The wishes of the primaries on this node for more snapshot space, until they are taken up.
#[derive(Default)]
pub struct RoomWishes {
    open: Mutex<Vec<(VolumeId, RoomWish)>>,
    added: Notify,
}

impl RoomWishes {
    pub(super) fn add(&self, volume: VolumeId, wish: RoomWish) {
        lock(&self.open).push((volume, wish));
        self.added.notify_one();
    }

    /// Waits for further wishes.
    pub async fn take(&self) -> Vec<(VolumeId, RoomWish)> {
        self.added.notified().await;
        std::mem::take(&mut *lock(&self.open))
    }
}

/// The event for a notice about the volume `volume`, if it is one.
pub(super) fn event_of(volume: &str, notice: &Notice) -> Option<NewEvent> {
    let (kind, text) = match notice {
        Notice::WantsRoom(_) => return None,
        Notice::Evicted(name) => (
            EventKind::SnapshotEvicted,
            format!(
                "the snapshot space is full, so snapshot {name} has become a bookmark; `blkrepl volume set {volume} \
                 --snapshot-space SIZE` makes more room"
            ),
        ),
        Notice::Damaged(lost) => {
            (EventKind::SnapshotsDamaged, format!("the snapshot space is damaged: {lost}"))
        }
        Notice::GivenUp => (
            EventKind::SnapshotsLost,
            "the snapshot space cannot be written, so it is given up with all snapshots and bookmarks".into(),
        ),
        Notice::RolledBack { name, unreadable_bytes: 0 } => {
            (EventKind::RolledBack, format!("rolled back to {name}"))
        }
        Notice::RolledBack { name, unreadable_bytes } => (
            EventKind::RollbackIncomplete,
            format!(
                "rolled back to {name}, except for {} of the snapshot that no replica could read. The volume keeps its \
                 newer content there, so check it before you use it",
                bytes(*unreadable_bytes)
            ),
        ),
    };
    let mut event = NewEvent::new(kind, text);
    if let Notice::Evicted(name) | Notice::RolledBack { name, .. } = notice {
        event.data.insert("snapshot".into(), name.as_str().into());
    }
    Some(event)
}
