//! The *recent map*: the blocks of a replica whose content or sum may not be stable yet [C16, C17].
//!
//! The map lies in memory that outlasts the process, but not the machine's boot. So marking a block needs no I/O, and
//! the next process still finds every mark that was set before a crash.
//!
//! The map has two halves. New marks go to the *young* half, while the *old* half waits until its blocks are stable.
//! Each half has a bit for each block and a bit for each span of 256 blocks, both modulo a fixed number. A block is
//! marked if both of its bits are set. So the map may name too many blocks, but never too few.
//!
//! Every store has release order, so a process that is killed leaves the stores up to some point, and no later one.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use crate::meta::{SplitBitmap, Superblock};
use crate::types::{BlockRange, Incarnation, STORE_START};

/// The number of bits for blocks in each half. Blocks that are 512 MiB apart share a bit.
pub(super) const BLOCK_BITS: u64 = 1 << 17;
const BLOCKS: Level = Level { shift: 0, bits: BLOCK_BITS, start: 0 };
const SPANS: Level = Level { shift: 8, bits: 1 << 15, start: BLOCK_BITS / 64 };
const HALF_WORDS: u64 = (BLOCKS.bits + SPANS.bits) / 64;

/// The word that holds 0 in new memory, and otherwise one of the next three values.
const STATE: u64 = 0;
const VALID: u64 = u64::from_le_bytes(*b"BRrecnt1");
/// The other words may hold anything.
const INVALID: u64 = 1;
/// The replica has stopped with nothing in doubt.
const ENDED: u64 = 2;
/// Two words: the boot of the machine.
const OS_BOOT: u64 = 1;
/// The map does not describe a superblock with a lower sequence number.
const SEQ_MIN: u64 = 3;
/// Two words each: the incarnation that the superblock named when the replica was opened, and the one that opened it.
const INCARNATIONS: [u64; 2] = [4, 6];
const HEAD_WORDS: u64 = 8;

/// One of the two bitmaps of a half.
#[derive(Clone, Copy)]
struct Level {
    shift: u32,
    bits: u64,
    /// Its first word within the half.
    start: u64,
}

impl Level {
    /// The bit of a block, before the modulo. The start of the store gets other bits than the start of the volume.
    fn bit(self, block: u64) -> u64 {
        (block + block / STORE_START * (BLOCK_BITS / 2)) >> self.shift
    }

    fn word(self, half: u64, bit: u64) -> u64 {
        HEAD_WORDS + half * HALF_WORDS + self.start + bit % self.bits / 64
    }
}

/// The memory of one replica's recent map. Clones share it.
#[derive(Clone)]
pub struct RecentMemory(Arc<dyn AsRef<[AtomicU64]> + Send + Sync>);

impl RecentMemory {
    /// The number of words that the memory must have.
    #[allow(clippy::cast_possible_truncation, reason = "the constant is small")]
    pub const WORDS: usize = (HEAD_WORDS + 2 * HALF_WORDS) as usize;

    /// Takes [`Self::WORDS`] words that hold zeroes, or what an earlier process has left there.
    pub fn new(words: impl AsRef<[AtomicU64]> + Send + Sync + 'static) -> Self {
        assert_eq!(words.as_ref().len(), Self::WORDS, "the length of a recent map");
        Self(Arc::new(words))
    }

    /// True if no later start needs these words, because their replica has stopped cleanly.
    #[must_use]
    pub fn has_ended(words: &[AtomicU64]) -> bool {
        get(words, STATE) == ENDED
    }

    fn words(&self) -> &[AtomicU64] {
        (*self.0).as_ref()
    }
}

/// New memory on the heap, for a simulated machine.
impl Default for RecentMemory {
    fn default() -> Self {
        Self::new(Vec::from_iter((0..Self::WORDS).map(|_| AtomicU64::new(0))))
    }
}

impl fmt::Debug for RecentMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecentMemory")
    }
}

fn word(words: &[AtomicU64], at: u64) -> &AtomicU64 {
    &words[usize::try_from(at).expect("the map is small")]
}

fn get(words: &[AtomicU64], at: u64) -> u64 {
    word(words, at).load(Acquire)
}

fn put(words: &[AtomicU64], at: u64, value: u64) {
    word(words, at).store(value, Release);
}

fn has_pair(words: &[AtomicU64], at: u64, pair: [u64; 2]) -> bool {
    [get(words, at), get(words, at + 1)] == pair
}

fn put_pair(words: &[AtomicU64], at: u64, [first, second]: [u64; 2]) {
    put(words, at, first);
    put(words, at + 1, second);
}

fn of_boot(os_boot: u128) -> [u64; 2] {
    [os_boot >> 64, os_boot & u128::from(u64::MAX)].map(|half| u64::try_from(half).expect("64 bits"))
}

fn of_incarnation(incarnation: Incarnation) -> [u64; 2] {
    [incarnation.boot, incarnation.nonce]
}

/// The recent map of a running replica.
#[derive(Debug)]
pub(super) struct RecentMap {
    memory: RecentMemory,
    /// The number of the young half.
    young: u64,
    /// The young half may name blocks that can be forgotten once they are stable.
    pub(super) has_news: bool,
}

