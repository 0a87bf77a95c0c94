//! Follows a reload of `node.toml` that changes where replicas lie.

use std::collections::BTreeSet;
use std::sync::Arc;

use blkrepl_host::sync::lock;
use blkrepl_host::task;

use super::{Opening, SlotPhase, Volumes};

impl Volumes {
    /// The names of the files of all replicas that are open, or are being opened or removed. Their paths must not
    /// change.
    pub fn open_homes(&self) -> BTreeSet<String> {
        let slots = self.lock();
        let open = slots.values().filter(|slot| !matches!(slot.phase, SlotPhase::Failed(_)));
        open.map(|slot| slot.home.clone()).collect()
    }

    /// The section `[volume.HOME]` has changed. If that replica could not be opened, tries its new place.
    pub fn relocate(self: &Arc<Self>, home: &str) {
        // An operator who agreed to overwrite a disk meant the disk that the section named before.
        lock(&self.given_up).clear();
        let volumes = Arc::clone(self);
        let home = home.to_owned();
        task::spawn(async move { volumes.open_again(&home, Opening::AsFound).await });
    }
}
