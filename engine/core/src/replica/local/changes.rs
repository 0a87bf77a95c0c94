//! What every role knows of the volume's store, and the change map that comes with a store.

use super::Local;
use crate::types::{BlockRange, CHANGE_SLOT, SlotSet, Store};
use crate::wire::Run;

impl Local {
    /// The store that this replica uses, and has not given up.
    pub(crate) fn snapshot_store(&self) -> Option<Store> {
        self.metadata.superblock().geometry.store()
    }

    /// True if this replica took its store under a newer config than the config that it has been given so far.
    pub(crate) fn knows_newer_store(&self) -> bool {
        self.config.as_ref().is_none_or(|config| config.epoch < self.metadata.superblock().store_mark.epoch)
    }

    /// The store that the config names, unless that is out of date.
    pub(crate) fn named_store(&self) -> Option<Store> {
        if self.knows_newer_store() { None } else { self.config.as_ref()?.geometry.store() }
    }

    /// True if the config names a store that this replica does not use yet, or uses at a smaller size.
    pub(crate) fn lacks_store(&self) -> bool {
        self.named_store().is_some_and(|named| !self.snapshot_store().is_some_and(|own| own.covers(named)))
    }

    /// The slots whose bitmaps a write marks: those of the missing replicas [R12], and the change map.
    pub(crate) fn marked_slots(&self) -> SlotSet {
        let mut slots = self.missing_slots();
        if self.snapshot_store().is_some() {
            slots.insert(CHANGE_SLOT);
        }
        slots
    }

    pub(crate) fn replace_changes(&mut self, runs: &[Run]) {
        if self.snapshot_store().is_some()
            && let Some(map) = self.metadata.dirty_mut(CHANGE_SLOT)
        {
            map.clear_all();
            runs.iter().for_each(|run| map.set_range(run.start, run.count));
        }
    }

    /// Marks blocks in the change map, and saves the marks, because no intent bit covers them.
    pub(crate) fn add_changes(&mut self, runs: &[Run]) {
        for run in runs {
            if let Some(map) = self.metadata.dirty_mut(CHANGE_SLOT) {
                map.set_range(run.start, run.count);
            }
            self.metadata.save_dirty(CHANGE_SLOT, BlockRange::between(run.start, run.start + run.count));
        }
    }
}
