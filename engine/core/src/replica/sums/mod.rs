//! Checksums at rest: a layer between a replica and its disk (docs/internals/checksums.md).
//!
//! The layer records the sum of each block that is written, and checks each block that is read. It decides nothing
//! about a block that fails: it hands the result to the role that asked for the read.
//!
//! | file | concern |
//! |---|---|
//! | `watch` | follows the disk operations on blocks, and holds a completion back until its sums are there |
//! | `files` | creates, extends and removes the two files, as the superblock says |
//! | `recent` | marks the blocks whose sums may be unsaved, for the next process |
//! | `table`, `groups`, `saving` | the sums of one file: their meaning, their memory, and their reads and writes |

mod files;
mod groups;
mod recent;
mod saving;
mod table;
mod watch;

use self::files::File;
pub(crate) use self::files::{FileNews, SumsPurpose};
use self::groups::NewSums;
use self::table::Table;
use self::watch::Held;
pub(crate) use self::watch::Watch;
use crate::meta::{Part, SplitBitmap};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::SumsContext;
use crate::replica::recent_map::RecentMap;
use crate::types::{BlockRange, BlockSet, ChecksumStatus, DamageCounts, Geometry, Nanos, STORE_START, Sum};

/// The most runs of bad blocks in a status.
const STATUS_RUNS_MAX: usize = 16;

/// A handle for waiting until sums are stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SumsTicket {
    part: Part,
    generation: u64,
    round: u64,
}

/// The sums of one replica. Without checksums it has no table, and does nothing.
#[derive(Debug)]
pub(crate) struct Sums {
    /// The volume's file, and the store's.
    files: [File; 2],
    /// The blocks whose sums may be out of date, because the last incarnation was writing there [C2].
    doubt: Option<SplitBitmap>,
    recent: Option<RecentMap>,
    held: Vec<Held>,
    /// Something has happened that may end the wait of a held completion.
    has_news: bool,
    /// Every node of the cluster knows hashes as sums.
    may_hash: bool,
    context: SumsContext,
    started: Nanos,
}

impl Sums {
    pub(crate) fn new(context: SumsContext, started: Nanos) -> Self {
        Self {
            files: Default::default(),
            doubt: None,
            recent: None,
            held: Default::default(),
            has_news: false,
            may_hash: false,
            context,
            started,
        }
    }

    /// The table that has `blocks`, and their numbers there.
    fn table(&self, blocks: BlockRange) -> Option<(&Table, BlockRange)> {
        let (part, blocks) = Part::of(blocks);
        Some((self.files[part as usize].table.as_ref()?, blocks))
    }

    fn table_mut(&mut self, blocks: BlockRange) -> Option<(&mut Table, BlockRange)> {
        let (part, blocks) = Part::of(blocks);
        Some((self.files[part as usize].table.as_mut()?, blocks))
    }

    fn tables(&self) -> impl Iterator<Item = (Part, &Table)> {
        Part::ALL.into_iter().zip(&self.files).filter_map(|(part, file)| Some((part, file.table.as_ref()?)))
    }

    /// True if this replica keeps sums for these blocks.
    pub(crate) fn keeps(&self, blocks: BlockRange) -> bool {
        self.table(blocks).is_some()
    }

    /// The generation of the table that has these blocks.
    pub(crate) fn generation(&self, blocks: BlockRange) -> Option<u64> {
        self.table(blocks).map(|(table, _)| table.id.generation)
    }

    /// Puts blocks in doubt, except those that are bad [C2, C7] or have no table.
    pub(crate) fn begin_doubt(&mut self, mut blocks: SplitBitmap) {
        for (part, file) in Part::ALL.into_iter().zip(&self.files) {
            let bad = file.table.as_ref().map(|table| table.record.bad.runs().map(|run| part.absolute(run)));
            let sure: Vec<BlockRange> = bad.map_or_else(|| vec![part.span()], Iterator::collect);
            sure.iter().for_each(|run| blocks.clear_range(run.start.0, run.count));
        }
        self.doubt = Some(blocks).filter(|blocks| !blocks.is_empty());
    }

