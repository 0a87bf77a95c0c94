//! A bitmap in two parts: one for the blocks or regions of the volume, and one for those of its store.
//!
//! Each part is a [`PagedBitmap`] in a metadata file of its own. The numbers between and after the parts have no bits:
//! they read as clear, and setting them does nothing.

use super::part::Part;
use super::{Area, Layout, PagedBitmap, coarse_runs};
use crate::types::{Epoch, Geometry, STORE_START, Store, VolumeId};
use crate::wire::Run;

/// A metadata write at or beyond this offset goes to the store's metadata file, at the offset less this number.
pub const STORE_META_START: u64 = 1 << 60;

/// What the bitmaps of a store are made of.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreShape {
    /// The id in the checksum of each page, so that no page of another store or of the volume fits.
    pub(crate) salt: VolumeId,
    pub(crate) layout: Layout,
    blocks_per_region: u64,
}

impl StoreShape {
    pub(crate) fn new(volume: VolumeId, geometry: &Geometry, store: Store) -> Self {
        Self {
            salt: VolumeId(!volume.0 ^ u128::from(store.id)),
            layout: Layout::of_store(geometry, store),
            blocks_per_region: geometry.blocks_per_region(),
        }
    }

    pub(crate) fn bits(&self, area: Area) -> u64 {
        self.layout.area(area).bits()
    }

    /// The number that the first bit of the store's part has in a [`SplitBitmap`].
    fn base(&self, area: Area) -> u64 {
        if area == Area::Intent { STORE_START / self.blocks_per_region } else { STORE_START }
    }
}

/// The intent map or a dirty bitmap of a replica.
#[derive(Clone, Debug)]
pub(crate) struct SplitBitmap {
    pub(crate) volume: PagedBitmap,
    /// The number of the first bit of the store's part, and that part.
    store: Option<(u64, PagedBitmap)>,
}

/// The bits of `start .. start + count` that a part of `len` bits from `base` has, counted from `base`.
fn within(base: u64, len: u64, start: u64, count: u64) -> Option<Run> {
    let from = start.max(base);
    let to = start.saturating_add(count).min(base + len);
    (from < to).then(|| Run { start: from - base, count: to - from })
}

impl SplitBitmap {
    pub(crate) fn new(volume: PagedBitmap) -> Self {
        Self { volume, store: None }
    }

    pub(crate) fn put_store(&mut self, shape: &StoreShape, part: PagedBitmap) {
        self.store = Some((shape.base(part.area()), part));
    }

    pub(crate) fn drop_store(&mut self) {
        self.store = None;
    }

    pub(crate) fn part_mut(&mut self, part: Part) -> Option<&mut PagedBitmap> {
        match part {
            Part::Volume => Some(&mut self.volume),
            Part::Store => self.store.as_mut().map(|(_, part)| part),
        }
    }

