//! The sums of the volume's blocks, or of the store's: what one file holds, and what is still to be written to it.
//!
//! Blocks are counted from the start of that part. `saving.rs` decides when the file is read and written.

use std::collections::BTreeSet;

use super::groups::{Groups, NewSums, blocks_of, groups_of, places_in};
use super::saving::Saving;
use crate::meta::{
    BAD_RUNS_MAX, GROUP_SUMS, META_PAGE_LEN, PAGE_SUMS, SumsFileId, SumsFill, SumsImage, SumsRecord,
    group_offset,
};
use crate::mutation::{Mutation, mutated};
use crate::replica::sums_cache::{Share, SumsCache};
use crate::types::{BlockRange, BlockSet, DamageCounts, Sum, SumKind};

/// A group is loaded once so many changes wait for it. They take half the memory of the loaded group by then.
const GROUP_CHANGES_MAX: usize = 256;

/// The sums of one part of a replica.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) id: SumsFileId,
    /// The number of blocks in the part.
    pub(super) blocks: u64,
    pub(super) record: SumsRecord,
    pub(super) is_record_unsaved: bool,
    /// The blocks that the record in the file may list as bad. It includes `record.bad`.
    pub(super) listed: BlockSet,
    /// Groups that have lost their last unknown sum, though the file may not show that yet.
    pub(super) filled: BTreeSet<u64>,
    pub(super) groups: Groups,
    /// The groups that a read waits for, or will.
    pub(super) wanted: BTreeSet<u64>,
    pub(super) saving: Saving,
    /// The pages that were found damaged and have not been reported.
    pub(super) damaged_pages: u64,
}

impl Table {
    /// A table without a file. The blocks from `blank_from` on hold zeroes, and the others have no sum.
    pub(super) fn new(id: SumsFileId, blocks: u64, blank_from: u64, cache: SumsCache) -> Self {
        let record = SumsRecord::of_new_file(blank_from, 0);
        Self::open(id, blocks, SumsImage { record, is_whole: true }, cache)
    }

    pub(super) fn open(id: SumsFileId, blocks: u64, image: SumsImage, cache: SumsCache) -> Self {
        Self {
            id,
            blocks,
            listed: image.record.bad.clone(),
            record: image.record,
            is_record_unsaved: !image.is_whole,
            filled: BTreeSet::new(),
            groups: Groups::new(Share::new(cache)),
            wanted: BTreeSet::new(),
            saving: Saving::new(),
            damaged_pages: 0,
        }
    }

    pub(super) fn fill(&self) -> SumsFill {
        SumsFill::new(self.id.volume, self.id.generation, self.record.blank_from)
    }

    /// Records hashes from now on. The blocks below `crcs_end` may have CRCs.
    pub(super) fn begin_hashing(&mut self, crcs_end: u64) {
        if self.record.unconverted.is_none() {
            self.record.unconverted = Some([BlockRange::between(0, crcs_end)].into_iter().collect());
            self.is_record_unsaved = true;
        }
    }

