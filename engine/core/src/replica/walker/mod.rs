//! Background work on the blocks of a volume that is in use: a walk over them in *chunks*.
//!
//! Resync and verification are such walks. This module has the rules that they share:
//! - a chunk has at most [`CHUNK_BLOCKS`] blocks, so that it holds its range lock only briefly;
//! - a chunk is read under the range lock, so it sees every write whole or not at all ([`lock_chunk`]);
//! - the clients' latency budget decides how many chunks are in flight ([`Walker::room`]).
//!
//! The user of a [`Walker`] picks the blocks, from a dirty bitmap or from [`Ranges`], and decides what is done with
//! their content. It releases the range lock once the chunk's content can no longer overwrite a later client write.

pub(super) mod budget;

use std::collections::{BTreeMap, VecDeque};

use self::budget::Budget;
use super::io::TICK;
use super::local::Local;
use super::local::ids::ChunkId;
use super::local::range_lock::{LockId, RangeLocks};
use crate::types::{BlockRange, Nanos};

/// The most blocks in one chunk: 256 KiB. A client write to these blocks may have to wait for the whole chunk.
pub const CHUNK_BLOCKS: u64 = 64;

/// When a walk last began a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) begun: Nanos,
    /// How many client requests had been answered by then.
    served: u64,
}

impl Pace {
    pub(super) fn at(now: Nanos, budget: &Budget) -> Self {
        Self { begun: now, served: budget.served() }
    }
}

/// How many more chunks and blocks may begin now. Chunks begin until either count is used up.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Room {
    pub(super) chunks: usize,
    pub(super) blocks: u64,
}

/// The chunks that one walk over the volume (a resync or a verification) has in flight. `C` is the state of one chunk.
#[derive(Debug)]
pub(super) struct Walker<C> {
    pub(super) chunks: BTreeMap<ChunkId, C>,
    pace: Option<Pace>,
}

impl<C> Walker<C> {
    /// Creates a walk without chunks. With `pace`, its first chunk is paced as if a chunk had begun at that point.
    pub(super) fn new(pace: Option<Pace>) -> Self {
        Self { chunks: BTreeMap::new(), pace }
    }

    pub(super) fn pace(&self) -> Option<Pace> {
        self.pace
    }

    /// How many chunks and blocks may begin now, if any, with at most `limit` chunks in flight. A limit of 0 is the
    /// floor of the budget: one batch per tick, once the last batch has ended.
    ///
    /// A chunk is one run, and random writes leave runs of only a block or two. One such chunk per tick would copy 80
    /// KiB per second, which is why the floor is a batch of chunks.
    pub(super) fn room(&self, now: Nanos, budget: &Budget, limit: usize, window: usize) -> Option<Room> {
        debug_assert!(window > 0 && limit <= window, "a limit of {limit} chunks in a window of {window}");
        if limit > 0 {
            let chunks = limit.saturating_sub(self.chunks.len());
            return (chunks > 0).then_some(Room { chunks, blocks: u64::MAX });
        }
        let is_due = self.chunks.is_empty() && self.pace.is_none_or(|pace| pace.begun.after(TICK) <= now);
        let served = self.pace.map_or(budget.served(), |pace| pace.served);
        is_due.then(|| Room { chunks: budget.batch(served, window), blocks: CHUNK_BLOCKS })
    }

    pub(super) fn begin(&mut self, id: ChunkId, chunk: C, pace: Pace) {
        let replaced = self.chunks.insert(id, chunk);
        debug_assert!(replaced.is_none(), "{id:?} began twice");
        self.pace = Some(pace);
    }
}

/// Enters the queue for the range lock of a chunk; true if it is granted at once. The lock is shared, so client reads
/// go on, and only writes to these blocks wait.
pub(super) fn lock_chunk<O: Copy>(locks: &mut RangeLocks<O>, blocks: BlockRange, owner: O) -> (LockId, bool) {
    debug_assert!(blocks.count <= CHUNK_BLOCKS, "a chunk of {} blocks", blocks.count);
    locks.acquire(blocks, false, owner)
}

/// The blocks that a walk over given ranges has not begun yet.
#[derive(Debug)]
pub(super) struct Ranges(VecDeque<BlockRange>);

impl Ranges {
    /// Queues `ranges`, which must be ascending and not empty.
    pub(super) fn new(ranges: Vec<BlockRange>) -> Self {
        debug_assert!(ranges.iter().all(|range| range.count > 0), "an empty range would be an empty chunk");
        debug_assert!(ranges.windows(2).all(|pair| pair[0].end() <= pair[1].start.0), "ranges out of order");
        Self(ranges.into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn first(&self) -> Option<&BlockRange> {
        self.0.front()
    }

    /// Queues blocks that lie before all others.
    pub(super) fn prepend(&mut self, blocks: BlockRange) {
        self.0.push_front(blocks);
    }

    /// Takes the blocks of the next chunk.
    pub(super) fn next_chunk(&mut self) -> Option<BlockRange> {
        let range = self.0.pop_front()?;
        let cut = range.end().min(range.start.0 + CHUNK_BLOCKS);
        if cut < range.end() {
            self.0.push_front(BlockRange::between(cut, range.end()));
        }
        Some(BlockRange::between(range.start.0, cut))
    }
}

impl Local {
    /// The upper limit on chunks in flight, independent of client load.
    pub(super) fn chunk_window(&self) -> usize {
        let window = u64::from(self.settings().resync_window_bytes);
        let window = window / (CHUNK_BLOCKS * u64::from(self.geometry.block_size()));
        usize::try_from(window).unwrap_or(usize::MAX).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_cut_into_chunks_in_order() {
        let mut ranges = Ranges::new(vec![BlockRange::between(10, 140), BlockRange::between(200, 201)]);
        let chunks: Vec<_> =
            std::iter::from_fn(|| ranges.next_chunk()).map(|c| (c.start.0, c.end())).collect();
        assert_eq!(chunks, [(10, 74), (74, 138), (138, 140), (200, 201)]);
    }

    #[test]
    fn at_the_floor_a_walk_waits_for_its_chunks_and_for_the_next_tick() {
        let now = Nanos(1);
        let budget = Budget::new(Nanos(0));
        let mut walker = Walker::new(None);
        let floor = Some(Room { chunks: 1, blocks: CHUNK_BLOCKS });
        assert_eq!(walker.room(now, &budget, 0, 4), floor);
        walker.begin(ChunkId(1), (), Pace::at(now, &budget));
        assert_eq!(walker.room(now, &budget, 3, 4), Some(Room { chunks: 2, blocks: u64::MAX }));
        assert_eq!(walker.room(now, &budget, 1, 4), None);
        assert_eq!(walker.room(now.after(TICK), &budget, 0, 4), None);
        walker.chunks.clear();
        assert_eq!(walker.room(now, &budget, 0, 4), None);
        assert_eq!(walker.room(now.after(TICK), &budget, 0, 4), floor);
    }
}
