//! The promises of checksums at rest, and an operator who uses them.
//!
//! With checksums, falsified content may be served only within a gap that docs/internals/checksums.md states. The
//! simulator *excuses* the tags that fall into such a gap. Rot in any other answer breaks the run. Any other stale
//! sector loses its mark when it is served, so that the history judges it like all content.

mod book;

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::ClusterOp;
use blkrepl_core::replica::{Digest, DiskOp, DiskRequest, Mismatch, SumsOp, Verified, VerifyMode};
use blkrepl_core::types::{BlockRange, ChecksumStatus, Member, NodeId, VolumeSettings};
use blkrepl_core::wire::BufId;

pub(crate) use self::book::SumsBook;
use crate::client::Client;
use crate::clock::{MS, S, Time};
use crate::content::{ROT, SECTORS, STALE, stale, unmarked};
use crate::outcome::Invariant;
use crate::rng::Rng;
use crate::storage::written;
use crate::world::{Event, Stage, World};

/// What a run knows of checksums, beside what its nodes do.
#[derive(Debug)]
pub(crate) struct Checksums {
    rng: Rng,
    excused: BTreeSet<u64>,
    /// Where each falsified tag was last read while its block had a sum.
    checked: BTreeMap<u64, (NodeId, u64)>,
    /// The sectors in which the members differed when all had crashed, each with the new primary's tag.
    in_doubt: BTreeSet<(u64, u64)>,
    /// The blocks that the operator has last accepted, and at which node.
    accepted: Option<(NodeId, Vec<BlockRange>)>,
    /// The last scrub begins when the clients have stopped. It has come up to this block.
    scrubbed: u64,
    /// A pass of that scrub is running.
    is_scrubbing: bool,
    /// The feature level allows hashes as sums. A replica learns of that when it starts, or by chance before.
    pub(crate) may_hash: bool,
}

impl Checksums {
    pub(crate) fn new(seed: u64) -> Self {
        let rng = Rng::new(seed ^ 0x7375_6d73);
        Self {
            rng,
            excused: Default::default(),
            checked: BTreeMap::new(),
            in_doubt: Default::default(),
            accepted: None,
            scrubbed: 0,
            is_scrubbing: false,
            may_hash: seed.is_multiple_of(2),
        }
    }

    pub(crate) fn excuses(&self, tag: u64) -> bool {
        self.excused.contains(&tag)
    }

    /// True if the first read of this sector may still replace this tag by another replica's content [C3].
    pub(crate) fn is_in_doubt(&self, sector: u64, tag: u64) -> bool {
        self.in_doubt.contains(&(sector, tag))
    }

    /// These blocks are written or settled, so no read changes them any more.
    pub(crate) fn end_doubt(&mut self, blocks: BlockRange) {
        self.in_doubt.retain(|(sector, _)| {
            !blocks.overlaps(&BlockRange::between(sector / SECTORS, sector / SECTORS + 1))
        });
    }
}

// What is known of the sums.
impl World {
    /// A request to a disk begins, or ends with this success.
    pub(crate) fn follow_sums(&mut self, id: NodeId, request: &DiskRequest, has_succeeded: Option<bool>) {
        if !self.options.checksums {
            return;
        }
        if has_succeeded == Some(false) {
            self.node(id).sums.failed_at = Some(self.now);
        }
        if let Some(blocks) = written(&request.op) {
            let has_sum = has_succeeded == Some(true) && !request.wants.is_empty();
            return self.node(id).sums.writes(blocks, has_sum);
        }
        match &request.op {
            DiskOp::Sums { op: SumsOp::Create { .. } | SumsOp::Extend { .. } | SumsOp::Remove, .. } => {
                self.node(id).sums.loses_sums();
            }
            // A verification or a resync gives a block a sum if it has none, or if another replica vouches for it.
            DiskOp::Read { blocks, digest } if *digest != Digest::None && has_succeeded.is_some() => {
                let lacks_sums = self.may_lack_sums(id);
                let n = self.node(id);
                let may_change = |block: &u64| lacks_sums || n.disk.has_harmed(*block);
                for block in Vec::from_iter(blocks.iter().map(|block| block.0).filter(may_change)) {
                    n.sums.judges(BlockRange::between(block, block + 1));
                }
            }
            _ => {}
        }
    }

