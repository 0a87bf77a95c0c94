//! Answers a client's block status request: which parts of a range are holes, and which parts a missing replica lacks.
//!
//! Reporting a hole promises that it reads as zeroes, so the answer is sent under the same conditions as that of a read
//! [R26]. The request takes no range lock, which over a GiB would stall every write. Instead, the blocks of writes that
//! are in flight when the disk answers are reported as data. So no client is told of zeroes that could still vanish
//! [R8], and any write that ended earlier is committed.
//!
//! An answer may cover less than the requested range, as NBD allows, but is never empty. A block that is not known to
//! be a hole is reported as data.

use super::{Primary, Stage};
use crate::meta::PagedBitmap;
use crate::replica::io::{ClientOp, DiskErrorKind, DiskOp, DiskResult, EXTENTS_MAX, ReplyData, Stretch};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::ids::OpId;
use crate::types::{BlockRange, Extent};

/// Most bytes that one answer covers, so that a sparse file is not searched for more holes than the answer reports.
const EXTENTS_BYTES_MAX: u64 = 1 << 30;
/// The most range boundaries that are examined for one answer, to bound the time that it takes.
const STEPS_MAX: usize = 4 * EXTENTS_MAX;

impl Primary {
    pub(super) fn begin_extents(&mut self, local: &mut Local, id: OpId) {
        let most = EXTENTS_BYTES_MAX / u64::from(local.geometry.block_size());
        let op = self.ops.get_mut(&id).expect("a started request exists");
        let max = wanted(&op.request.op);
        op.stage = Stage::Read;
        op.blocks.count = op.blocks.count.min(most);
        let blocks = op.blocks;
        local.put_disk(DiskOp::Extents { blocks, max }, DiskPurpose::Primary(PrimaryIo::Extents(id)), None);
    }

    pub(super) fn extents_done(
        &mut self,
        local: &mut Local,
        id: OpId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let Some(op) = self.ops.get(&id) else { return };
        let max = wanted(&op.request.op);
        let blocks = op.blocks;
        let found = match result {
            Ok(DiskResult::Extents(found)) if !self.may_differ(local, blocks) => found,
            // The holes are unknown, or may still differ between members [R11]: report the whole range as data.
            Ok(DiskResult::Extents(_)) | Err(_) => vec![Stretch { count: blocks.count, hole: false }],
            Ok(other) => panic!("a search for holes completed with {other:?}"),
        };
        let missing = local.missing_slots();
        let lacking: Vec<&PagedBitmap> = (local.metadata.slots().into_iter())
            .filter(|slot| missing.contains(*slot))
            .filter_map(|slot| local.metadata.dirty(slot).map(|bitmap| &bitmap.volume))
            .collect();
        let states = States { blocks, found: &found, busy: &busy(self, blocks), lacking: &lacking, max };
        let offset = op.request.offset;
        let len = op.request.len;
        let extents = cut(states.extents(), u64::from(local.geometry.block_size()), offset, len);
        self.finish(local, id, Ok(ReplyData::Extents(extents)));
    }
}

/// The most extents that the answer to this block status request may have.
fn wanted(op: &ClientOp) -> usize {
    let ClientOp::Extents { max } = op else { panic!("{op:?} is no request for extents") };
    (*max).clamp(1, EXTENTS_MAX)
}

/// The ranges of the writes in flight that overlap `blocks`, sorted by start. The ranges may overlap each other.
fn busy(primary: &Primary, blocks: BlockRange) -> Vec<BlockRange> {
    let written = primary.ops.values().filter(|op| op.changes_content()).map(|op| op.blocks);
    let mut busy: Vec<_> = written.chain(primary.repairs.ranges()).filter(|b| b.overlaps(&blocks)).collect();
    busy.sort_unstable_by_key(|b| b.start);
    busy
}

/// Adjacent blocks with the same hole and dirty status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BlockExtent {
    count: u64,
    hole: bool,
    dirty: bool,
}

