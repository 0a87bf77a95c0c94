//! Prepares a metadata file for a larger volume by writing the new groups, with all bits clear.
//!
//! No superblock refers to these groups yet. So they may be written while the file is in use, and written again after
//! an interruption.

use super::bitmap::PagedBitmap;
use super::group::GroupBits;
use super::layout::{Area, Layout, META_GROUP_LEN};
use crate::types::{Epoch, ReplicaSlot, VolumeId};

/// The most groups in one write: 1 MiB, counting both slots of each group.
const GROUPS_PER_WRITE: u32 = 128;

/// An iterator over the writes that create the new groups of the intent map and of the given dirty bitmaps.
#[derive(Clone, Debug)]
pub struct GrowthWrites {
    volume: VolumeId,
    /// `None` for a new file.
    from: Option<Layout>,
    to: Layout,
    /// A stack of the areas still to be written, each with the epoch at which its replica got the replica slot.
    areas: Vec<(Area, Epoch)>,
    /// The bitmap that is being written, and its next group.
    current: Option<(PagedBitmap, u32)>,
}

impl GrowthWrites {
    /// The writes for growing from layout `from` to `to`. `slots` lists the dirty bitmaps to extend, each with the
    /// epoch at which its replica got the slot.
    #[must_use]
    pub fn new(volume: VolumeId, from: Layout, to: Layout, slots: &[(ReplicaSlot, Epoch)]) -> Self {
        Self::from_optional(volume, Some(from), to, slots)
    }

    /// Like [`Self::new`]. Without `from`, the writes create every group.
    pub(crate) fn from_optional(
        volume: VolumeId,
        from: Option<Layout>,
        to: Layout,
        slots: &[(ReplicaSlot, Epoch)],
    ) -> Self {
        let dirty = slots.iter().map(|(slot, since)| (Area::Dirty(*slot), *since));
        let areas = dirty.chain([(Area::Intent, Epoch(0))]).collect();
        Self { volume, from, to, areas, current: None }
    }

    /// The total length of the remaining areas' writes, in bytes.
    #[must_use]
    pub fn byte_len(&self) -> u64 {
        let grows = |(area, _): &(Area, Epoch)| {
            self.to.area(*area).byte_len() - self.from.map_or(0, |from| from.area(*area).byte_len())
        };
        self.areas.iter().map(grows).sum()
    }
}

