//! One bitmap of a replica (the intent map or a dirty bitmap) in memory, with a record of the groups that still have to
//! be written to disk. `bitmap_disk` encodes and decodes the groups.
//!
//! Invariants: `count` is the number of set bits. A group that is not in `unsaved` equals its last encoded content.
//! `short` is the subset of `unsaved` whose groups may have a set bit that their last encoded content lacks. Content
//! that was encoded under an earlier `since` epoch counts as all-set.

use std::collections::BTreeSet;
use std::fmt;

use thiserror::Error;

use super::group::GroupBits;
use super::layout::{Area, AreaLayout, GROUP_BITS, Layout};
use crate::types::{Epoch, VolumeId};
use crate::wire::Run;

/// The sequence number of a new group after its two initial writes, one to each disk slot.
const SEQ_MADE: u64 = 2;

/// The error for a run of bits that is empty, or that extends beyond the end of its bitmap.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("run of {count} bits from {start} does not lie within the {len} bits of the {area}")]
pub struct RunOutside {
    /// The bitmap.
    pub area: Area,
    /// First bit of the run.
    pub start: u64,
    /// The length of the run in bits.
    pub count: u64,
    /// The length of the bitmap in bits.
    pub len: u64,
}

/// One group of a bitmap: its bits, and the state of the two disk slots to which it is written in turn.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) bits: GroupBits,
    /// An upper bound on the sequence numbers in the group's two disk slots.
    pub(super) seq: u64,
    /// The disk slot that the group's next write goes to.
    pub(super) slot_next: u8,
    /// Bit `n` is set if disk slot `n` was never written, or may contain an invalid page.
    pub(super) slots_bad: u8,
}

impl Group {
    pub(super) fn fill(&mut self) {
        self.bits = GroupBits::full(self.bits.len());
    }
}

/// A bitmap of fixed length, stored in pages that are written group by group.
///
/// A *group* is the unit of one disk write: [`GROUP_BITS`] bits. Every change marks its group as unsaved, and
/// [`PagedBitmap::encode_group`] returns the bytes to write. The caller tracks whether those bytes are durable, and
/// must not encode a group again before the group's previous write has completed.
#[derive(Clone)]
pub struct PagedBitmap {
    pub(super) area: Area,
    pub(super) volume: VolumeId,
    pub(super) place: AreaLayout,
    pub(super) since: Epoch,
    pub(super) groups: Vec<Group>,
    pub(super) count: u64,
    pub(super) unsaved: BTreeSet<u32>,
    pub(super) short: BTreeSet<u32>,
}

fn group_and_bit(bit: u64) -> (usize, u32) {
    let group = usize::try_from(bit / u64::from(GROUP_BITS)).expect("bits of a volume are bounded");
    let within = u32::try_from(bit % u64::from(GROUP_BITS)).expect("less than the bits of a group");
    (group, within)
}

fn first_bit(group: usize) -> u64 {
    u64::try_from(group).expect("an index of a vector") * u64::from(GROUP_BITS)
}

fn group_number(group: usize) -> u32 {
    u32::try_from(group).expect("groups of an area are counted in 32 bits")
}

impl PagedBitmap {
    /// Creates a bitmap with all bits clear, for an area that was never written. An unwritten area reads as all-set, so
    /// every group starts as unsaved, and needs two writes (one per slot) to count as saved.
    ///
    /// # Panics
    /// If `bits` differs from the length that `layout` gives for `area`.
    #[must_use]
    pub fn new_clear(area: Area, bits: u64, volume: VolumeId, layout: &Layout) -> Self {
        let mut bitmap = Self::unwritten(area, bits, volume, layout, GroupBits::clear);
        bitmap.unsaved = (0..bitmap.place.groups()).collect();
        bitmap
    }

    /// Creates a bitmap with all bits set, for an area that was never written. No group is unsaved, because an
    /// unwritten area reads as all-set. For an area that was written, use [`PagedBitmap::set_all`] instead.
    ///
    /// # Panics
    /// If `bits` differs from the length that `layout` gives for `area`.
    #[must_use]
    pub fn new_full(area: Area, bits: u64, volume: VolumeId, layout: &Layout) -> Self {
        let mut bitmap = Self::unwritten(area, bits, volume, layout, GroupBits::full);
        bitmap.count = bits;
        bitmap
    }

    /// Creates a bitmap with all bits clear, for the replica that got its slot at epoch `since`. `written` is true if a
    /// [`super::GrowthWrites`] has written the whole area.
    pub(crate) fn prepared(
        area: Area,
        volume: VolumeId,
        layout: &Layout,
        since: Epoch,
        written: bool,
    ) -> Self {
        let mut bitmap = Self::new_clear(area, layout.area(area).bits(), volume, layout);
        bitmap.since = since;
        for group in &mut bitmap.groups {
            group.seq = SEQ_MADE;
            group.slots_bad = if written { 0 } else { 0b11 };
        }
        bitmap.unsaved.retain(|_| !written);
        bitmap
    }

