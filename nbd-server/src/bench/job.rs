//! Describes a workload, and generates the offset of each of its operations.
//!
//! Pure: the offsets follow from the seed alone. It uses no server and no clock.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// The order of offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// Random offsets in the tested area, at multiples of the block size from its start.
    Random,
    /// Consecutive blocks, wrapping around at the end of the tested area. All connections share one cursor.
    Sequential,
}

/// The I/O pattern of a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The order of offsets.
    pub pattern: Pattern,
    /// The percentage of operations that are reads. The others are writes.
    pub read_percent: u8,
    /// Bytes of each operation.
    pub block_size: u32,
    /// Every write carries FUA.
    pub fua: bool,
    /// Every write is followed by a flush; both together are one operation.
    pub flush_after_write: bool,
}

impl Default for Workload {
    /// Random reads of 4 KiB.
    fn default() -> Self {
        Self {
            pattern: Pattern::Random,
            read_percent: 100,
            block_size: 4096,
            fua: false,
            flush_after_write: false,
        }
    }
}

impl Workload {
    /// True if the workload includes writes.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.read_percent < 100
    }

    /// True if the workload includes reads.
    #[must_use]
    pub fn reads(&self) -> bool {
        self.read_percent > 0
    }
}

/// Splits the tested area into pieces with gaps between them, so that a small area spans a large part of the export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread {
    /// Bytes of a piece: a multiple of the job's block size.
    pub piece: u64,
    /// Bytes from the start of a piece to the start of the next.
    pub distance: u64,
}

impl Spread {
    /// The distance from the first byte to the end of the last piece, for an area of `area` bytes. The last piece
    /// counts as whole.
    #[must_use]
    pub fn reach(self, area: u64) -> u64 {
        let pieces = area.div_ceil(self.piece).max(1);
        (pieces - 1).saturating_mul(self.distance).saturating_add(self.piece)
    }

    /// Maps an offset in the area to an offset from the start of the first piece.
    fn place(self, at: u64) -> u64 {
        at / self.piece * self.distance + at % self.piece
    }
}

/// A pseudorandom number generator.
#[derive(Clone, Debug)]
pub(super) struct Random(SplitMix64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number in `0..below`. `below` must not be 0.
    fn below(&mut self, below: u64) -> u64 {
        // Take the high half of the product, which needs no division. The bias, at most `below` / 2^64, is negligible.
        ((u128::from(self.next()) * u128::from(below)) >> 64) as u64
    }
}

/// One operation to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) offset: u64,
    pub(super) reads: bool,
}

/// Generates the operations of a workload.
#[derive(Clone, Debug)]
pub(super) struct Operations {
    job: Workload,
    start: u64,
    blocks: u64,
    spread: Option<Spread>,
    cursor: u64,
    random: Random,
}

impl Operations {
    /// Creates a generator for `area` bytes from offset `start`. Panics if the area is smaller than one block.
    pub(super) fn new(job: Workload, start: u64, area: u64, seed: u64) -> Self {
        let blocks = area / u64::from(job.block_size);
        assert!(blocks > 0, "an area of {area} bytes was let through for blocks of {}", job.block_size);
        Self { job, start, blocks, spread: None, cursor: 0, random: Random::new(seed) }
    }

    /// Spreads the blocks out in pieces with gaps between them.
    pub(super) fn spread(self, spread: Option<Spread>) -> Self {
        Self { spread, ..self }
    }

    pub(super) fn next(&mut self) -> Operation {
        let block = match self.job.pattern {
            Pattern::Random => self.random.below(self.blocks),
            Pattern::Sequential => {
                let block = self.cursor;
                self.cursor = if block + 1 == self.blocks { 0 } else { block + 1 };
                block
            }
        };
        let reads = match self.job.read_percent {
            0 => false,
            100 => true,
            percent => self.random.below(100) < u64::from(percent),
        };
        let at = block * u64::from(self.job.block_size);
        Operation { offset: self.start + self.spread.map_or(at, |spread| spread.place(at)), reads }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_places_are_whole_blocks_of_the_area_and_reach_all_of_it() {
        let mut places = Operations::new(Workload::default(), 8192, 10 * 4096 + 5, 7);
        let mut seen = [false; 10];
        for _ in 0..1000 {
            let place = places.next();
            let block = (place.offset - 8192) / 4096;
            assert_eq!(place.offset % 4096, 0);
            seen[usize::try_from(block).unwrap()] = true;
        }
        assert_eq!(seen, [true; 10]);
    }

    #[test]
    fn sequential_places_go_round() {
        let job = Workload { pattern: Pattern::Sequential, block_size: 512, ..Workload::default() };
        let mut places = Operations::new(job, 100, 3 * 512, 1);
        let offsets: Vec<u64> = (0..5).map(|_| places.next().offset).collect();
        assert_eq!(offsets, [100, 612, 1124, 100, 612]);
    }

    #[test]
    fn a_spread_area_is_touched_in_its_pieces_alone() {
        let job = Workload { pattern: Pattern::Sequential, ..Workload::default() };
        let spread = Spread { piece: 8192, distance: 1 << 20 };
        let mut places = Operations::new(job, 4096, 4 * 4096, 1).spread(Some(spread));
        let offsets: Vec<u64> = (0..5).map(|_| places.next().offset).collect();
        assert_eq!(offsets, [4096, 8192, 4096 + (1 << 20), 8192 + (1 << 20), 4096]);
        assert_eq!(spread.reach(4 * 4096), (1 << 20) + 8192);
        assert_eq!(spread.reach(8192), 8192);
    }

    #[test]
    fn a_mix_reads_as_often_as_it_says() {
        let mut places = Operations::new(Workload { read_percent: 70, ..Workload::default() }, 0, 1 << 20, 3);
        let reads = (0..10_000).filter(|_| places.next().reads).count();
        assert!((6_800..7_200).contains(&reads), "{reads} of 10000");
    }

    #[test]
    fn the_seed_decides_the_places() {
        let take = |seed| {
            let mut places = Operations::new(Workload::default(), 0, 1 << 30, seed);
            (0..10).map(|_| places.next().offset).collect::<Vec<_>>()
        };
        assert_eq!(take(1), take(1));
        assert_ne!(take(1), take(2));
    }
}
