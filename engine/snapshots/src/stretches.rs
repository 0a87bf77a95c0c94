//! Finds the *stretches* of the table. A stretch is one entry for adjacent chunks that held only zeroes.
//!
//! A stretch says that its chunks were zeroes at some time after the snapshot `last` was cut. So it serves that
//! snapshot and all older ones, except in the chunks for which these have an entry of their own.

use std::collections::BTreeMap;
use std::ops::Range;

/// No stretch crosses a multiple of this many chunks, so that its length fits into its entry.
pub(crate) const ZONE_CHUNKS: u64 = 1 << 16;

/// The end and the slot of stretches, by their start. None of them contains another, so their ends ascend, too.
type ByStart = BTreeMap<u64, (u64, u32)>;

/// The live stretches, by the last number of their span.
#[derive(Debug, Default)]
pub(crate) struct Stretches(BTreeMap<u32, ByStart>);

/// The slot of a stretch that has all of `chunks`.
fn slot_over(all: &ByStart, chunks: &Range<u64>) -> Option<u32> {
    let (_, (end, slot)) = all.range(..=chunks.start).next_back()?;
    (*end >= chunks.end).then_some(*slot)
}

impl Stretches {
    /// The slot of a stretch that serves snapshot `number` in `chunk`.
    pub(crate) fn find(&self, chunk: u64, number: u32) -> Option<u32> {
        self.0.range(number..).find_map(|(_, all)| slot_over(all, &(chunk..chunk + 1)))
    }

    /// The highest number that one stretch serves in all of `chunks`.
    pub(crate) fn last_over(&self, chunks: &Range<u64>) -> Option<u32> {
        self.0.iter().rev().find(|(_, all)| slot_over(all, chunks).is_some()).map(|(last, _)| *last)
    }

    /// True if a stretch may serve snapshot `number`.
    pub(crate) fn may_serve(&self, number: u32) -> bool {
        self.0.range(number..).next().is_some()
    }

    /// `chunks`, together with the stretches of `last` that touch them in their zone.
    pub(crate) fn joined(&self, mut chunks: Range<u64>, last: u32) -> Range<u64> {
        let zone = chunks.start / ZONE_CHUNKS * ZONE_CHUNKS;
        let starts = zone..(chunks.end + 1).min(zone + ZONE_CHUNKS);
        for (start, (end, _)) in self.0.get(&last).into_iter().flat_map(|all| all.range(starts.clone()).rev())
        {
            if *end < chunks.start {
                break;
            }
            chunks = chunks.start.min(*start)..chunks.end.max(*end);
        }
        chunks
    }

    /// Adds a stretch. Returns the slots of the stretches that another one now contains, which are left out.
    pub(crate) fn insert(&mut self, chunks: Range<u64>, last: u32, slot: u32) -> Vec<u32> {
        let all = self.0.entry(last).or_default();
        if slot_over(all, &chunks).is_some() {
            return vec![slot];
        }
        let within = all.extract_if(chunks.clone(), |_, (end, _)| *end <= chunks.end);
        let within = within.map(|(_, (_, slot))| slot).collect();
        all.insert(chunks.start, (chunks.end, slot));
        within
    }

    pub(crate) fn retain(&mut self, is_live: impl Fn(u32) -> bool) {
        self.0.values_mut().for_each(|all| all.retain(|_, (_, slot)| is_live(*slot)));
        self.0.retain(|_, all| !all.is_empty());
    }
}
