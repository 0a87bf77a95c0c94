//! The offsets of the bitmaps in a metadata file, computed from the volume's geometry.
//!
//! Every offset is a multiple of 4096, so that each write of the module is one aligned 4 KiB write. The areas for all
//! eight replica slots are reserved from the start: adding a replica moves nothing, and an unused area stays a hole in
//! a sparse file. Growing the volume moves nothing either, because the file is only extended at its end.

use std::fmt;
use std::ops::Range;

use super::superblock::SUPERBLOCKS_END;
use crate::types::{Geometry, REPLICAS_MAX, ReplicaSlot, Store};

/// Length of a page in bytes. Each page has its own checksum, and a disk writes a page atomically.
pub const META_PAGE_LEN: usize = 512;
/// Pages in one group.
pub const PAGES_PER_GROUP: usize = 8;
/// Length of a group in bytes: the unit that is written.
pub const META_GROUP_LEN: usize = META_PAGE_LEN * PAGES_PER_GROUP;
/// Length of a page's header in bytes.
pub(super) const PAGE_HEADER_LEN: usize = 32;
/// The number of 64-bit bitmap words in one page.
pub(super) const PAGE_WORDS: usize = (META_PAGE_LEN - PAGE_HEADER_LEN) / 8;
/// The number of 64-bit bitmap words in one group.
pub(super) const GROUP_WORDS: usize = PAGE_WORDS * PAGES_PER_GROUP;
/// Bits in one group.
pub const GROUP_BITS: u32 = 30_720;
/// [`META_GROUP_LEN`] as a `u64`, for computing file offsets.
const GROUP_BYTES: u64 = 4096;
/// Bytes of the two adjacent disk slots of a group.
const PAIR_BYTES: u64 = 2 * GROUP_BYTES;

const _: () = assert!(META_GROUP_LEN == 4096);
const _: () = assert!(GROUP_BYTES as u128 == META_GROUP_LEN as u128);
const _: () = assert!(GROUP_BITS as u128 == GROUP_WORDS as u128 * 64);
const _: () = assert!(SUPERBLOCKS_END.is_multiple_of(GROUP_BYTES));

/// One bitmap of a metadata file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Area {
    /// The intent map: one bit per region.
    Intent,
    /// The dirty bitmap for the replica in this slot: one bit per block that it lacks.
    Dirty(ReplicaSlot),
}

impl Area {
    /// The area's number on disk: 0 for the intent map, 1 + slot for a dirty bitmap.
    ///
    /// # Panics
    /// If the slot is not below [`REPLICAS_MAX`].
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Intent => 0,
            Self::Dirty(slot) => {
                assert!(usize::from(slot.0) < REPLICAS_MAX, "replica slot {} out of range", slot.0);
                1 + slot.0
            }
        }
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Intent => f.write_str("intent map"),
            Self::Dirty(slot) => write!(f, "dirty bitmap for replica slot {}", slot.0),
        }
    }
}

/// How many groups the intent map and each dirty bitmap had when the file was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Made {
    intent: u32,
    dirty: u32,
}

impl Made {
    /// The total length of all areas in bytes, at the size with which the file was created.
    fn byte_len(self) -> u64 {
        let dirty = u64::try_from(REPLICAS_MAX).expect("a small constant") * u64::from(self.dirty);
        (u64::from(self.intent) + dirty) * PAIR_BYTES
    }
}

/// A part of the metadata file. The first part holds the areas at their original sizes. Each further part doubles the
/// file: it holds one more extent of each area, as long as all earlier extents of that area together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FilePart {
    /// The total length of the earlier parts, as a multiple of the first part's length.
    before: u64,
    /// The length of this part, as a multiple of the first part's length.
    scale: u64,
}

impl FilePart {
    /// The part that holds position `at`, where `first` is the length of the first part in the same unit.
    fn of(at: u64, first: u64) -> Self {
        match (at / first).checked_ilog2() {
            None => Self { before: 0, scale: 1 },
            Some(doubled) => Self { before: 1 << doubled, scale: 1 << doubled },
        }
    }
}

/// The position and the size of one area (bitmap) in the metadata file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AreaLayout {
    made: Made,
    /// The area's [`Area::number`].
    number: u8,
    bits: u64,
    groups: u32,
}