    pub(crate) fn has_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    pub(crate) fn is_in_doubt(&self, block: u64) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.get(block))
    }

    /// The next range of at most `max` blocks that begins and ends with a block in doubt, from the block `from` on.
    pub(crate) fn next_doubt(&self, from: u64, max: u64) -> Option<BlockRange> {
        let doubt = self.doubt.as_ref()?;
        let start = doubt.next_set(from)?;
        let end = if start < STORE_START { STORE_START.min(start + max) } else { start + max };
        let last = (start..end).rfind(|block| doubt.get(*block))?;
        Some(BlockRange::between(start, last + 1))
    }

    fn end_doubt(&mut self, blocks: BlockRange) {
        if let Some(doubt) = &mut self.doubt {
            let before = doubt.count();
            doubt.clear_range(blocks.start.0, blocks.count);
            if let Some(recent) = &mut self.recent {
                recent.has_news |= doubt.count() < before;
            }
            self.doubt.take_if(|doubt| doubt.is_empty());
        }
    }

    /// The runs of `blocks` that are listed as bad.
    pub(crate) fn bad_within(&self, blocks: BlockRange) -> Vec<BlockRange> {
        let part = Part::of(blocks).0;
        let table = self.table(blocks);
        let runs = table.into_iter().flat_map(|(table, blocks)| table.record.bad.within(blocks));
        runs.map(|run| part.absolute(run)).collect()
    }

    /// All runs of bad blocks, ascending.
    pub(crate) fn bad_runs(&self) -> impl Iterator<Item = BlockRange> {
        self.tables().flat_map(|(part, table)| table.record.bad.runs().map(move |run| part.absolute(run)))
    }

    /// The runs that hold all bad blocks. Where the list is full, that is the whole part.
    pub(crate) fn given_up_runs(&self) -> Vec<BlockRange> {
        let of = |(part, table): (Part, &Table)| {
            let all = table.is_list_full().then(|| vec![BlockRange::between(0, table.blocks)]);
            let runs = all.unwrap_or_else(|| table.record.bad.runs().collect());
            runs.into_iter().map(move |run| part.absolute(run))
        };
        self.tables().flat_map(of).collect()
    }

    pub(crate) fn is_bad(&self, block: BlockRange) -> bool {
        self.table(block).is_some_and(|(table, block)| table.record.bad.overlaps(block))
    }

    /// True if the block is listed as bad, or may be bad without being listed, because the list is full.
    pub(crate) fn is_given_up(&self, block: BlockRange) -> bool {
        self.is_bad(block) || self.table(block).is_some_and(|(table, _)| table.is_list_full())
    }

    /// Records that a block holds the right content, which has this sum. The caller holds the block's lock.
    pub(crate) fn settle(&mut self, block: BlockRange, sum: Sum) {
        self.end_doubt(block);
        self.mark_recent(block);
        if let Some((table, block)) = self.table_mut(block) {
            table.set(block, NewSums::Same(sum));
            table.unlist(block);
        }
    }

    /// Gives a block this sum, unless it has one by now [C12].
    pub(crate) fn fill(&mut self, block: BlockRange, sum: Sum) {
        self.mark_recent(block);
        if let Some((table, block)) = self.table_mut(block) {
            table.set(block, NewSums::IfUnknown(sum));
        }
    }

    /// Records that a block does not hold the right content, which has this sum [C7].
    pub(crate) fn condemn(&mut self, block: BlockRange, sum: Sum) {
        self.end_doubt(block);
        if let Some((table, block)) = self.table_mut(block) {
            table.set(block, NewSums::Same(sum));
            table.list(block);
        }
    }

    /// Counts a block that fails its sum as damage, unless it is in doubt, or may have been counted before.
    pub(crate) fn count_damage(&mut self, block: BlockRange, now: Nanos) {
        let damaged_at = self.context.unix_time.saturating_add(now.since(self.started).as_secs());
        if !self.is_in_doubt(block.start.0) && !self.is_given_up(block) {
            self.count(block, |counts| {
                counts.damaged = counts.damaged.saturating_add(1);
                counts.damaged_at = damaged_at;
            });
        }
    }

    /// Changes the counts of the table that has `blocks`.
    pub(crate) fn count(&mut self, blocks: BlockRange, change: impl FnOnce(&mut DamageCounts)) {
        if let Some((table, _)) = self.table_mut(blocks) {
            change(table.counts_mut());
        }
    }

    /// Has the sums of `blocks` and the list of bad blocks made stable. `None` if they are stable already.
    pub(crate) fn save(&mut self, blocks: BlockRange) -> Option<SumsTicket> {
        let (table, within) = self.table_mut(blocks)?;
        let generation = table.id.generation;
        let round = table.save(within);
        Some(SumsTicket { part: Part::of(blocks).0, generation, round })
            .filter(|ticket| !self.redeemed(*ticket))
    }

    pub(crate) fn save_all(&mut self) -> Vec<SumsTicket> {
        Part::ALL.into_iter().filter_map(|part| self.save(part.span())).collect()
    }

    /// True if the sums that `ticket` waits for are stable, or are no longer kept.
    pub(crate) fn redeemed(&self, ticket: SumsTicket) -> bool {
        let table = self.files[ticket.part as usize].table.as_ref();
        table.is_none_or(|table| {
            table.id.generation != ticket.generation || table.saving.rounds_done() >= ticket.round
        })
    }

    /// Like [`Self::save`], for blocks whose intent bits are to be cleared [C1].
    pub(crate) fn save_for_clearing(&mut self, blocks: BlockRange) -> Option<SumsTicket> {
        if mutated(Mutation::C1) { None } else { self.save(blocks) }
    }

    /// Begins the saving that is due. With `rests`, gives up all memory that holds nothing unsaved.
    pub(crate) fn tick(&mut self, now: Nanos, rests: bool) {
        self.evict(rests);
        self.files.iter_mut().flat_map(|file| &mut file.table).for_each(|table| table.tick(now));
    }

    /// True if the layer needs no ticks.
    pub(crate) fn is_idle(&self) -> bool {
        !self.has_doubt() && self.files.iter().all(File::is_idle)
    }

    /// The status of a replica with this geometry.
    pub(crate) fn status(&self, geometry: &Geometry) -> ChecksumStatus {
        let blocks = Part::ALL.into_iter().map(|part| part.blocks(geometry)).sum::<u64>();
        let covered = |table: &Table| table.blocks.saturating_sub(table.record.uncovered.count());
        let mut counts = DamageCounts::default();
        for own in self.tables().map(|(_, table)| table.record.counts) {
            counts = DamageCounts {
                damaged: counts.damaged.saturating_add(own.damaged),
                healed: counts.healed.saturating_add(own.healed),
                adopted: counts.adopted.saturating_add(own.adopted),
                damaged_at: counts.damaged_at.max(own.damaged_at),
            };
        }
        ChecksumStatus {
            blocks,
            uncovered: blocks.saturating_sub(self.tables().map(|(_, table)| covered(table)).sum()),
            unconverted: self
                .tables()
                .flat_map(|(_, table)| &table.record.unconverted)
                .map(BlockSet::count)
                .sum(),
            in_doubt: self.doubt.as_ref().map_or(0, SplitBitmap::count),
            bad: self.tables().map(|(_, table)| table.record.bad.count()).sum(),
            bad_runs: self.bad_runs().take(STATUS_RUNS_MAX).collect(),
            counts,
            trouble: self.files.iter().find_map(File::trouble),
        }
    }
}