    pub(super) fn unwritten(
        area: Area,
        bits: u64,
        volume: VolumeId,
        layout: &Layout,
        content: fn(u32) -> GroupBits,
    ) -> Self {
        let place = layout.area(area);
        assert_eq!(bits, place.bits(), "bits of the {area}");
        let group = |g| Group { bits: content(place.bits_of(g)), seq: 0, slot_next: 0, slots_bad: 0b11 };
        let groups = (0..place.groups()).map(group).collect();
        let unsaved = BTreeSet::new();
        let short = BTreeSet::new();
        Self { area, volume, place, since: Epoch(0), groups, count: 0, unsaved, short }
    }

    /// The epoch at which this dirty bitmap's replica got its replica slot; 0 for the first replica in that slot.
    #[must_use]
    pub fn since(&self) -> Epoch {
        self.since
    }

    /// Sets every bit, for a new replica that got the slot at epoch `since`. This needs no disk write, because any
    /// reader that knows of the new replica treats pages of an earlier epoch as all-set.
    pub fn begin_anew(&mut self, since: Epoch) {
        assert!(since > self.since, "epoch {since} of the {} follows {}", self.area, self.since);
        self.since = since;
        self.groups.iter_mut().for_each(Group::fill);
        self.count = self.len();
    }

    /// An upper bound on the number of group writes ever made. Each group write raises the bound, and so does a damaged
    /// page. Growing the volume does not.
    #[must_use]
    pub fn writes(&self) -> u64 {
        let made = self.place.groups_made() as usize;
        let counted =
            |(at, group): (usize, &Group)| group.seq.saturating_sub(if at < made { 0 } else { SEQ_MADE });
        self.groups.iter().enumerate().map(counted).fold(0, u64::saturating_add)
    }

    /// Extends the bitmap to the grown volume; the new bits are clear. `written` is true if a [`super::GrowthWrites`]
    /// has written the new groups. Otherwise they are unsaved, and read as all-set until they are written.
    pub fn grow(&mut self, layout: &Layout, written: bool) {
        self.place = layout.area(self.area);
        let before = self.groups.len();
        let last = self.groups.last_mut().expect("an area has a group");
        last.bits.grow(self.place.bits_of(group_number(before - 1)));
        // Rewrite the old last group only if one of its disk slots is damaged or was never written. Otherwise the disk
        // already holds zeroes for the group's new bits.
        if last.slots_bad != 0 {
            self.unsaved.insert(group_number(before - 1));
        }
        // An earlier, uncommitted growth may have written these groups as clear. Starting at `SEQ_MADE` makes any later
        // write newer than those pages.
        let slots_bad = if written { 0 } else { 0b11 };
        for group in group_number(before)..self.place.groups() {
            let bits = GroupBits::clear(self.place.bits_of(group));
            self.groups.push(Group { bits, seq: SEQ_MADE, slot_next: 0, slots_bad });
            if !written {
                self.unsaved.insert(group);
            }
        }
    }

    /// Sets a bit; true if it was clear.
    ///
    /// # Panics
    /// If there is no such bit.
    pub fn set(&mut self, bit: u64) -> bool {
        self.set_range(bit, 1) == 1
    }

    /// Clears a bit; true if it was set.
    ///
    /// # Panics
    /// If there is no such bit.
    pub fn clear(&mut self, bit: u64) -> bool {
        self.clear_range(bit, 1) == 1
    }

    /// Sets the bits `start .. start + count`; returns how many of them were clear.
    ///
    /// # Panics
    /// If the range extends beyond the end of the bitmap.
    pub fn set_range(&mut self, start: u64, count: u64) -> u64 {
        let changed = self.change(start, count, true);
        self.count += changed;
        changed
    }

    /// Clears the bits `start .. start + count`; returns how many of them were set.
    ///
    /// # Panics
    /// If the range extends beyond the end of the bitmap.
    pub(crate) fn clear_range(&mut self, start: u64, count: u64) -> u64 {
        let changed = self.change(start, count, false);
        self.count -= changed;
        changed
    }

    /// Sets every bit.
    pub fn set_all(&mut self) {
        self.set_range(0, self.len());
        assert_eq!(self.count, self.len(), "bits set in the {} after setting all", self.area);
    }

    /// Clears every bit.
    pub fn clear_all(&mut self) {
        self.clear_range(0, self.len());
        assert_eq!(self.count, 0, "bits set in the {} after clearing all", self.area);
    }

    /// Sets the bits of all `runs`; returns how many of them were clear. The runs may come from a peer, so all runs are
    /// checked before the first bit is set.
    ///
    /// # Errors
    /// [`RunOutside`] for the first run that is empty or out of bounds. No bit is set in that case.
    pub fn union_runs(&mut self, runs: &[Run]) -> Result<u64, RunOutside> {
        for run in runs {
            let end = run.start.checked_add(run.count);
            if run.count == 0 || end.is_none_or(|end| end > self.len()) {
                let start = run.start;
                let count = run.count;
                return Err(RunOutside { area: self.area, start, count, len: self.len() });
            }
        }
        Ok(runs.iter().map(|run| self.set_range(run.start, run.count)).sum())
    }

