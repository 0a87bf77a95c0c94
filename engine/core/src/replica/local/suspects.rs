//! Suspect regions, whose dirty bits may mark blocks that are in fact equal. Either the whole region was marked because
//! of an intent bit, or the bits were loaded from disk, where the origin of a bit is not recorded. A resync compares
//! these blocks by hash before it copies them.
//!
//! This state is only in memory. It decides *how* a block is resynced, never whether.

use std::collections::BTreeMap;

use crate::meta::SplitBitmap;
use crate::types::{RegionIndex, ReplicaSlot};

/// The regions in which blocks that are marked dirty for one other replica may in fact be equal. A resync compares such
/// blocks before it copies them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Suspect {
    all: bool,
    regions: Option<SplitBitmap>,
}

impl Suspect {
    pub(crate) fn contains(&self, region: RegionIndex) -> bool {
        self.all || self.regions.as_ref().is_some_and(|regions| regions.get(region.0))
    }

    /// Adds the regions that are set in `map`.
    pub(crate) fn add(&mut self, map: &SplitBitmap) {
        if self.all {
            return;
        }
        // The volume may have grown since the last call, so begin with the newer map.
        let mut regions = map.clone();
        self.regions
            .iter()
            .flat_map(SplitBitmap::runs)
            .for_each(|run| regions.set_range(run.start, run.count));
        self.regions = Some(regions);
    }
}

/// For each other replica, by slot: the regions whose dirty blocks a resync compares before it copies them.
#[derive(Debug, Default)]
pub(crate) struct Suspects {
    slots: BTreeMap<ReplicaSlot, Suspect>,
}

impl Suspects {
    /// Makes every region suspect for the replica in `slot`, because the origin of its dirty bits is unknown.
    pub(crate) fn suspect_all(&mut self, slot: ReplicaSlot) {
        self.slots.insert(slot, Suspect { all: true, regions: None });
    }

    /// Makes the regions that are set in `map` suspect for the replica in `slot`.
    pub(crate) fn add(&mut self, slot: ReplicaSlot, map: &SplitBitmap) {
        self.slots.entry(slot).or_default().add(map);
    }

    /// Forgets the suspect regions of the replica in `slot`, once that replica is in sync.
    pub(crate) fn clear(&mut self, slot: ReplicaSlot) {
        self.slots.remove(&slot);
    }

    pub(crate) fn of(&self, slot: ReplicaSlot) -> Suspect {
        self.slots.get(&slot).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::meta::{Area, Layout, PagedBitmap};
    use crate::types::{Geometry, VolumeId};

    const SLOTS: u8 = 3;
    const REGIONS: u64 = 6;

    fn map(named: impl IntoIterator<Item = u64>) -> SplitBitmap {
        let geometry = Geometry::new(REGIONS << 20, 4096, 1 << 20).unwrap();
        let mut map = PagedBitmap::new_clear(Area::Intent, REGIONS, VolumeId(1), &Layout::new(&geometry));
        named.into_iter().for_each(|region| {
            map.set(region);
        });
        SplitBitmap::new(map)
    }

    proptest! {
        /// Compares `Suspects` with a set of (slot, region) pairs.
        #[test]
        fn behaves_like_a_set_of_pairs(steps in prop::collection::vec((0..SLOTS, 0..REGIONS, 0u8..8), 0..60)) {
            let mut suspects = Suspects::default();
            let mut model: BTreeSet<(u8, u64)> = BTreeSet::new();
            for (slot, region, what) in steps {
                let before = suspects.of(ReplicaSlot(slot));
                match what {
                    0 => {
                        suspects.suspect_all(ReplicaSlot(slot));
                        model.extend((0..REGIONS).map(|r| (slot, r)));
                    }
                    1 => {
                        suspects.clear(ReplicaSlot(slot));
                        model.retain(|(s, _)| *s != slot);
                    }
                    _ => {
                        let named = [region, (region + u64::from(what)) % REGIONS];
                        suspects.add(ReplicaSlot(slot), &map(named));
                        model.extend(named.map(|region| (slot, region)));
                    }
                }
                for slot in 0..SLOTS {
                    let suspect = suspects.of(ReplicaSlot(slot));
                    for region in 0..REGIONS {
                        let expected = model.contains(&(slot, region));
                        prop_assert_eq!(suspect.contains(RegionIndex(region)), expected, "{} {}", slot, region);
                    }
                }
                // A resync works on a clone, which must keep its regions whatever happens to `suspects` afterwards.
                let mut taken = before.clone();
                taken.add(&map([region]));
                for r in 0..REGIONS {
                    let expected = r == region || before.contains(RegionIndex(r));
                    prop_assert_eq!(taken.contains(RegionIndex(r)), expected);
                }
            }
        }
    }
}