/// Yields the file offset and the bytes of each write: whole groups, with both of their slots. All these writes must be
/// durable before a superblock records the new size.
impl Iterator for GrowthWrites {
    type Item = (u64, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((bitmap, group)) =
                self.current.as_mut().filter(|(bitmap, next)| *next < bitmap.groups())
            {
                let count = GROUPS_PER_WRITE.min(bitmap.place.adjacent(*group));
                let offset = bitmap.place.group_offset(*group, 0);
                let mut bytes = Vec::with_capacity(count as usize * 2 * META_GROUP_LEN);
                for group in *group..*group + count {
                    // Encoding the group twice yields its first slot, then its second slot.
                    bytes.extend((0..2).flat_map(|_| bitmap.encode_group(group).1));
                }
                *group += count;
                return Some((offset, bytes));
            }
            let (area, since) = self.areas.pop()?;
            let old = self.from.map_or(0, |from| from.area(area).groups());
            let new = self.to.area(area);
            let mut clear = PagedBitmap::unwritten(area, new.bits(), self.volume, &self.to, GroupBits::clear);
            clear.since = since;
            self.current = Some((clear, old));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::meta::{Image, blank};
    use crate::types::Geometry;

    const OTHERS: [ReplicaSlot; 2] = [ReplicaSlot(0), ReplicaSlot(6)];
    /// The slot of a replica that is added after the volume has grown.
    const LATER: ReplicaSlot = ReplicaSlot(3);

    type File = BTreeMap<u64, Vec<u8>>;

    fn write(file: &mut File, (offset, bytes): (u64, Vec<u8>)) {
        for (at, group) in (offset..).step_by(META_GROUP_LEN).zip(bytes.as_chunks::<META_GROUP_LEN>().0) {
            file.insert(at, group.to_vec());
        }
    }

    fn read(file: &File, slots: &[ReplicaSlot]) -> Image {
        let mut read_at = |offset: u64, buffer: &mut [u8]| {
            for (at, piece) in
                (offset..).step_by(META_GROUP_LEN).zip(buffer.as_chunks_mut::<META_GROUP_LEN>().0)
            {
                piece.copy_from_slice(file.get(&at).map_or(&[0; META_GROUP_LEN], Vec::as_slice));
            }
            Ok::<_, std::io::Error>(())
        };
        Image::read(&mut read_at, slots).unwrap()
    }

    fn geometry(blocks: u64) -> Geometry {
        Geometry::new(blocks * 4096, 4096, 1 << 16).unwrap()
    }

    fn bits(map: &PagedBitmap) -> Vec<u64> {
        map.runs(0).flat_map(|run| run.start..run.start + run.count).collect()
    }

    /// Applies a new volume size to the metadata in memory, as a replica does.
    fn grow(image: &mut Image, geometry: Geometry) {
        image.superblock.grow(geometry);
        let layout = image.layout();
        image.intent.grow(&layout, true);
        image.dirty.values_mut().for_each(|map| map.grow(&layout, true));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

        /// After each growth, the existing bits are unchanged and the new bits are clear. If a growth is interrupted
        /// before the superblock is written, the file reads as before, and the growth can be repeated.
        #[test]
        fn a_file_that_grows_keeps_every_bit_and_is_clear_beyond(
            blocks in 1u64..70_000,
            steps in prop::collection::vec((1u64..300_000, any::<prop::sample::Index>()), 1..4),
            sets in prop::collection::vec((any::<prop::sample::Index>(), 1u64..50_000), 1..6),
        ) {
            let given = OTHERS.map(|slot| (slot, Epoch(0)));
            let mut image = Image::fresh(blank(ReplicaSlot(1), geometry(blocks)), &given, true);
            let mut file = File::new();
            image.encode_all().for_each(|w| write(&mut file, w));
            let mut blocks = blocks;
            for (more, stop) in steps {
                // Set and save some bits anywhere in the current size.
                for (at, count) in &sets {
                    let at = at.index(usize::try_from(blocks).unwrap()) as u64;
                    let count = (*count).min(blocks - at);
                    image.dirty.get_mut(&OTHERS[1]).unwrap().set_range(at, count);
                    image.intent.set(at / 16);
                }
                for map in [&mut image.intent].into_iter().chain(image.dirty.values_mut()) {
                    while let Some(group) = map.first_unsaved(0) {
                        write(&mut file, map.encode_group(group));
                    }
                }
                let before = read(&file, &OTHERS);
                let used = blocks;
                prop_assert_eq!(before.damaged_pages, 0);
                blocks += more;
                let to = image.layout().grown(&geometry(blocks));
                let growth = GrowthWrites::new(image.superblock.volume, image.layout(), to, &given);
                let writes: Vec<_> = growth.clone().collect();
                prop_assert_eq!(writes.iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>(), growth.byte_len());
                for done in writes.iter().take(stop.index(writes.len() + 1)) {
                    write(&mut file, done.clone());
                }
                let stopped = read(&file, &OTHERS);
                prop_assert_eq!(bits(&stopped.intent), bits(&before.intent));
                prop_assert_eq!(bits(&stopped.dirty[&OTHERS[1]]), bits(&before.dirty[&OTHERS[1]]));
                prop_assert_eq!((stopped.writes(), stopped.damaged_pages), (before.writes(), 0));

                writes.into_iter().for_each(|w| write(&mut file, w));
                let counted = image.writes();
                grow(&mut image, geometry(blocks));
                prop_assert_eq!(image.writes(), counted, "a disk that was set back is known by this number");
                image.superblock.advance().into_iter().for_each(|w| write(&mut file, w));
                let after = read(&file, &[OTHERS[0], OTHERS[1], LATER]);
                prop_assert_eq!((after.damaged_pages, after.writes()), (0, counted + 1));
                prop_assert_eq!(after.superblock.geometry, geometry(blocks));
                prop_assert_eq!(after.intent.len(), blocks.div_ceil(16));
                prop_assert_eq!(bits(&after.intent), bits(&before.intent));
                for slot in OTHERS {
                    prop_assert_eq!(bits(&after.dirty[&slot]), bits(&before.dirty[&slot]));
                    prop_assert!(after.dirty[&slot].next_set(used).is_none());
                    prop_assert_eq!(after.dirty[&slot].first_unsaved(0), image.dirty[&slot].first_unsaved(0));
                }
                prop_assert_eq!(after.dirty[&LATER].count(), blocks, "it lacks everything");
                prop_assert!(file.keys().next_back().unwrap() + 4096 <= image.layout().file_len());
            }
        }
    }

    /// An uncommitted growth has written a new group as clear. A later write of that group must supersede those pages.
    #[test]
    fn what_is_saved_of_a_new_group_counts_whatever_a_growth_has_written() {
        let made = Layout::new(&geometry(100));
        let slot = ReplicaSlot(3);
        let layout = made.grown(&geometry(40_000));
        let mut image = Image::fresh(blank(ReplicaSlot(1), geometry(100)), &[(slot, Epoch(0))], true);
        let mut file = File::new();
        image.encode_all().for_each(|w| write(&mut file, w));
        GrowthWrites::new(image.superblock.volume, made, layout, &[(slot, Epoch(0))])
            .for_each(|w| write(&mut file, w));
        let map = image.dirty.get_mut(&slot).unwrap();
        map.grow(&layout, false);
        map.set(39_999);
        write(&mut file, map.encode_group(1));
        image.superblock.grow(geometry(40_000));
        image.superblock.advance().into_iter().for_each(|w| write(&mut file, w));
        assert!(read(&file, &[slot]).dirty[&slot].get(39_999));
    }

    #[test]
    fn a_bitmap_whose_new_groups_are_not_written_is_written_when_there_is_time() {
        let made = Layout::new(&geometry(100));
        let mut map = PagedBitmap::new_full(Area::Dirty(LATER), 100, VolumeId(1), &made);
        map.grow(&made.grown(&geometry(40_000)), false);
        assert_eq!((map.len(), map.count()), (40_000, 100));
        assert_eq!(map.unsaved_groups().collect::<Vec<_>>(), [0, 1]);
        assert_eq!(map.unsaved_set_groups().count(), 0, "nobody has to wait for it");
    }

    #[test]
    fn the_bitmap_of_an_added_replica_is_not_damaged_after_its_first_write() {
        let mut image = Image::fresh(blank(ReplicaSlot(1), geometry(100)), &[], true);
        let mut file = File::new();
        image.encode_all().for_each(|w| write(&mut file, w));
        let mut map =
            PagedBitmap::new_full(Area::Dirty(LATER), 100, image.superblock.volume, &image.layout());
        map.clear_all();
        write(&mut file, map.encode_group(0));
        let found = read(&file, &[LATER]);
        assert_eq!((found.damaged_pages, found.notes.len()), (0, 0));
        assert_eq!(found.dirty[&LATER].count(), 100, "the other slot may have been lost");
    }
}
