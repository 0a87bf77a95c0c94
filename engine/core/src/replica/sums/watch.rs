//! Follows the disk operations on blocks: records the sums of what is written, and checks what is read.
//!
//! The completion of an operation is *held* while the sums that it needs are being read, and while sums that it has
//! changed have to become stable first. The operation keeps its locks meanwhile.

use super::groups::{NewSums, groups_of};
use super::{Sums, SumsTicket};
use crate::meta::Part;
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{Digest, DiskDone, DiskOp, DiskResult, EXTENTS_MAX, Stretch};
use crate::types::{BlockIndex, BlockRange, BlockSums, Sum, SumKind};

/// What the layer has to do when an operation completes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Watch {
    blocks: BlockRange,
    kind: Kind,
    /// The kinds of sums that the driver computes. The first is the kind that the table records.
    pub(crate) wants: &'static [SumKind],
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// `is_detailed`: the caller wants the result for each block, also if no block fails.
    Read {
        is_detailed: bool,
    },
    /// Which of the first and the last block are read.
    Edges([bool; 2]),
    /// `is_over_bad`: the file may list one of the blocks as bad.
    Write {
        is_zero: bool,
        is_over_bad: bool,
    },
    /// The sums of a write are recorded, and the write waits for this ticket, or for less backlog.
    Written(Option<SumsTicket>),
    Extents,
}

impl Watch {
    /// The blocks, if the operation writes them.
    pub(crate) fn written(self) -> Option<BlockRange> {
        matches!(self.kind, Kind::Write { .. }).then_some(self.blocks)
    }

    /// The blocks that were read, as one or two ranges.
    fn read(self) -> impl Iterator<Item = BlockRange> {
        let ranges = match self.kind {
            Kind::Read { .. } => [Some(self.blocks), None],
            Kind::Edges([first, last]) => [
                first.then_some(self.blocks.start.range()),
                last.then_some(BlockIndex(self.blocks.end() - 1).range()),
            ],
            Kind::Write { .. } | Kind::Written(_) | Kind::Extents => [None, None],
        };
        ranges.into_iter().flatten()
    }
}

/// A completion that waits.
#[derive(Debug)]
pub(super) struct Held {
    watch: Watch,
    done: DiskDone,
}

impl Sums {
    /// Called before an operation is submitted. Has the sums of a read fetched beside the read.
    pub(crate) fn watch(&mut self, op: &mut DiskOp) -> Option<Watch> {
        let is_zero = matches!(op, DiskOp::Zero { .. });
        let is_for_client = !matches!(op, DiskOp::Read { digest, .. } if *digest != Digest::None);
        let (blocks, kind) = match op {
            DiskOp::Read { blocks, digest } if *digest == Digest::Sums || self.keeps(*blocks) => {
                (*blocks, Kind::Read { is_detailed: matches!(digest, Digest::Sums | Digest::Hashes) })
            }
            DiskOp::FillEdges { blocks, head, tail, .. }
                if self.keeps(*blocks) && !mutated(Mutation::C10) =>
            {
                (*blocks, Kind::Edges([*head > 0, *tail > 0]))
            }
            DiskOp::Write { blocks, durable, .. } | DiskOp::Zero { blocks, durable } => {
                let (table, within) = self.table(*blocks)?;
                let is_over_bad = table.listed.overlaps(within) && !mutated(Mutation::C8);
                *durable |= is_over_bad;
                self.mark_recent(*blocks);
                (*blocks, Kind::Write { is_zero, is_over_bad })
            }
            DiskOp::Extents { blocks, .. } if self.keeps(*blocks) && !mutated(Mutation::C11) => {
                (*blocks, Kind::Extents)
            }
            _ => return None,
        };
        let table = self.table(blocks);
        let kinds = table.map_or(&[SumKind::Crc, SumKind::Hash], |(table, _)| table.kinds());
        let count = match kind {
            // A client's read that fails is followed by a heal, whose read tries both kinds [C14].
            Kind::Read { .. } | Kind::Edges(_) => {
                let tries_both =
                    !is_for_client || table.is_some_and(|(table, blocks)| table.is_unconverted(blocks));
                1 + usize::from(tries_both && !mutated(Mutation::C14))
            }
            Kind::Write { is_zero, .. } => usize::from(!is_zero),
            Kind::Written(_) | Kind::Extents => 0,
        };
        let watch = Watch { blocks, kind, wants: &kinds[..count] };
        watch.read().for_each(|blocks| _ = self.want(blocks));
        Some(watch)
    }