    /// A replica is about to tick. It must have no more in doubt than a crash can have left unsaved [C16].
    pub(crate) fn sums_age(&mut self, id: NodeId) {
        if !self.options.checksums {
            return;
        }
        let n = self.node_ref(id);
        let repeats = n.sums.failed_at.is_some_and(|at| self.now < at + S);
        let stops = n.replica.as_ref().is_none_or(|replica| replica.stopping());
        let could_save = n.pending.is_empty() && !(repeats || stops || n.superblock_rotted || n.has_failed());
        let in_doubt =
            if n.sums.is_doubting() { self.sums_status(id).map(|sums| sums.in_doubt) } else { Some(0) };
        let most = n.sums.doubt_max();
        if let Some(count) = in_doubt.filter(|count| *count > most) {
            let text = format!("{id} has {count} blocks in doubt, though only {most} sums may be unsaved");
            self.broke(Invariant::DoubtIsNarrow, text);
        }
        self.node(id).sums.tick(could_save, in_doubt != Some(0));
    }

    /// A replica has started. `is_remembered`: the memory of its last process is there, and fits its disk.
    pub(crate) fn begin_doubt(&mut self, id: NodeId, is_remembered: bool) {
        if !self.options.checksums {
            return;
        }
        let n = self.node(id);
        let geometry = n.replica.as_ref().expect("the replica has started").geometry();
        let all = [geometry.all()].into_iter().chain(geometry.store_blocks()).flat_map(|part| part.iter());
        let intended = Vec::from_iter(all.map(|block| block.0).filter(|block| n.disk.intends_block(*block)));
        n.sums.opens(&intended, is_remembered);
        if n.sums.doubt_max() < intended.len() as u64 {
            self.stats.saw("doubt narrowed");
        }
    }
}

// The gaps.
impl World {
    fn excuse(&mut self, gap: &'static str, tags: Vec<u64>) {
        for tag in tags.into_iter().filter(|tag| tag & ROT != 0) {
            if self.checksums.excused.insert(tag) {
                self.note("ATLAS", format_args!("{gap}: {tag:#x}"));
                self.stats.saw(gap);
            }
        }
    }

    fn sums_status(&self, id: NodeId) -> Option<ChecksumStatus> {
        self.node_ref(id).replica.as_ref()?.status().checksums
    }

    fn may_lack_sums(&self, id: NodeId) -> bool {
        self.node_ref(id).disk.have_sums_rotted()
            || self.sums_status(id).is_none_or(|sums| sums.uncovered > 0)
    }

    fn may_lack_sum(&self, id: NodeId, block: u64) -> bool {
        let n = self.node_ref(id);
        // A file is replaced only after the requests to the old one have ended.
        let may_replace = n.pending.iter().any(|pending| matches!(pending.request.op, DiskOp::Sums { .. }));
        (may_replace || !n.sums.has_sum(block)) && self.may_lack_sums(id)
    }

    /// A disk gives a block to its replica.
    pub(crate) fn disk_reads(&mut self, id: NodeId, block: BlockRange) {
        let now = self.now;
        let disk = &self.node_ref(id).disk;
        // A block that was bad stays bad if a power cut or a failed heal leaves older content there.
        let is_listed =
            || self.sums_status(id).is_some_and(|sums| sums.bad_runs.iter().any(|run| run.overlaps(&block)));
        if !(disk.is_wrong(block.start.0) || disk.has_harmed(block.start.0) && is_listed()) {
            return;
        }
        let disk = &mut self.node(id).disk;
        disk.refuses(block, now);
        let tags = disk.read(block);
        let mut accepted =
            self.checksums.accepted.iter().filter(|(at, _)| *at == id).flat_map(|(_, runs)| runs);
        if accepted.any(|run| run.overlaps(&block)) {
            self.excuse("gap: accepted", tags);
        } else if self.may_lack_sum(id, block.start.0) {
            self.excuse("gap: no sum", tags);
        } else {
            let wrong = tags.into_iter().filter(|tag| tag & ROT != 0);
            self.checksums.checked.extend(wrong.map(|tag| (tag, (id, block.start.0))));
        }
    }

    /// The falsified content on all disks, and whether the sum of its block's last write may be unsaved.
    fn wrong_content(&self) -> impl Iterator<Item = (u64, bool)> {
        self.nodes.iter().flat_map(|n| {
            n.disk.wrong_blocks().flat_map(move |block| {
                let is_unsaved = n.disk.intends_block(block) && n.sums.may_lack_last_sum(block);
                n.disk.block(block).map(move |tag| (tag, is_unsaved))
            })
        })
    }