    fn change(&mut self, start: u64, count: u64, to: bool) -> u64 {
        let end = start.checked_add(count).expect("a range of bits does not overflow");
        assert!(end <= self.len(), "bits {start}..{end} of the {} of {} bits", self.area, self.len());
        let mut changed = 0;
        let mut at = start;
        while at < end {
            let (index, bit) = group_and_bit(at);
            let group = &mut self.groups[index];
            let room = group.bits.len() - bit;
            let here = u32::try_from(end - at).map_or(room, |rest| rest.min(room));
            let changed_here = group.bits.change(bit, here, to);
            if changed_here > 0 {
                changed += u64::from(changed_here);
                self.unsaved.insert(group_number(index));
                if to {
                    self.short.insert(group_number(index));
                }
            }
            at += u64::from(here);
        }
        changed
    }

    /// True if the bit is set.
    ///
    /// # Panics
    /// If there is no such bit.
    #[must_use]
    pub fn get(&self, bit: u64) -> bool {
        assert!(bit < self.len(), "bit {bit} of the {} of {} bits", self.area, self.len());
        let (group, bit) = group_and_bit(bit);
        self.groups[group].bits.get(bit)
    }

    /// The number of set bits, in constant time.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// True if no bit is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Number of bits, set or not.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.place.bits()
    }

    /// Which bitmap this is.
    #[must_use]
    pub fn area(&self) -> Area {
        self.area
    }

    /// First set bit at or after `from`.
    #[must_use]
    pub fn next_set(&self, from: u64) -> Option<u64> {
        if self.is_empty() { None } else { self.next(from, true) }
    }

    /// First clear bit at or after `from`.
    #[must_use]
    pub fn next_clear(&self, from: u64) -> Option<u64> {
        if self.count == self.len() { None } else { self.next(from, false) }
    }

    fn next(&self, from: u64, set: bool) -> Option<u64> {
        if from >= self.len() {
            return None;
        }
        let (first, bit) = group_and_bit(from);
        let found = self.groups[first].bits.next(bit, set).map(|bit| (first, bit)).or_else(|| {
            let rest = self.groups.iter().enumerate().skip(first + 1);
            rest.filter_map(|(i, group)| Some((i, group.bits.next(0, set)?))).next()
        });
        found.map(|(group, bit)| first_bit(group) + u64::from(bit))
    }

    /// The set bits at or after `from`, as maximal runs in ascending order.
    pub fn runs(&self, from: u64) -> impl Iterator<Item = Run> + use<'_> {
        let mut at = from;
        std::iter::from_fn(move || {
            let start = self.next_set(at)?;
            at = self.next_clear(start).unwrap_or(self.len());
            Some(Run { start, count: at - start })
        })
    }

    /// Number of groups.
    #[must_use]
    pub fn groups(&self) -> u32 {
        self.place.groups()
    }

    /// The group that holds `bit`.
    ///
    /// # Panics
    /// If there is no such bit.
    #[must_use]
    pub fn group_of(&self, bit: u64) -> u32 {
        assert!(bit < self.len(), "bit {bit} of the {} of {} bits", self.area, self.len());
        group_number(group_and_bit(bit).0)
    }

    /// True if the group must be written: it may have changed since it was last encoded, or one of its two disk slots
    /// is damaged or unwritten.
    #[must_use]
    pub fn is_group_unsaved(&self, group: u32) -> bool {
        self.unsaved.contains(&group)
    }

    /// True if the group may have a set bit that was clear when the group was last encoded. Any other unsaved group
    /// differs from the disk only by cleared bits, and its write can be delayed safely.
    #[must_use]
    pub(crate) fn has_unsaved_sets(&self, group: u32) -> bool {
        self.short.contains(&group)
    }

    /// All unsaved groups, ascending.
    pub fn unsaved_groups(&self) -> impl Iterator<Item = u32> + use<'_> {
        self.unsaved.iter().copied()
    }

    /// The groups in which a bit was set since they were last encoded, ascending.
    #[cfg(test)]
    pub(crate) fn unsaved_set_groups(&self) -> impl Iterator<Item = u32> + use<'_> {
        self.short.iter().copied()
    }

    /// First unsaved group at or after `from`.
    #[must_use]
    pub fn first_unsaved(&self, from: u32) -> Option<u32> {
        self.unsaved.range(from..).next().copied()
    }
}

impl fmt::Debug for PagedBitmap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PagedBitmap")
            .field("area", &self.area)
            .field("set", &self.count)
            .field("len", &self.len())
            .field("unsaved_groups", &self.unsaved.len())
            .finish_non_exhaustive()
    }
}