    fn want(&mut self, blocks: BlockRange) -> bool {
        self.table_mut(blocks).is_none_or(|(table, blocks)| table.want(blocks))
    }

    /// Handles the completion of a watched operation. Returns it with the result of the check, unless it is held.
    ///
    /// That result has an entry for each block that was read. It may be empty if no block fails, unless the read has
    /// asked for hashes or sums.
    pub(crate) fn handle_done(
        &mut self,
        mut watch: Watch,
        done: DiskDone,
    ) -> Option<(DiskDone, Vec<BlockSums>)> {
        if let Kind::Write { is_zero, is_over_bad } = watch.kind {
            self.written(watch.blocks, is_zero, &done);
            let ticket = if is_over_bad && done.result.is_ok() { self.save(watch.blocks) } else { None };
            watch.kind = Kind::Written(ticket);
        }
        // Most reads pass, and leave nothing to note.
        if matches!(watch.kind, Kind::Read { is_detailed: false })
            && !self.has_doubt()
            && self.table(watch.blocks).is_some_and(|(table, blocks)| table.confirms(blocks, &done.sums))
        {
            return Some((done, Vec::new()));
        }
        let held = Held { watch, done };
        if self.is_ready(&held, false) {
            return Some(self.judge(held));
        }
        self.held.push(held);
        None
    }

    /// The next held completion that need not wait any longer. A replica that `has_failed` saves nothing more.
    pub(crate) fn poll_held(&mut self, has_failed: bool) -> Option<(DiskDone, Vec<BlockSums>)> {
        if self.held.is_empty() || !(self.has_news || has_failed) {
            return None;
        }
        let mut held = std::mem::take(&mut self.held);
        let ready = held.iter().position(|one| self.is_ready(one, has_failed)).map(|at| held.remove(at));
        self.held = held;
        self.has_news = ready.is_some();
        ready.map(|one| self.judge(one))
    }

    fn written(&mut self, blocks: BlockRange, is_zero: bool, done: &DiskDone) {
        if !mutated(Mutation::C4) {
            self.end_doubt(blocks);
        }
        let Some((table, blocks)) = self.table_mut(blocks) else { return };
        if done.result.is_err() {
            // The blocks may hold their old or their new content. A bad block stays bad.
            return table.set(blocks, NewSums::Same(Sum::UNKNOWN));
        }
        assert!(is_zero || done.sums.len() as u64 == blocks.count, "a sum for each written block");
        table.set(blocks, if is_zero { NewSums::Same(Sum::ZEROES) } else { NewSums::Each(&done.sums) });
        table.unlist(blocks);
    }

    fn is_ready(&mut self, Held { watch, done }: &Held, has_failed: bool) -> bool {
        match (watch.kind, &done.result) {
            (_, Err(_)) => true,
            (Kind::Written(ticket), _) => {
                let has_backlog = self.table(watch.blocks).is_some_and(|(table, _)| table.has_backlog(2));
                has_failed || !has_backlog && ticket.is_none_or(|ticket| self.redeemed(ticket))
            }
            (_, Ok(DiskResult::Extents(found))) => {
                let holes = with_blocks(watch.blocks, found).filter(|(_, is_hole)| *is_hole);
                holes.filter(|(blocks, _)| !self.want(*blocks)).count() == 0
            }
            _ => watch.read().filter(|blocks| !self.want(*blocks)).count() == 0,
        }
    }

    fn judge(&mut self, Held { watch, mut done }: Held) -> (DiskDone, Vec<BlockSums>) {
        let mut checks = Vec::new();
        match (watch.kind, &mut done.result) {
            (Kind::Extents, Ok(DiskResult::Extents(found))) => *found = self.true_holes(watch.blocks, found),
            (Kind::Read { .. } | Kind::Edges(_), Ok(_)) => {
                checks = self.check(watch, &done.sums);
                self.clear_good(watch, &checks);
            }
            _ => {}
        }
        (done, checks)
    }

