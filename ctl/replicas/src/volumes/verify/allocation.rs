//! Which blocks a verification has to read: all but those that are holes in every copy.
//!
//! The copies are scanned one after the other, without a lock. That is safe: a skipped block that no client writes
//! meanwhile is a hole in all copies at once, and a block that a client writes is made equal by that write.

use std::path::Path;

use blkrepl_core::types::{BlockRange, Geometry};
use blkrepl_membership::cluster::calls::payload::Allocation;
use blkrepl_reactor::stretches_of;

/// The most stretches of holes and data that one scan finds.
const STRETCHES_MAX: usize = 1024;
/// Data ranges are rounded out to multiples of this many blocks, so that small holes cause no small reads.
const GRAIN: u64 = 64;

/// Scans the replica's data at `path` for holes, starting at block `from`. This call blocks.
pub fn scan(path: &Path, geometry: Geometry, from: u64) -> Allocation {
    let mut found = Allocation { data: Vec::new(), until: from.min(geometry.blocks()) };
    let blocks = BlockRange::between(found.until, geometry.blocks());
    for stretch in stretches_of(path, geometry.block_size().into(), blocks, STRETCHES_MAX) {
        let end = found.until + stretch.count;
        found.data.extend((!stretch.hole).then_some((found.until, end)));
        found.until = end;
    }
    found
}

/// The ranges of `blocks` that have to be read, ascending, and the block up to which that list is complete. `None` in
/// `copies` stands for a copy that did not report its allocation.
pub fn to_read(blocks: BlockRange, copies: Vec<Option<Allocation>>) -> (Vec<BlockRange>, u64) {
    let from = blocks.start.0;
    let known: Option<Vec<Allocation>> =
        copies.into_iter().map(|copy| copy.filter(|c| c.until > from)).collect();
    let Some(copies) = known else { return (vec![blocks], blocks.end()) };
    let until = copies.iter().map(|copy| copy.until).fold(blocks.end(), u64::min);
    let mut data: Vec<(u64, u64)> = copies.into_iter().flat_map(|copy| copy.data).collect();
    data.sort_unstable();
    let mut ranges: Vec<BlockRange> = Vec::new();
    for (start, end) in data {
        let start = (start / GRAIN * GRAIN).max(from);
        let end = end.min(until).next_multiple_of(GRAIN).min(until);
        match ranges.last_mut() {
            _ if start >= end => {}
            Some(last) if last.end() >= start => {
                *last = BlockRange::between(last.start.0, end.max(last.end()))
            }
            _ => ranges.push(BlockRange::between(start, end)),
        }
    }
    (ranges, until)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_any_copy_holds_is_read_and_little_else(
            from in 0u64..500, copies in vec((vec((0u64..1100, 0u64..1100), 0..5), 500u64..1100), 1..4),
        ) {
            let said = copies.iter().cloned().map(|(data, until)| Some(Allocation { data, until }));
            let (ranges, until) = to_read(BlockRange::between(from, 1000), said.collect());
            prop_assert!(until > from && until <= 1000 && copies.iter().all(|copy| until <= copy.1));
            prop_assert!(ranges.windows(2).all(|pair| pair[0].end() < pair[1].start.0));
            prop_assert!(ranges.iter().all(|r| r.count > 0 && r.start.0 >= from && r.end() <= until));
            for block in from..until {
                let near = |by: u64| copies.iter().flat_map(|c| &c.0).any(|d| d.0 <= block + by && block < d.1 + by);
                let is_read = ranges.iter().any(|r| r.start.0 <= block && block < r.end());
                prop_assert!(if is_read { near(GRAIN) } else { !near(0) }, "block {}", block);
            }
        }
    }

    #[test]
    fn all_is_read_if_a_copy_does_not_say() {
        let blocks = BlockRange::between(5, 90);
        let holes = |until| Some(Allocation { data: Vec::new(), until });
        assert_eq!(to_read(blocks, vec![holes(90), holes(u64::MAX)]), (vec![], 90));
        assert_eq!(to_read(blocks, vec![holes(90), None]), (vec![blocks], 90));
        assert_eq!(to_read(blocks, vec![holes(90), holes(5)]), (vec![blocks], 90));
    }
}