impl AreaLayout {
    /// First byte of the area in the metadata file.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.group_offset(0, 0)
    }

    /// Bytes that the area takes: two slots per group.
    #[must_use]
    pub fn byte_len(&self) -> u64 {
        u64::from(self.groups) * PAIR_BYTES
    }

    /// Bits that the area holds.
    #[must_use]
    pub fn bits(&self) -> u64 {
        self.bits
    }

    /// Groups that the area holds.
    #[must_use]
    pub fn groups(&self) -> u32 {
        self.groups
    }

    /// The number of groups that the area was created with. Later groups were added when the volume grew.
    pub(super) fn groups_made(&self) -> u32 {
        if self.number == 0 { self.made.intent } else { self.made.dirty }
    }

    /// Bits in `group`: [`GROUP_BITS`], fewer in the last one.
    ///
    /// # Panics
    /// If there is no such group.
    #[must_use]
    pub(crate) fn bits_of(&self, group: u32) -> u32 {
        assert!(group < self.groups, "group {group} of {}", self.groups);
        let rest = self.bits - u64::from(group) * u64::from(GROUP_BITS);
        u32::try_from(rest).map_or(GROUP_BITS, |rest| rest.min(GROUP_BITS))
    }

    fn part(&self, group: u32) -> FilePart {
        FilePart::of(group.into(), self.groups_made().into())
    }

    /// File offset of one of the two slots (0 or 1) of `group`. The slots of a group are adjacent.
    ///
    /// # Panics
    /// If there is no such group or slot.
    #[must_use]
    pub(crate) fn group_offset(&self, group: u32, slot: u8) -> u64 {
        assert!(group < self.groups && slot < 2, "group {group} of {}, slot {slot}", self.groups);
        let FilePart { before, scale } = self.part(group);
        let dirty_before = self.number.checked_sub(1).map(u64::from);
        let areas_before =
            dirty_before.map_or(0, |dirty| u64::from(self.made.intent) + dirty * u64::from(self.made.dirty));
        let within = u64::from(group) - u64::from(self.groups_made()) * before;
        let pairs = areas_before * scale + within;
        SUPERBLOCKS_END + self.made.byte_len() * before + pairs * PAIR_BYTES + u64::from(slot) * GROUP_BYTES
    }

    /// The byte ranges that the area occupies in the file, in order: one range for each part of the file that it
    /// reaches.
    pub fn places(&self) -> impl Iterator<Item = Range<u64>> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let first = (next < self.groups).then_some(next)?;
            let start = self.group_offset(first, 0);
            let count = self.adjacent(first);
            next += count;
            Some(start..start + u64::from(count) * PAIR_BYTES)
        })
    }

    /// The number of this area's groups that are contiguous in the file, starting with `group`.
    pub(super) fn adjacent(&self, group: u32) -> u32 {
        let FilePart { before, scale } = self.part(group);
        let end = u64::from(self.groups_made()) * (before + scale);
        u32::try_from(end).map_or(self.groups, |end| end.min(self.groups)) - group
    }
}

/// The positions of the bitmaps in the metadata file of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    made: Made,
    regions: u64,
    blocks: u64,
}

fn groups(bits: u64) -> u32 {
    assert!(bits > 0, "an area without bits");
    u32::try_from(bits.div_ceil(u64::from(GROUP_BITS)))
        .expect("a volume's size is bounded, so are the groups of its bitmaps")
}

impl Layout {
    /// The layout of a new file for this geometry.
    #[must_use]
    pub fn new(geometry: &Geometry) -> Self {
        let regions = geometry.regions();
        let blocks = geometry.blocks();
        Self { made: Made { intent: groups(regions), dirty: groups(blocks) }, regions, blocks }
    }

    /// The layout of the metadata file of a store. That file is laid out as if it had been created for one block, and
    /// had grown since. Its superblocks are unused.
    #[must_use]
    pub fn of_store(geometry: &Geometry, store: Store) -> Self {
        let regions = store.size.div_ceil(geometry.region_size().into());
        Self {
            made: Made { intent: 1, dirty: 1 },
            regions,
            blocks: store.size / u64::from(geometry.block_size()),
        }
    }

    /// The layout of the same file after the volume has grown to `geometry`. Existing groups keep their offsets.
    #[must_use]
    pub fn grown(self, geometry: &Geometry) -> Self {
        Self { made: self.made, ..Self::new(geometry) }
    }

    /// The position and the size of `area`.
    ///
    /// # Panics
    /// If the area's replica slot is not below [`REPLICAS_MAX`].
    #[must_use]
    pub fn area(&self, area: Area) -> AreaLayout {
        let number = area.number();
        let bits = if number == 0 { self.regions } else { self.blocks };
        AreaLayout { made: self.made, number, bits, groups: groups(bits) }
    }

    /// Length of the whole file in bytes, all areas included.
    #[must_use]
    pub fn file_len(&self) -> u64 {
        let last = |bits, made| {
            let FilePart { before, scale } = FilePart::of(u64::from(groups(bits)) - 1, u64::from(made));
            before + scale
        };
        let parts = last(self.regions, self.made.intent).max(last(self.blocks, self.made.dirty));
        SUPERBLOCKS_END + self.made.byte_len() * parts
    }