    /// Checks the blocks of a read. A block passes with a sum of either kind, and then gets the table's kind [C14].
    fn check(&mut self, watch: Watch, values: &[u32]) -> Vec<BlockSums> {
        let read: u64 = watch.read().map(|blocks| blocks.count).sum();
        assert_eq!(values.len() as u64, read * watch.wants.len() as u64, "sums for each block that was read");
        let (own, other) = values.split_at(values.len() / watch.wants.len());
        let is_detailed = matches!(watch.kind, Kind::Read { is_detailed: true });
        let all = || {
            let stored = watch.read().flat_map(|blocks| self.stored(blocks));
            stored.zip(own).map(|(stored, value)| BlockSums { found: Sum::of(*value), stored })
        };
        if !is_detailed && !all().any(|check| check.fails()) {
            return Vec::new();
        }
        let mut checks: Vec<BlockSums> = all().collect();
        let blocks = watch.read().flat_map(|blocks| blocks.iter());
        for ((block, check), other) in blocks.zip(&mut checks).zip(other) {
            if check.fails() && check.stored == Sum::of(*other) {
                let converted = NewSums::Same(std::mem::replace(&mut check.found, check.stored));
                self.table_mut(block.range()).into_iter().for_each(|(table, at)| table.set(at, converted));
            }
        }
        if let Some((table, blocks)) = self.table_mut(watch.blocks)
            && is_detailed
            && watch.wants[0] == table.kinds()[0]
        {
            table.note_converted(blocks);
        }
        checks
    }

    /// The recorded sums of blocks whose groups are loaded.
    fn stored(&self, blocks: BlockRange) -> impl Iterator<Item = Sum> {
        let known = self.table(blocks).into_iter().flat_map(|(table, blocks)| table.sums(blocks));
        blocks.iter().zip(known.chain(std::iter::repeat(Sum::UNKNOWN))).map(|(_, sum)| sum)
    }

    /// A block that was read and does not fail is neither in doubt [C4] nor bad.
    fn clear_good(&mut self, watch: Watch, checks: &[BlockSums]) {
        if !self.has_doubt() && !self.is_bad(watch.blocks) {
            return;
        }
        for (n, block) in watch.read().flat_map(|blocks| blocks.iter()).enumerate() {
            if checks.get(n).is_none_or(|check| !check.fails()) {
                self.end_doubt(block.range());
                self.table_mut(block.range()).into_iter().for_each(|(table, block)| table.unlist(block));
            }
        }
    }

    /// Turns those blocks of holes into data whose sums say that they should not hold zeroes [C11].
    fn true_holes(&self, blocks: BlockRange, found: &[Stretch]) -> Vec<Stretch> {
        let mut stretches: Vec<Stretch> = Vec::new();
        let mut add = |count, hole| match stretches.last_mut() {
            Some(last) if last.hole == hole => last.count += count,
            _ => stretches.push(Stretch { count, hole }),
        };
        for (blocks, is_hole) in with_blocks(blocks, found) {
            if is_hole {
                self.stored(blocks).for_each(|sum| add(1, matches!(sum, Sum::ZEROES | Sum::UNKNOWN)));
            } else {
                add(blocks.count, false);
            }
        }
        stretches.truncate(EXTENTS_MAX);
        stretches
    }

    /// Evicts groups that no held completion needs: `all`, or as many as the budget demands.
    pub(super) fn evict(&mut self, all: bool) {
        for (part, file) in Part::ALL.into_iter().zip(&mut self.files) {
            let Some(table) = &mut file.table else { continue };
            let needs = |held: &Held, group| {
                let (of, blocks) = Part::of(held.watch.blocks);
                of == part
                    && !matches!(held.watch.kind, Kind::Written(_))
                    && groups_of(blocks).contains(&group)
            };
            table.evict(all, |group| self.held.iter().any(|held| needs(held, group)));
        }
    }
}

/// The blocks of each stretch of a search that began at the start of `blocks`, and whether they are a hole.
fn with_blocks(blocks: BlockRange, found: &[Stretch]) -> impl Iterator<Item = (BlockRange, bool)> {
    found.iter().scan(blocks.start.0, |at, stretch| {
        *at += stretch.count;
        Some((BlockRange::between(*at - stretch.count, *at), stretch.hole))
    })
}