    /// A read that is under way when checksums are turned off is no longer checked.
    pub(crate) fn checksums_switched(&mut self) {
        self.stats.saw("checksums switched");
        self.excuse("gap: no sum", self.wrong_content().map(|(tag, _)| tag).collect());
    }

    /// A node becomes primary that was no member in its present run.
    pub(crate) fn all_have_crashed(&mut self, primary: NodeId, members: &[Member]) {
        let disk = &self.node_ref(primary).disk;
        let differs = |(sector, tag): &(u64, u64)| {
            members.iter().any(|m| self.node_ref(m.node).disk.seen(*sector) != *tag)
        };
        let in_doubt =
            Vec::from_iter((0..disk.sectors()).map(|sector| (sector, disk.seen(sector))).filter(differs));
        self.checksums.in_doubt.extend(in_doubt);
        let lost = self.wrong_content().filter(|(tag, is_unsaved)| *is_unsaved && tag & STALE != 0);
        self.excuse("gap: write lost before all crashed", lost.map(|(tag, _)| tag).collect());
    }
}

// The checks.
impl World {
    /// A replica answers a read of a client or of its copier with this buffer.
    pub(crate) fn check_served(&mut self, id: NodeId, buf: BufId) {
        let is_wrong = |world: &Self, tag: u64| tag & ROT != 0 && !world.checksums.excuses(tag);
        let tags = self.node_ref(id).tags(buf);
        if !self.options.checksums || !tags.iter().any(|tag| is_wrong(self, *tag)) {
            return;
        }
        // The block may have lost its sum between the read and the check.
        let has_lost_sum = |tag: &u64| match self.checksums.checked.get(tag) {
            Some((at, block)) if *at == id => self.may_lack_sum(id, *block),
            _ => self.may_lack_sums(id),
        };
        let unchecked =
            tags.iter().copied().filter(|tag| is_wrong(self, *tag)).filter(has_lost_sum).collect();
        self.excuse("gap: no sum", unchecked);
        let judged: Vec<u64> =
            tags.iter().map(|tag| if is_wrong(self, *tag) { unmarked(*tag) } else { *tag }).collect();
        if let Some(tag) = judged.iter().find(|tag| is_wrong(self, **tag)) {
            self.broke(Invariant::WrongBlocksHealed, format!("{id} serves {}", self.history.describe(*tag)));
        }
        *self.node(id).tags_mut(buf) = judged;
    }

    /// A replica reports blocks that have failed their checksum.
    pub(crate) fn check_mismatch(&mut self, id: NodeId, blocks: BlockRange, outcome: Mismatch) {
        if matches!(outcome, Mismatch::Adopted | Mismatch::Settled) {
            self.checksums.end_doubt(blocks);
        }
        for block in blocks.iter().map(|block| block.0) {
            // A heal may bring back, from a replica that is out of date, the same old content that a gap has let in.
            if self
                .node_ref(id)
                .disk
                .block(block)
                .any(|tag| tag & ROT == 0 && self.checksums.excuses(stale(tag)))
                && outcome == Mismatch::Healed
                && self.node_ref(id).disk.has_harmed(block)
            {
                self.node(id).disk.mark_stale(BlockRange::between(block, block + 1));
            }
            let disk = &self.node_ref(id).disk;
            let is_shared =
                |other: NodeId| other != id && self.node_ref(other).disk.block(block).eq(disk.block(block));
            match outcome {
                Mismatch::Healed | Mismatch::Bad if !disk.has_harmed(block) => {
                    self.broke(Invariant::NoFalseAlarm, format!("{id} reports block {block} as {outcome:?}"));
                }
                Mismatch::Adopted | Mismatch::Settled if !self.node_ref(id).sums.may_doubt(block) => {
                    let text = format!("{id} reports block {block} as {outcome:?}, though its sum was saved");
                    self.broke(Invariant::DoubtIsNarrow, text);
                }
                Mismatch::Settled if !self.ids().any(is_shared) => {}
                Mismatch::Adopted | Mismatch::Settled => {
                    self.excuse("gap: in doubt without a witness", disk.block(block).collect());
                }
                Mismatch::Healed | Mismatch::Bad | Mismatch::Accepted => {}
            }
        }
    }