    /// True if `offset` lies in the intent map, however far the volume has grown.
    #[must_use]
    pub fn is_intent(&self, offset: u64) -> bool {
        let Some(at) = offset.checked_sub(SUPERBLOCKS_END) else { return false };
        let first = self.made.byte_len();
        let FilePart { before, scale } = FilePart::of(at, first);
        at - first * before < u64::from(self.made.intent) * scale * PAIR_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::types::VOLUME_SIZE_MAX;

    proptest! {
        /// In a new file, the areas, their groups and the two slots of each group follow each other in steps of 4 KiB,
        /// and the groups of an area add up to its number of bits.
        #[test]
        fn every_place_is_the_next_one(blocks in 1u64..400_000, region in 16u32..=26) {
            let geometry = Geometry::new(blocks * 4096, 4096, 1 << region).unwrap();
            let layout = Layout::new(&geometry);
            let mut next = 2 * 4096;
            for area in areas() {
                let place = layout.area(area);
                prop_assert_eq!(place.offset(), next);
                let mut left = if area == Area::Intent { (blocks * 4096).div_ceil(1 << region) } else { blocks };
                prop_assert_eq!(place.bits(), left);
                let mut group = 0;
                while left > 0 {
                    let here = left.min(8 * 480 * 8);
                    prop_assert_eq!(u64::from(place.bits_of(group)), here);
                    for slot in [0, 1] {
                        prop_assert_eq!(place.group_offset(group, slot), next);
                        next += 4096;
                    }
                    (left, group) = (left - here, group + 1);
                }
                prop_assert_eq!(place.groups(), group);
                prop_assert_eq!(place.offset() + place.byte_len(), next);
            }
            prop_assert_eq!(layout.file_len(), next);
        }

        /// However a volume grows, existing groups keep their offsets, no two groups overlap, all groups lie within the
        /// file, and `is_intent` is true exactly for the offsets of the intent map.
        #[test]
        fn a_volume_that_grows_moves_nothing(
            blocks in 1u64..100_000, more in prop::collection::vec(1u64..1_500_000, 1..4), region in 16u32..=26,
        ) {
            let geometry = |blocks: u64| Geometry::new(blocks * 4096, 4096, 1 << region).unwrap();
            let mut layout = Layout::new(&geometry(blocks));
            let mut blocks = blocks;
            for more in more {
                let before = layout;
                blocks += more;
                layout = layout.grown(&geometry(blocks));
                let mut taken = BTreeSet::new();
                for area in areas() {
                    let old = before.area(area);
                    let new = layout.area(area);
                    prop_assert_eq!(new.bits(), Layout::new(&geometry(blocks)).area(area).bits());
                    let mut group = 0;
                    while group < new.groups() {
                        let adjacent = new.adjacent(group);
                        for n in 0..adjacent {
                            let place = new.group_offset(group + n, 0);
                            prop_assert_eq!(place, new.group_offset(group, 0) + u64::from(n) * 8192);
                            prop_assert_eq!(new.group_offset(group + n, 1), place + 4096);
                            prop_assert!(group + n >= old.groups() || old.group_offset(group + n, 0) == place);
                            prop_assert!(taken.insert(place) && place >= SUPERBLOCKS_END);
                            prop_assert_eq!(before.is_intent(place + 4096), area == Area::Intent);
                        }
                        group += adjacent;
                    }
                }
                let last = taken.last().unwrap() + 8192;
                prop_assert!(last <= layout.file_len() && layout.file_len() >= before.file_len());
            }
        }
    }

    fn areas() -> impl Iterator<Item = Area> {
        let slots = u8::try_from(REPLICAS_MAX).unwrap();
        std::iter::once(Area::Intent).chain((0..slots).map(|s| Area::Dirty(ReplicaSlot(s))))
    }

    #[test]
    fn areas_follow_each_other_without_gap_or_overlap() {
        for size in [4096, 1 << 20, (1 << 30) + 4096, 1 << 40, VOLUME_SIZE_MAX] {
            let geometry = Geometry::new(size, 4096, 65536).unwrap();
            let layout = Layout::new(&geometry);
            let mut at = SUPERBLOCKS_END;
            for area in areas() {
                let place = layout.area(area);
                assert_eq!(place.offset(), at, "{area}");
                assert_eq!(place.offset() % 4096, 0);
                at = place.offset() + place.byte_len();
                let bits: u64 = (0..place.groups().min(70_000)).map(|g| u64::from(place.bits_of(g))).sum();
                assert!(bits == place.bits() || place.groups() > 70_000);
            }
            assert_eq!(layout.file_len(), at);
        }
    }

    #[test]
    fn slots_of_a_group_are_adjacent() {
        let layout = Layout::new(&Geometry::new(1 << 30, 4096, 1 << 20).unwrap());
        let place = layout.area(Area::Dirty(ReplicaSlot(2)));
        assert_eq!(place.groups(), 9);
        assert_eq!(place.group_offset(0, 0), place.offset());
        assert_eq!(place.group_offset(0, 1), place.offset() + 4096);
        assert_eq!(place.group_offset(8, 1) + 4096, place.offset() + place.byte_len());
        assert_eq!(place.bits_of(8), 262_144 - 8 * 30_720);
    }

    #[test]
    #[should_panic(expected = "replica slot 8 out of range")]
    fn a_replica_slot_out_of_range_has_no_area() {
        let _ = Area::Dirty(ReplicaSlot(8)).number();
    }
}