    /// Each part, with the number of its first bit.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (Part, u64, &PagedBitmap)> {
        let store = self.store.as_ref().map(|(base, part)| (Part::Store, *base, part));
        std::iter::once((Part::Volume, 0, &self.volume)).chain(store)
    }

    fn parts_mut(&mut self) -> impl Iterator<Item = (u64, &mut PagedBitmap)> {
        std::iter::once((0, &mut self.volume)).chain(self.store.as_mut().map(|(base, part)| (*base, part)))
    }

    /// The groups that hold any of the bits `start .. start + count`.
    pub(crate) fn groups_of(
        &self,
        start: u64,
        count: u64,
    ) -> impl Iterator<Item = (Part, u32, &PagedBitmap)> {
        self.parts().flat_map(move |(name, base, part)| {
            let groups = |run: Run| part.group_of(run.start)..=part.group_of(run.start + run.count - 1);
            within(base, part.len(), start, count)
                .into_iter()
                .flat_map(groups)
                .map(move |at| (name, at, part))
        })
    }

    /// Makes each part all-set that belongs to an earlier replica in this slot. Returns true if there was such a part.
    pub(crate) fn begin_anew(&mut self, since: Epoch) -> bool {
        let older = self.parts_mut().filter(|(_, part)| part.since() < since);
        older.map(|(_, part)| part.begin_anew(since)).count() > 0
    }

    pub(crate) fn set_range(&mut self, start: u64, count: u64) {
        for (base, part) in self.parts_mut() {
            if let Some(run) = within(base, part.len(), start, count) {
                part.set_range(run.start, run.count);
            }
        }
    }

    pub(crate) fn clear_range(&mut self, start: u64, count: u64) {
        for (base, part) in self.parts_mut() {
            if let Some(run) = within(base, part.len(), start, count) {
                part.clear_range(run.start, run.count);
            }
        }
    }

    pub(crate) fn set(&mut self, bit: u64) {
        if !self.get(bit) {
            self.set_range(bit, 1);
        }
    }

    pub(crate) fn clear(&mut self, bit: u64) {
        self.clear_range(bit, 1);
    }

    pub(crate) fn set_all(&mut self) {
        self.parts_mut().for_each(|(_, part)| part.set_all());
    }

    pub(crate) fn clear_all(&mut self) {
        self.parts_mut().for_each(|(_, part)| part.clear_all());
    }

    pub(crate) fn get(&self, bit: u64) -> bool {
        if bit < self.volume.len() {
            return self.volume.get(bit);
        }
        let has = |(base, part): &(u64, PagedBitmap)| {
            (*base..base + part.len()).contains(&bit) && part.get(bit - base)
        };
        self.store.as_ref().is_some_and(has)
    }

    /// The number of set bits, in constant time.
    pub(crate) fn count(&self) -> u64 {
        self.volume.count() + self.store.as_ref().map_or(0, |(_, part)| part.count())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// The number after the last bit of the last part.
    pub(crate) fn end(&self) -> u64 {
        self.store.as_ref().map_or(self.volume.len(), |(base, part)| base + part.len())
    }

    /// The first set bit at or after `from`.
    pub(crate) fn next_set(&self, from: u64) -> Option<u64> {
        self.parts().find_map(|(_, base, part)| Some(base + part.next_set(from.saturating_sub(base))?))
    }

    /// The first number at or after `from` and before [`Self::end`] that is not set.
    pub(crate) fn next_clear(&self, from: u64) -> Option<u64> {
        let mut at = from;
        for (_, base, part) in self.parts() {
            if (base..base + part.len()).contains(&at) {
                at = base + part.next_clear(at - base).unwrap_or(part.len());
            }
        }
        (at < self.end()).then_some(at)
    }

    /// The set bits as runs in ascending order. No run reaches from one part into the other.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Run> + use<'_> {
        self.parts()
            .flat_map(|(_, base, part)| part.runs(0).map(move |run| Run { start: base + run.start, ..run }))
    }

    /// The set bits as at most `max` runs. If there are more, the runs are widened and merged.
    pub(crate) fn coarse_runs(&self, max: usize) -> Vec<Run> {
        let max = max / self.parts().count();
        let runs = self.parts().flat_map(|(_, base, part)| {
            coarse_runs(part.runs(0), part.len(), max)
                .into_iter()
                .map(move |run| Run { start: base + run.start, ..run })
        });
        runs.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const BLOCKS: u64 = 100;
    const STORE_BLOCKS: u64 = 256;

    /// A number near the beginning of either part, or beyond its end.
    fn bit() -> impl Strategy<Value = u64> {
        (any::<bool>(), 0..300u64).prop_map(|(in_store, at)| u64::from(in_store) * STORE_START + at)
    }

    proptest! {
        #[test]
        fn behaves_like_a_set_without_the_gap(
            steps in prop::collection::vec((bit(), bit(), any::<bool>()), 0..12),
            from in bit(),
        ) {
            let geometry = Geometry::new(BLOCKS * 4096, 4096, 1 << 20).unwrap();
            let area = Area::Dirty(crate::types::ReplicaSlot(1));
            let shape = StoreShape::new(VolumeId(1), &geometry, Store { id: 1, size: STORE_BLOCKS * 4096 });
            let live = PagedBitmap::new_clear(area, BLOCKS, VolumeId(1), &Layout::new(&geometry));
            let mut bitmap = SplitBitmap::new(live);
            bitmap.put_store(&shape, PagedBitmap::prepared(area, shape.salt, &shape.layout, Epoch(0), true));
            let mut model = BTreeSet::new();
            for (a, b, sets) in steps {
                let range = a.min(b)..a.max(b);
                if sets {
                    bitmap.set_range(range.start, range.end - range.start);
                    let all = (0..BLOCKS).chain(STORE_START..STORE_START + STORE_BLOCKS);
                    model.extend(all.filter(|bit| range.contains(bit)));
                } else {
                    bitmap.clear_range(range.start, range.end - range.start);
                    model.retain(|bit| !range.contains(bit));
                }
            }
            prop_assert!(bitmap.runs().flat_map(|run| run.start..run.start + run.count).eq(model.iter().copied()));
            prop_assert_eq!((bitmap.count(), bitmap.get(from)), (model.len() as u64, model.contains(&from)));
            prop_assert_eq!(bitmap.next_set(from), model.range(from..).next().copied());
            prop_assert_eq!(bitmap.next_clear(from), (from..bitmap.end()).find(|bit| !model.contains(bit)));
            let coarse = bitmap.coarse_runs(4);
            let covered = |bit| coarse.iter().any(|run| (run.start..run.start + run.count).contains(bit));
            prop_assert!(coarse.len() <= 4 && model.iter().all(covered));
        }
    }
}
