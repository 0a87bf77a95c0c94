//! The live writes that a resync target has yet to answer, and how many more it may be sent.
//!
//! A resync's own requests follow the live writes on one session. If the target is slower than the clients, each
//! request therefore waits for the whole backlog. A backlog of seconds would bring the copying to a halt, and the
//! target would be taken for one that hangs. So the backlog is limited to what the target gets done within about
//! [`LAG_MAX`]. A write for which there is no room is not sent, and its blocks stay dirty.
//!
//! The limits do not apply to a target in the ack set, because clients wait for that target.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::replica::walker::CHUNK_BLOCKS;
use crate::types::{BlockRange, Nanos};
use crate::wire::WriteSeq;

/// The largest backlog, in resync windows: 32 MiB by default.
const WINDOWS_MAX: u64 = 8;

/// An answer that takes longer than this, and longer than the latency budget, shows that the backlog is too large.
const LAG_MAX: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Backlog {
    /// The blocks of each write, and when it was sent.
    writes: BTreeMap<WriteSeq, (BlockRange, Nanos)>,
    /// The blocks of all these writes.
    blocks: u64,
    /// The most blocks, judged by the answers so far. A late answer makes no room for another write. An answer in time
    /// makes room for two, so that the limit doubles with each round trip.
    limit: u64,
    /// The largest backlog since the last late answer. The limit grows to at most twice that, because quick answers to
    /// a few writes say nothing about a burst.
    peak: u64,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self { writes: BTreeMap::new(), blocks: 0, limit: CHUNK_BLOCKS, peak: 0 }
    }

    /// The oldest write, and when it was sent.
    pub(super) fn oldest(&self) -> Option<(WriteSeq, Nanos)> {
        self.writes.first_key_value().map(|(seq, (_, sent))| (*seq, *sent))
    }

    /// True if a write to `blocks` may be sent. `window` is the resync window in blocks.
    pub(super) fn has_room(&self, blocks: BlockRange, window: u64) -> bool {
        self.blocks < self.limit && self.blocks + blocks.count <= window * WINDOWS_MAX
    }

    pub(super) fn sent(&mut self, seq: WriteSeq, blocks: BlockRange, now: Nanos) {
        let replaced = self.writes.insert(seq, (blocks, now));
        debug_assert!(replaced.is_none(), "a live write is counted twice");
        self.blocks += blocks.count;
        self.peak = self.peak.max(self.blocks);
    }

    /// Takes the answer to write `seq`. Returns its blocks, or `None` if it is no live write.
    pub(super) fn answered(&mut self, seq: WriteSeq, now: Nanos, budget: Duration) -> Option<BlockRange> {
        let (blocks, sent) = self.writes.remove(&seq)?;
        self.blocks -= blocks.count;
        debug_assert_eq!(self.writes.is_empty(), self.blocks == 0, "live writes are miscounted");
        if now.since(sent) > LAG_MAX.max(budget) {
            self.limit = self.limit.min(self.blocks).max(CHUNK_BLOCKS);
            self.peak = self.blocks;
        } else {
            self.limit = (self.limit + blocks.count).min(2 * self.peak).max(self.limit);
        }
        Some(blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = Duration::from_millis(10);
    const WINDOW: u64 = 1024;
    const BLOCK: BlockRange = BlockRange { start: crate::types::BlockIndex(0), count: 1 };

    /// Fills the backlog, and answers it after `lag`. Returns how many writes there was room for.
    fn round_trip(backlog: &mut Backlog, lag: Duration, budget: Duration) -> u64 {
        let mut count = 0;
        while backlog.has_room(BLOCK, WINDOW) {
            backlog.sent(WriteSeq(count), BLOCK, Nanos(0));
            count += 1;
        }
        for seq in 0..count {
            backlog.answered(WriteSeq(seq), Nanos(0).after(lag), budget);
        }
        count
    }

    #[test]
    fn the_limit_doubles_up_to_eight_windows_and_falls_to_a_chunk_when_answers_are_late() {
        let mut backlog = Backlog::new();
        let counts = [0; 9].map(|_| round_trip(&mut backlog, LAG_MAX, BUDGET));
        assert_eq!(counts, [64, 128, 256, 512, 1024, 2048, 4096, 8192, 8192]);
        assert_eq!([0; 2].map(|_| round_trip(&mut backlog, 2 * LAG_MAX, BUDGET)), [8192, 64]);
    }

    #[test]
    fn single_writes_make_no_room_for_a_burst() {
        let mut backlog = Backlog::new();
        for seq in 0..10_000 {
            backlog.sent(WriteSeq(seq), BLOCK, Nanos(0));
            backlog.answered(WriteSeq(seq), Nanos(0), BUDGET);
        }
        assert_eq!(round_trip(&mut backlog, LAG_MAX, BUDGET), 64);
    }

    #[test]
    fn no_answer_within_the_latency_budget_is_late() {
        let mut backlog = Backlog::new();
        assert_eq!([0; 2].map(|_| round_trip(&mut backlog, 2 * LAG_MAX, 2 * LAG_MAX)), [64, 128]);
    }
}