/// The input for computing the hole and dirty status of a block range.
struct States<'a> {
    blocks: BlockRange,
    /// The holes and data that the disk reported, from the start of `blocks`.
    found: &'a [Stretch],
    /// The ranges of the writes in flight.
    busy: &'a [BlockRange],
    /// The dirty bitmaps of the missing replicas.
    lacking: &'a [&'a PagedBitmap],
    /// The most extents to return.
    max: usize,
}

impl States<'_> {
    /// Splits the range into maximal pieces of one state each. Stops early at `max` pieces or `STEPS_MAX` steps.
    fn extents(&self) -> Vec<BlockExtent> {
        let mut out: Vec<BlockExtent> = Vec::new();
        let mut at = self.blocks.start.0;
        let mut found = self.found.iter();
        let mut stretch_end = at;
        let mut hole = false;
        let mut busy = 0;
        for _ in 0..STEPS_MAX {
            while stretch_end == at {
                let Some(next) = found.next() else { return out };
                stretch_end += next.count;
                hole = next.hole;
            }
            let written = self.busy_at(at, &mut busy);
            let lacking = self.lacking_at(at);
            let end = stretch_end.min(written.until).min(lacking.until).min(self.blocks.end());
            let piece = BlockExtent { count: end - at, hole: hole && !written.yes, dirty: lacking.yes };
            let full = out.len() == self.max;
            match out.last_mut() {
                Some(last) if (last.hole, last.dirty) == (piece.hole, piece.dirty) => {
                    last.count += piece.count;
                }
                _ if full => return out,
                _ => out.push(piece),
            }
            at = end;
            if at == self.blocks.end() {
                return out;
            }
        }
        out
    }

    /// Whether a write in flight covers block `at`. `from` is a cursor into `busy`: earlier ranges end before `at`.
    fn busy_at(&self, at: u64, from: &mut usize) -> Until {
        while self.busy.get(*from).is_some_and(|range| range.end() <= at) {
            *from += 1;
        }
        let rest = self.busy[*from..].iter();
        let over = rest.clone().take_while(|range| range.start.0 <= at).map(BlockRange::end).max();
        match over.filter(|end| *end > at) {
            Some(end) => Until { yes: true, until: end },
            None => {
                Until { yes: false, until: rest.map(|r| r.start.0).find(|s| *s > at).unwrap_or(u64::MAX) }
            }
        }
    }

    /// Whether any missing replica lacks block `at`, and up to which block that stays so.
    fn lacking_at(&self, at: u64) -> Until {
        let yes = self.lacking.iter().any(|bitmap| bitmap.get(at));
        let ends = self.lacking.iter().filter_map(|bitmap| match (yes, bitmap.get(at)) {
            (true, false) => None,
            (true, true) => Some(bitmap.next_clear(at).unwrap_or(u64::MAX)),
            (false, _) => Some(bitmap.next_set(at).unwrap_or(u64::MAX)),
        });
        let until = if yes { ends.max() } else { ends.min() };
        Until { yes, until: until.unwrap_or(u64::MAX) }
    }
}

/// A yes-or-no property of a block, which stays the same for all blocks before `until`.
struct Until {
    yes: bool,
    until: u64,
}

