//! The groups of one file of sums that are in memory.
//!
//! A group is *loaded* once it has been read from the file. A change of a group that is not loaded waits in a list, and
//! is applied when the group is loaded, so a write never waits for the file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use crate::meta::{GROUP_SUMS, GroupSums};
use crate::replica::sums_cache::Share;
use crate::types::{BlockRange, Sum};

const PER_GROUP: u64 = GROUP_SUMS as u64;

/// The numbers of the groups that hold the sums of `blocks`.
pub(super) fn groups_of(blocks: BlockRange) -> Range<u64> {
    blocks.start.0 / PER_GROUP..blocks.end().div_ceil(PER_GROUP)
}

/// The blocks of a group.
pub(super) fn blocks_of(group: u64) -> BlockRange {
    BlockRange::between(group * PER_GROUP, (group + 1) * PER_GROUP)
}

/// The places in `group` of those of `blocks` that lie in it.
pub(super) fn places_in(group: u64, blocks: BlockRange) -> Range<usize> {
    let place = |block: u64| usize::try_from(block.saturating_sub(group * PER_GROUP)).unwrap_or(GROUP_SUMS);
    place(blocks.start.0).min(GROUP_SUMS)..place(blocks.end()).min(GROUP_SUMS)
}

/// New sums for a range of blocks.
#[derive(Clone, Copy, Debug)]
pub(super) enum NewSums<'a> {
    /// Every block gets this sum.
    Same(Sum),
    /// Each block gets the sum of its value.
    Each(&'a [u32]),
    /// A block gets this sum only if it has none.
    IfUnknown(Sum),
}

/// A change that waits for its group to be loaded.
#[derive(Clone, Copy, Debug)]
struct Change {
    at: u16,
    /// The number of blocks; 0 for one block that gets the sum only if it has none.
    count: u16,
    sum: Sum,
}

impl Change {
    fn new(at: usize, count: usize, sum: Sum) -> Self {
        let short = |n| u16::try_from(n).expect("a group has fewer than 2^16 sums");
        Self { at: short(at), count: short(count), sum }
    }

    /// Returns true if a sum has changed.
    fn apply(self, sums: &mut GroupSums) -> bool {
        let sums = &mut sums[usize::from(self.at)..][..usize::from(self.count.max(1))];
        let changes = sums.iter().any(|sum| *sum != self.sum) && (self.count > 0 || sums[0] == Sum::UNKNOWN);
        if changes {
            sums.fill(self.sum);
        }
        changes
    }
}

#[derive(Debug, Default)]
struct Group {
    sums: Option<Box<GroupSums>>,
    changes: Vec<Change>,
    is_unsaved: bool,
    /// A read has used the group since the group last came up for eviction.
    is_used: bool,
    is_in_line: bool,
}

/// The groups in memory, by their numbers.
#[derive(Debug)]
pub(super) struct Groups {
    all: BTreeMap<u64, Group>,
    /// The groups that differ from the file, or may.
    unsaved: BTreeSet<u64>,
    /// The number of changes that wait for their groups.
    changes: usize,
    /// Loaded groups in the order in which they come up for eviction.
    line: VecDeque<u64>,
    share: Share,
}

impl Groups {
    pub(super) fn new(share: Share) -> Self {
        Self { all: BTreeMap::new(), unsaved: BTreeSet::new(), changes: 0, line: VecDeque::new(), share }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn unsaved(&self) -> &BTreeSet<u64> {
        &self.unsaved
    }

    pub(super) fn waiting_changes(&self) -> usize {
        self.changes
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.share.is_exceeded()
    }

    /// The sums of a group, if it is loaded.
    pub(super) fn peek(&self, number: u64) -> Option<&GroupSums> {
        self.all.get(&number)?.sums.as_deref()
    }

    /// Like [`Self::peek`], and makes the group stay longer.
    pub(super) fn get(&mut self, number: u64) -> Option<&GroupSums> {
        let group = self.all.get_mut(&number)?;
        group.is_used = true;
        group.sums.as_deref()
    }

    /// Changes those of `blocks` that lie in the group `number`. Returns how many changes wait for that group.
    pub(super) fn set(&mut self, number: u64, blocks: BlockRange, new: NewSums<'_>) -> usize {
        let group = self.all.entry(number).or_default();
        let places = places_in(number, blocks);
        let mut has_changed = false;
        let waiting = group.changes.len();
        let mut change = |change: Change| match &mut group.sums {
            Some(sums) => has_changed |= change.apply(sums),
            None => group.changes.push(change),
        };
        match new {
            NewSums::Same(sum) => change(Change::new(places.start, places.len(), sum)),
            NewSums::IfUnknown(sum) => places.for_each(|at| change(Change::new(at, 0, sum))),
            NewSums::Each(values) => {
                let skipped = usize::try_from((number * PER_GROUP).saturating_sub(blocks.start.0));
                let values = &values[skipped.expect("each block has a value")..];
                places.zip(values).for_each(|(at, value)| change(Change::new(at, 1, Sum::of(*value))));
            }
        }
        self.changes += group.changes.len() - waiting;
        if (has_changed || group.sums.is_none()) && !std::mem::replace(&mut group.is_unsaved, true) {
            self.unsaved.insert(number);
        }
        group.changes.len()
    }

    /// Takes the sums that the file has for a group, and applies the changes that have waited for them.
    pub(super) fn load(&mut self, number: u64, mut sums: Box<GroupSums>, needs_saving: bool) {
        let group = self.all.entry(number).or_default();
        debug_assert!(group.sums.is_none(), "group {number} is loaded twice");
        let changes = std::mem::take(&mut group.changes);
        self.changes -= changes.len();
        group.is_unsaved =
            changes.into_iter().fold(needs_saving, |any, change| change.apply(&mut sums) | any);
        group.sums = Some(sums);
        self.share.set(self.share.groups() + 1);
        if group.is_unsaved {
            self.unsaved.insert(number);
        } else {
            self.unsaved.remove(&number);
            self.line_up(number);
        }
    }

    /// The sums of a loaded group, to be written now. Call [`Self::line_up`] when that write has completed.
    pub(super) fn begin_write(&mut self, number: u64) -> &GroupSums {
        self.unsaved.remove(&number);
        let group = self.all.get_mut(&number).expect("an unsaved group is in memory");
        group.is_unsaved = false;
        group.sums.as_deref().expect("only a loaded group is written")
    }

    /// Lets a group come up for eviction.
    pub(super) fn line_up(&mut self, number: u64) {
        if self.all.get_mut(&number).is_some_and(|group| !std::mem::replace(&mut group.is_in_line, true)) {
            self.line.push_back(number);
        }
    }

    /// Evicts saved groups until the table is within its share or, with `all`, until none is left. A group stays
    /// while it `is_needed`.
    pub(super) fn evict(&mut self, all: bool, is_needed: impl Fn(u64) -> bool) {
        for _ in 0..2 * self.line.len() {
            let Some(number) = self.line.pop_front_if(|_| all || self.share.is_exceeded()) else { break };
            let group = self.all.get_mut(&number).expect("a group in the line is in memory");
            if group.is_unsaved {
                group.is_in_line = false;
            } else if std::mem::take(&mut group.is_used) || is_needed(number) {
                self.line.push_back(number);
            } else {
                self.all.remove(&number);
                self.share.set(self.share.groups() - 1);
            }
        }
        if self.line.is_empty() {
            self.line.shrink_to_fit();
        }
    }
}
