//! Keeps the recent map in step with the sums [C16, C17]. `local/recent.rs` decides when its marks are forgotten.

use std::time::Duration;

use super::{Sums, SumsTicket};
use crate::meta::{Part, SplitBitmap, Superblock};
use crate::mutation::{Mutation, mutated};
use crate::replica::recent_map::{BLOCK_BITS, RecentMap};
use crate::types::{BlockRange, Incarnation};

impl Sums {
    /// Opens the recent map, if the node has memory for it. Takes those blocks out of `doubt` that it proves stable.
    pub(crate) fn open_recent(
        &mut self,
        superblock: &Superblock,
        me: Incarnation,
        os_boot: u128,
        doubt: Option<&mut SplitBitmap>,
    ) {
        if let Some(memory) = self.context.recent.take()
            && !mutated(Mutation::C16)
        {
            self.recent = Some(RecentMap::open(memory, superblock, me, os_boot, doubt));
        }
    }

    pub(super) fn mark_recent(&mut self, blocks: BlockRange) {
        if let Some(recent) = &mut self.recent {
            recent.mark(blocks);
        }
    }

    pub(crate) fn has_recent_news(&self) -> bool {
        self.recent.as_ref().is_some_and(|recent| recent.has_news)
    }

    /// How long sums wait before they are written.
    pub(crate) fn save_interval(&self) -> Duration {
        self.tables().map(|(_, table)| table.save_interval()).max().unwrap_or_default()
    }

    /// False while so many blocks are in doubt that they alone would fill the map again.
    pub(crate) fn may_begin_age(&self) -> bool {
        self.doubt.as_ref().is_none_or(|doubt| doubt.count() <= BLOCK_BITS)
    }

    /// Makes all marks old, except those of the blocks in doubt and of the writes `in_flight`, whose sums are still to
    /// come. Begins a sweep of each table.
    pub(crate) fn begin_age(&mut self, in_flight: impl Iterator<Item = BlockRange>) {
        let Some(recent) = &mut self.recent else { return };
        recent.begin_age();
        self.doubt.iter().for_each(|doubt| recent.mark_all(doubt));
        // These marks become news when their doubt ends.
        recent.has_news = false;
        in_flight.for_each(|blocks| recent.mark(blocks));
        self.files.iter_mut().flat_map(|file| &mut file.table).for_each(|table| table.begin_sweep());
    }

    /// True until the sweeps of [`Self::begin_age`] have reached the ends of their tables.
    pub(crate) fn is_sweeping(&self) -> bool {
        self.tables().any(|(_, table)| table.saving.is_sweep_awaited)
    }

    /// Has those sums made stable that a sweep has reached.
    pub(crate) fn flush(&mut self) -> Vec<SumsTicket> {
        let ticket = |part: Part| {
            let table = self.files[part as usize].table.as_mut()?;
            Some(SumsTicket { part, generation: table.id.generation, round: table.flush() })
        };
        Part::ALL.into_iter().filter_map(ticket).collect()
    }

    /// See [`RecentMap::forget_old`].
    pub(crate) fn forget_old(&self, seq: u64) {
        self.recent.iter().for_each(|recent| recent.forget_old(seq));
    }

    /// See [`RecentMap::end`].
    pub(crate) fn end_recent(&mut self) {
        self.recent.take().into_iter().for_each(RecentMap::end);
    }
}
