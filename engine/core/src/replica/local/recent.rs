//! Forgets the marks of the recent map once their blocks are stable, with their sums [C17].
//!
//! No request waits for any of these steps. The last step writes the superblock, so that a disk which is set back to a
//! state before that step does not fit the map.

use super::Local;
use super::flusher::FlushTicket;
use crate::mutation::{Mutation, mutated};
use crate::replica::sums::SumsTicket;
use crate::types::{Nanos, SuperblockTrust};

/// How far the old half of the recent map is from being forgotten.
#[derive(Debug, Default)]
pub(super) struct Forgetting {
    step: Step,
    /// Since when the young half has had news.
    since: Option<Nanos>,
    /// The data was flushed once, so no write of an earlier incarnation is left in a cache.
    has_flushed: bool,
}

#[derive(Debug, Default)]
enum Step {
    /// The old half is empty.
    #[default]
    Done,
    /// The unsaved sums are being written.
    Sweep,
    /// The sums and the data are being flushed.
    Flush { sums: Vec<SumsTicket>, data: Option<FlushTicket> },
    /// This version of the superblock is being written, with a sequence number of at least `seq`.
    Superblock { version: u64, seq: u64 },
}

impl Local {
    /// Takes the next step towards an empty recent map.
    pub(crate) fn tick_recent(&mut self) {
        // Rewriting a doubtful superblock would make it look sound [R16].
        if !self.stop.is_no() || self.failure.is_some() || self.metadata.trust != SuperblockTrust::Sound {
            return;
        }
        if self.sums.has_recent_news() {
            self.forgetting.since.get_or_insert(self.now);
        }
        let is_due = |since| self.now.since(since) >= self.sums.save_interval();
        match &self.forgetting.step {
            Step::Done if self.forgetting.since.is_some_and(is_due) && self.sums.may_begin_age() => {
                self.sums.begin_age(self.disk.writes_in_flight());
                if mutated(Mutation::C17) {
                    self.sums.forget_old(0);
                }
                self.forgetting.since = None;
                self.forgetting.step = Step::Sweep;
            }
            Step::Sweep if !self.sums.is_sweeping() => {
                let is_first = !std::mem::replace(&mut self.forgetting.has_flushed, true);
                let data = (is_first || self.disk.has_unflushed_blocks()).then(|| self.flusher.request());
                self.forgetting.step = Step::Flush { sums: self.sums.flush(), data };
            }
            Step::Flush { sums, data }
                if sums.iter().all(|ticket| self.sums.redeemed(*ticket))
                    && data.is_none_or(|ticket| self.flusher.redeemed(ticket)) =>
            {
                let seq = self.metadata.superblock().seq + 1;
                self.forgetting.step = Step::Superblock { version: self.metadata.rewrite_superblock(), seq };
                self.recorded = self.now;
            }
            Step::Superblock { version, seq } if self.metadata.superblock_durable(*version) => {
                self.sums.forget_old(*seq);
                self.forgetting.step = Step::Done;
            }
            Step::Done | Step::Sweep | Step::Flush { .. } | Step::Superblock { .. } => {}
        }
    }

    /// True while the recent map has marks that ticks will clear.
    pub(crate) fn has_recent(&self) -> bool {
        self.sums.has_recent_news() || !matches!(self.forgetting.step, Step::Done)
    }
}
