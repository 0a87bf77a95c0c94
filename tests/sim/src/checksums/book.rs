//! What the simulator knows of one node's sums, from the requests to its disk: which blocks have a sum for certain,
//! and which sums a crash may find unsaved [C2, C16].
//!
//! A replica can save nothing while its disk hangs or fails. So changes do not age with the time of the world, but with
//! the ticks at which the disk had answered everything.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::BlockRange;

use crate::clock::{MS, S, Time};

/// A replica ticks at this interval.
const TICK: Time = 50 * MS;
/// After so long, a change is stable and no longer in doubt: 5 s until its sum is written, and the steps after that.
const UNSAVED_MAX: Time = 6 * S;

/// The sums of one node, seen from outside.
#[derive(Debug, Default)]
pub(crate) struct SumsBook {
    /// The time for which the replica could save.
    clock: Time,
    /// When each block was last being written, by that clock.
    written: BTreeMap<u64, Time>,
    /// When each block's sum may last have changed without a write.
    judged: BTreeMap<u64, Time>,
    /// The blocks whose sums the running replica may have found unsaved.
    unsaved: BTreeSet<u64>,
    /// Those of them that its intent map named.
    doubt: BTreeSet<u64>,
    /// That replica has not said yet that nothing is in doubt.
    is_doubting: bool,
    /// The blocks whose last sums may have ended with a process.
    forgotten: BTreeSet<u64>,
    /// The blocks that were written with a sum since sums were last lost.
    summed: BTreeSet<u64>,
    /// When a request to the disk has last failed, by the time of the world.
    pub(super) failed_at: Option<Time>,
}

impl SumsBook {
    /// A write begins or ends. `has_sum`: it has succeeded, and the replica has asked for its sums.
    pub(super) fn writes(&mut self, blocks: BlockRange, has_sum: bool) {
        for block in blocks.iter().map(|block| block.0) {
            self.written.insert(block, self.clock);
            self.forgotten.remove(&block);
            _ = if has_sum { self.summed.insert(block) } else { self.summed.remove(&block) };
        }
    }

    /// The replica has read blocks, and may give them other sums.
    pub(super) fn judges(&mut self, blocks: BlockRange) {
        self.judged.extend(blocks.iter().map(|block| (block.0, self.clock)));
    }

    /// A file of sums is damaged, made or removed.
    pub(crate) fn loses_sums(&mut self) {
        self.summed.clear();
    }

    pub(super) fn has_sum(&self, block: u64) -> bool {
        self.summed.contains(&block)
    }

    pub(super) fn is_doubting(&self) -> bool {
        self.is_doubting
    }

    pub(super) fn doubt_max(&self) -> u64 {
        self.doubt.len() as u64
    }

    /// The replica ticks. `could_save`: nothing has kept it from saving since its last tick.
    pub(super) fn tick(&mut self, could_save: bool, has_doubt: bool) {
        self.judged.extend(self.unsaved.iter().map(|block| (*block, self.clock)));
        self.is_doubting = has_doubt;
        if !has_doubt {
            self.unsaved.clear();
        }
        if could_save {
            self.clock += TICK;
        }
    }

    /// A replica starts. Unless its last process `is_remembered`, any block of its intent map may have been written.
    pub(super) fn opens(&mut self, intended: &[u64], is_remembered: bool) {
        let clock = self.clock;
        for changes in [&mut self.written, &mut self.judged] {
            changes.retain(|_, at| clock < *at + UNSAVED_MAX);
        }
        self.forgotten.extend(self.written.keys());
        self.unsaved.extend(self.written.keys().chain(self.judged.keys()));
        if !is_remembered {
            self.unsaved.extend(intended);
        }
        self.doubt = intended.iter().copied().filter(|block| self.unsaved.contains(block)).collect();
        self.is_doubting = true;
        self.summed.clear();
    }

    pub(super) fn may_doubt(&self, block: u64) -> bool {
        self.doubt.contains(&block)
    }

    /// True if the sum of the block's last write may not have reached the disk.
    pub(super) fn may_lack_last_sum(&self, block: u64) -> bool {
        self.forgotten.contains(&block)
            || self.written.get(&block).is_some_and(|at| self.clock < *at + UNSAVED_MAX)
    }
}