/// Converts pieces, which begin at the block that holds byte `offset`, into extents of the `len` bytes from `offset`.
fn cut(pieces: Vec<BlockExtent>, block_size: u64, offset: u64, len: u64) -> Vec<Extent> {
    let mut skip = offset % block_size;
    let mut left = len;
    let mut out = Vec::with_capacity(pieces.len());
    for BlockExtent { count, hole, dirty } in pieces {
        let len = (count * block_size - skip).min(left);
        skip = 0;
        left -= len;
        out.push(Extent { len, hole, dirty });
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::meta::{Area, Layout};
    use crate::types::{Geometry, ReplicaSlot, VolumeId};

    proptest! {
        /// Checks the extents against the hole and dirty status computed for each block separately.
        #[test]
        fn extents_say_of_each_block_what_is_known_of_it(
            start in 0u64..40,
            found in prop::collection::vec((1u64..20, any::<bool>()), 1..20),
            busy in prop::collection::vec((0u64..200, 1u64..10), 0..12),
            sets in prop::collection::vec(prop::collection::vec((0u64..200, 1u64..30), 0..6), 0..3),
        ) {
            let found: Vec<_> = found.into_iter().map(|(count, hole)| Stretch { count, hole }).collect();
            let count: u64 = found.iter().map(|s| s.count).sum();
            let blocks = BlockRange::between(start, start + count);
            let mut busy: Vec<_> = busy.into_iter().map(|(s, n)| BlockRange::between(s, s + n)).collect();
            busy.sort_unstable_by_key(|b| b.start);
            let bitmaps: Vec<_> = sets.iter().map(|set| bitmap(set)).collect();
            let lacking: Vec<_> = bitmaps.iter().collect();
            let pieces = States { blocks, found: &found, busy: &busy, lacking: &lacking, max: EXTENTS_MAX };
            let pieces = pieces.extents();
            prop_assert_eq!(pieces.iter().map(|p| p.count).sum::<u64>(), count);
            prop_assert!(pieces.windows(2).all(|w| (w[0].hole, w[0].dirty) != (w[1].hole, w[1].dirty)));
            let said = pieces.iter().flat_map(|p| (0..p.count).map(|_| (p.hole, p.dirty)));
            let holes = found.iter().flat_map(|s| (0..s.count).map(|_| s.hole));
            for ((block, hole), said) in blocks.iter().zip(holes).zip(said) {
                let written = busy.iter().any(|range| range.contains(block));
                let dirty = bitmaps.iter().any(|bitmap| bitmap.get(block.0));
                prop_assert_eq!(said, (hole && !written, dirty), "block {}", block.0);
            }
        }

        #[test]
        fn an_answer_covers_just_what_was_asked_for(
            offset in 0u64..5000, len in 1u64..20_000, counts in prop::collection::vec(1u64..4, 1..8),
        ) {
            let first = offset / 4096;
            let blocks = (offset + len).div_ceil(4096) - first;
            let mut left = blocks;
            let mut pieces = Vec::new();
            for (n, count) in counts.into_iter().enumerate() {
                let count = count.min(left);
                left -= count;
                if count > 0 {
                    pieces.push(BlockExtent { count, hole: n % 2 == 0, dirty: false });
                }
            }
            let extents = cut(pieces, 4096, offset, len);
            prop_assert!(extents.iter().all(|e| e.len > 0));
            let covered: u64 = extents.iter().map(|e| e.len).sum();
            let end = if left == 0 { offset + len } else { (first + blocks - left) * 4096 };
            prop_assert_eq!(offset + covered, end);
        }
    }

    fn bitmap(set: &[(u64, u64)]) -> PagedBitmap {
        let geometry = Geometry::new(BITS * 4096, 4096, 1 << 16).expect("a small volume");
        let area = Area::Dirty(ReplicaSlot(0));
        let mut bitmap = PagedBitmap::new_clear(area, BITS, VolumeId(1), &Layout::new(&geometry));
        for (start, count) in set {
            bitmap.set_range(*start, *count);
        }
        bitmap
    }

    const BITS: u64 = 4096;

    #[test]
    fn an_answer_has_a_bounded_number_of_extents_and_covers_something() {
        let found: Vec<_> = (0..1000).map(|n| Stretch { count: 1, hole: n % 2 == 0 }).collect();
        let blocks = BlockRange::between(0, 1000);
        for max in [1, 7, EXTENTS_MAX] {
            let pieces = States { blocks, found: &found, busy: &[], lacking: &[], max };
            let pieces = pieces.extents();
            assert_eq!(pieces.len(), max);
            assert_eq!(pieces.iter().map(|p| p.count).sum::<u64>(), max as u64);
        }
    }
}