impl RecentMap {
    /// Takes the memory over for the incarnation `me`, which has found this superblock, and these blocks in doubt.
    /// If the memory describes that replica, only the marked blocks stay in `doubt`.
    pub(super) fn open(
        memory: RecentMemory,
        superblock: &Superblock,
        me: Incarnation,
        os_boot: u128,
        doubt: Option<&mut SplitBitmap>,
    ) -> Self {
        let mut map = Self { memory: memory.clone(), young: 0, has_news: false };
        let words = memory.words();
        let is_valid = map.describes(superblock, os_boot);
        if is_valid {
            map.merge_halves();
            doubt.into_iter().for_each(|doubt| map.narrow(doubt));
        } else {
            // New memory stays untouched, so that it does not count as the process's own.
            if word(words, STATE).swap(INVALID, Release) != 0 {
                [0, 1].into_iter().for_each(|half| map.clear(half));
            }
            doubt.into_iter().for_each(|doubt| map.mark_all(doubt));
            put_pair(words, OS_BOOT, of_boot(os_boot));
            put(words, SEQ_MIN, superblock.seq + 1);
        }
        for (at, incarnation) in INCARNATIONS.into_iter().zip([superblock.current, me]) {
            put_pair(words, at, of_incarnation(incarnation));
        }
        put(words, STATE, VALID);
        map
    }

    /// False after a reboot, after a process without this map has opened the replica, and if the disk was set back.
    fn describes(&self, superblock: &Superblock, os_boot: u128) -> bool {
        let words = self.memory.words();
        get(words, STATE) == VALID
            && has_pair(words, OS_BOOT, of_boot(os_boot))
            && get(words, SEQ_MIN) <= superblock.seq
            && INCARNATIONS.into_iter().any(|at| has_pair(words, at, of_incarnation(superblock.current)))
    }

    /// Moves all marks to half 0.
    fn merge_halves(&mut self) {
        let words = self.memory.words();
        for at in HEAD_WORDS..HEAD_WORDS + HALF_WORDS {
            let both = get(words, at) | get(words, at + HALF_WORDS);
            put(words, at, both);
            self.has_news |= both != 0;
        }
        self.clear(1);
    }

    /// Clears the blocks that half 0 does not name.
    fn narrow(&self, doubt: &mut SplitBitmap) {
        let words = self.memory.words();
        let mut from = 0;
        while let Some(block) = doubt.next_set(from) {
            let first = block - block % 64;
            let span = SPANS.bit(first);
            let has_span = get(words, SPANS.word(0, span)) >> (span % 64) & 1 == 1;
            let mut absent = if has_span { !get(words, BLOCKS.word(0, BLOCKS.bit(first))) } else { u64::MAX };
            while absent != 0 {
                let skipped = absent.trailing_zeros();
                let count = (absent >> skipped).trailing_ones();
                doubt.clear_range(first + u64::from(skipped), count.into());
                absent &= u64::MAX.checked_shl(skipped + count).unwrap_or(0);
            }
            from = first + 64;
        }
    }

    fn clear(&self, half: u64) {
        let words = self.memory.words();
        (0..HALF_WORDS).for_each(|n| put(words, HEAD_WORDS + half * HALF_WORDS + n, 0));
    }

    /// Marks blocks, before their content or their sums change.
    pub(super) fn mark(&mut self, blocks: BlockRange) {
        self.has_news = true;
        let words = self.memory.words();
        for level in [BLOCKS, SPANS] {
            let mut bit = level.bit(blocks.start.0);
            let end = (level.bit(blocks.end() - 1) + 1).min(bit + level.bits);
            while bit < end {
                let count = (64 - bit % 64).min(end - bit);
                let at = level.word(self.young, bit);
                put(words, at, get(words, at) | (u64::MAX >> (64 - count)) << (bit % 64));
                bit += count;
            }
        }
    }

    pub(super) fn mark_all(&mut self, blocks: &SplitBitmap) {
        blocks.runs().for_each(|run| self.mark(BlockRange::between(run.start, run.start + run.count)));
    }

    /// Makes the young half the old one. The old half must have been forgotten.
    pub(super) fn begin_age(&mut self) {
        self.young ^= 1;
    }

    /// Clears the old half. Its blocks were stable before the superblock with the sequence number `seq` was written.
    pub(super) fn forget_old(&self, seq: u64) {
        put(self.memory.words(), SEQ_MIN, seq);
        self.clear(self.young ^ 1);
    }

    /// Gives the memory up, because the superblock records that nothing is in doubt.
    pub(super) fn end(self) {
        put(self.memory.words(), STATE, ENDED);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::meta::{Area, Layout, PagedBitmap};
    use crate::types::{Geometry, VolumeId};

    const END: u64 = 3 * BLOCK_BITS;

    /// The blocks of a volume that stay in doubt after these were marked.
    fn in_doubt(marked: &[BlockRange]) -> SplitBitmap {
        let mut map = RecentMap { memory: RecentMemory::default(), young: 0, has_news: false };
        marked.iter().for_each(|blocks| map.mark(*blocks));
        let layout = Layout::new(&Geometry::new(END * 4096, 4096, 1 << 20).unwrap());
        let area = Area::Dirty(crate::types::ReplicaSlot(0));
        let mut doubt = SplitBitmap::new(PagedBitmap::new_full(area, END, VolumeId(1), &layout));
        map.narrow(&mut doubt);
        doubt
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_marked_block_stays_in_doubt(
            runs in prop::collection::vec((0..END, prop_oneof![1..200u64, 1..END]), 1..4)
        ) {
            let marked = Vec::from_iter(runs.iter().map(|(at, count)| BlockRange::between(*at, END.min(at + count))));
            let doubt = in_doubt(&marked);
            for blocks in marked {
                prop_assert!(doubt.next_clear(blocks.start.0).is_none_or(|clear| clear >= blocks.end()));
            }
        }
    }

    #[test]
    fn blocks_that_share_only_one_bit_are_not_in_doubt() {
        let marked = [BlockRange::between(60, 200), BlockRange::between(END - 1, END)];
        assert_eq!(in_doubt(&marked).count(), 141);
        assert_eq!(
            in_doubt(&[BlockRange::between(STORE_START, STORE_START + 9)]).next_set(0),
            Some(BLOCK_BITS / 2)
        );
    }
}