    /// The kind of sum that this table records [C13], and the other kind.
    pub(super) fn kinds(&self) -> &'static [SumKind; 2] {
        match self.record.unconverted {
            Some(_) if !mutated(Mutation::C13) => &[SumKind::Hash, SumKind::Crc],
            _ => &[SumKind::Crc, SumKind::Hash],
        }
    }

    /// True if some of these blocks are likely to have a sum of the other kind.
    pub(super) fn is_unconverted(&self, blocks: BlockRange) -> bool {
        self.record.unconverted.as_ref().is_some_and(|set| set.overlaps(blocks))
    }

    pub(super) fn note_converted(&mut self, blocks: BlockRange) {
        self.is_record_unsaved |= self.record.unconverted.as_mut().is_some_and(|set| set.remove(blocks) > 0);
    }

    /// True if the file has room for this group.
    pub(super) fn has_room(&self, group: u64) -> bool {
        group_offset(group + 1) <= self.record.file_len
    }

    /// True if the sums of `blocks` are in memory. Has them read if they are not.
    pub(super) fn want(&mut self, blocks: BlockRange) -> bool {
        let mut has_all = true;
        for group in groups_of(blocks) {
            if self.groups.get(group).is_some() {
                continue;
            }
            if self.has_room(group) {
                self.wanted.insert(group);
                has_all = false;
            } else {
                self.groups.load(group, self.fill().sums(group), false);
                self.count_coverage(group);
            }
        }
        has_all
    }

    /// The sums of `blocks`, for which [`Self::want`] has just returned true. A bad block is never unknown.
    pub(super) fn sums(&self, blocks: BlockRange) -> impl Iterator<Item = Sum> + use<'_> {
        let sums = groups_of(blocks).flat_map(move |group| {
            &self.groups.peek(group).expect("the group was wanted")[places_in(group, blocks)]
        });
        sums.zip(blocks.iter()).map(|(sum, block)| match *sum {
            Sum::UNKNOWN if self.record.bad.overlaps(block.range()) => Sum::NO_MATCH,
            sum => sum,
        })
    }

    /// True if the sums of `blocks` are in memory and are those of these values, and no block is listed as bad.
    pub(super) fn confirms(&self, blocks: BlockRange, values: &[u32]) -> bool {
        let mut found = values.iter().map(|value| Sum::of(*value));
        let mut passes = |sum: &Sum| found.next() == Some(*sum);
        let has = |group| {
            self.groups.peek(group).is_some_and(|sums| sums[places_in(group, blocks)].iter().all(&mut passes))
        };
        groups_of(blocks).all(has) && !self.record.bad.overlaps(blocks)
    }

    pub(super) fn set(&mut self, blocks: BlockRange, new: NewSums<'_>) {
        let forgets = matches!(new, NewSums::Same(Sum::UNKNOWN));
        for group in groups_of(blocks) {
            if self.groups.set(group, blocks, new) >= GROUP_CHANGES_MAX {
                self.want(blocks_of(group));
            }
            if forgets {
                self.note_coverage(group, false);
            } else if self.record.uncovered.overlaps(blocks_of(group)) {
                self.count_coverage(group);
            }
        }
    }

    /// Takes the bytes of a group; `None` if they cannot be read. A damaged page has no sums.
    pub(super) fn load(&mut self, group: u64, bytes: Option<&[u8]>) {
        let mut sums = Box::new([Sum::UNKNOWN; GROUP_SUMS]);
        let mut damaged = 0;
        let firsts = (blocks_of(group).start.0..).step_by(PAGE_SUMS);
        for ((n, sums), first) in sums.chunks_mut(PAGE_SUMS).enumerate().zip(firsts) {
            let at = n * META_PAGE_LEN;
            let offset = group_offset(group) + at as u64;
            if bytes.is_some_and(|bytes| self.id.decode_page(offset, &bytes[at..][..META_PAGE_LEN], sums)) {
                continue;
            }
            damaged += 1;
            // Blocks beyond the end hold zeroes once the volume has grown [R25].
            let unknown = usize::try_from(self.blocks.saturating_sub(first)).unwrap_or(PAGE_SUMS);
            sums[unknown.min(PAGE_SUMS)..].fill(Sum::ZEROES);
        }
        self.damaged_pages += damaged;
        self.groups.load(group, sums, damaged > 0);
        self.count_coverage(group);
    }

    fn count_coverage(&mut self, group: u64) {
        // Sums are mostly filled in ascending order, so the search for an unknown sum begins at the end.
        if let Some(sums) = self.groups.peek(group) {
            let is_covered = !sums.rchunks(48).any(|sums| sums.contains(&Sum::UNKNOWN));
            self.note_coverage(group, is_covered);
        }
    }

    fn note_coverage(&mut self, group: u64, is_covered: bool) {
        let all = blocks_of(group);
        let inside = self.clipped(blocks_of(group));
        let uncovered = &mut self.record.uncovered;
        if is_covered && uncovered.remove(all) > 0 {
            self.filled.insert(group);
            self.is_record_unsaved = true;
        } else if !is_covered && !uncovered.overlaps(all) {
            uncovered.insert(inside);
            self.is_record_unsaved = true;
        }
    }

    /// Those of `blocks` that the part has.
    pub(super) fn clipped(&self, blocks: BlockRange) -> BlockRange {
        BlockRange::between(blocks.start.0.min(self.blocks), blocks.end().min(self.blocks))
    }

    /// True if no further run of bad blocks can be listed.
    pub(super) fn is_list_full(&self) -> bool {
        self.record.bad.runs().len() >= BAD_RUNS_MAX
    }

    /// Lists blocks as bad. In a full list, they can only extend a run.
    pub(super) fn list(&mut self, blocks: BlockRange) {
        let around = BlockRange::between(blocks.start.0.saturating_sub(1), blocks.end() + 1);
        if !self.is_list_full() || self.record.bad.overlaps(around) {
            let before = self.record.bad.count();
            self.record.bad.insert(blocks);
            self.listed.insert(blocks);
            self.is_record_unsaved |= self.record.bad.count() > before;
        }
    }

    pub(super) fn unlist(&mut self, blocks: BlockRange) {
        self.is_record_unsaved |= !self.record.bad.is_empty() && self.record.bad.remove(blocks) > 0;
    }

    pub(super) fn counts_mut(&mut self) -> &mut DamageCounts {
        self.is_record_unsaved = true;
        &mut self.record.counts
    }
}