    /// After the last scrub, a block is wrong on a replica only if it is wrong on all of them.
    pub(crate) fn check_scrubbed(&mut self) {
        if !self.options.checksums {
            return;
        }
        for id in self.ids().collect::<Vec<_>>() {
            let disk = &self.node_ref(id).disk;
            let is_left = |block: &u64| {
                let is_right_elsewhere = self.nodes.iter().any(|other| {
                    !other.disk.is_wrong(*block)
                        && other.disk.block(*block).ne(disk.block(*block).map(unmarked))
                });
                let is_there = self.geometry().contains_blocks(BlockRange::between(*block, block + 1));
                is_there && is_right_elsewhere && !disk.block(*block).any(|tag| self.checksums.excuses(tag))
            };
            let left = disk.wrong_blocks().find(is_left);
            let counts = self.sums_status(id).map(|sums| sums.counts).unwrap_or_default();
            if let Some(block) = left {
                self.broke(
                    Invariant::WrongBlocksHealed,
                    format!("block {block} is wrong on {id} after a scrub"),
                );
            } else if counts.damaged > 0 && disk.is_blameless() {
                self.broke(Invariant::NoFalseAlarm, format!("{id} counts {counts:?}"));
            }
        }
    }
}

// The operator.
impl World {
    /// The operator takes a turn.
    pub(crate) fn use_checksums(&mut self) {
        let is_ending = matches!(self.stage, Stage::Ending { .. });
        let longest: Time = if self.options.lulls && !is_ending { 30 * S } else { 2 * S };
        let pause = self.checksums.rng.skewed(5 * MS, longest);
        self.schedule(pause, Event::Checksums);
        let choice = self.checksums.rng.below(10);
        if choice == 9 {
            self.checksums.may_hash = true;
            for id in self.ids().collect::<Vec<_>>() {
                if self.node_ref(id).is_running() && self.checksums.rng.below(2) == 0 {
                    self.input(id, |replica, now| replica.allow_hashes(now));
                }
            }
        }
        if self.volume().is_some_and(|v| !v.settings.checksums) {
            _ = (is_ending || choice < 3) && self.switch_checksums(true);
        } else if is_ending && self.clients.iter().all(Client::is_done) {
            self.continue_last_scrub();
        } else if is_ending || choice == 0 {
            // A client repeats a partial write to a bad block until that block is accepted.
            self.accept();
        } else if choice < 3 {
            self.scrub(0);
        }
    }

    pub(crate) fn switch_checksums(&mut self, checksums: bool) -> bool {
        let Some(v) = self.volume().filter(|v| v.settings.checksums != checksums) else { return false };
        let settings = VolumeSettings { checksums, ..v.settings };
        let at = v.in_sync[0].node;
        let op = ClusterOp::ChangeSettings { volume: self.volume_id, expected_epoch: v.epoch, settings };
        self.submit(at, "switch checksums", op);
        true
    }

    fn accept(&mut self) {
        let Some(primary) = self.volume().and_then(|v| v.primary) else { return };
        let mut runs = Vec::new();
        self.at_primary("accept", |r, now| r.begin_accept(now).map(|bad| runs = bad));
        if !runs.is_empty() {
            self.checksums.accepted = Some((primary.node, runs));
        }
    }

    /// The blocks of the volume and of its store, from the block `from` on.
    fn blocks_from(&self, from: u64) -> Vec<BlockRange> {
        let parts = [self.geometry().all()].into_iter().chain(self.geometry().store_blocks());
        parts
            .filter(|part| part.end() > from)
            .map(|part| BlockRange::between(part.start.0.max(from), part.end()))
            .collect()
    }

    fn scrub(&mut self, from: u64) -> bool {
        let ranges = self.blocks_from(from);
        self.at_primary("scrub", |r, now| r.begin_verify(now, ranges, VerifyMode::Look))
    }

    fn continue_last_scrub(&mut self) {
        let has_files = |id| self.sums_status(id).is_some_and(|sums| sums.trouble.is_none());
        if !self.is_scrubbed() && !self.checksums.is_scrubbing && self.ids().all(has_files) {
            self.checksums.is_scrubbing = true;
            self.checksums.is_scrubbing &= self.scrub(self.checksums.scrubbed);
        }
    }

    /// A pass of a verification has ended.
    pub(crate) fn scrubbed(&mut self, verified: &Verified) {
        if std::mem::take(&mut self.checksums.is_scrubbing) {
            self.checksums.scrubbed = verified.until;
        }
    }

    pub(crate) fn is_scrubbed(&self) -> bool {
        !self.options.checksums || self.blocks_from(self.checksums.scrubbed).is_empty()
    }
}
