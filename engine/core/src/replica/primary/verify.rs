//! Verification: the primary compares its blocks with those of every other member, and repairs them if asked.
//!
//! It works in *passes* of about a second. The caller keeps the position and the findings, so no state here outlives a
//! pass. A pass sends only the messages that resync and read repair use [R11, R20], and begins pieces as the latency
//! budget allows.
//!
//! Each step holds the range lock in shared mode, from before it reads until its messages are sent. No write to its
//! blocks is in flight then. A later write follows on the same session, and waits for the member's disk lock [R7]. So
//! both sides are compared as of the same write, no copy overtakes a write [R21], and no client waits for a member's
//! answer. This order holds only within one session, so a pass ends when a session or the in-sync set changes.
//!
//! A member reports all blocks of a comparison as different if it cannot read one of them. So such an answer is
//! checked: the member is also asked for the content, and if it cannot read the range, for each block separately.
//!
//! A repair copies, flushes and compares again. Only blocks that are equal after that count as repaired. Its copies are
//! marked as repairs and set no intent bit, so a failover cannot reverse their direction (`secondary/mod.rs`).
//!
//! Where most replicas differ from the primary, a repair [by majority](VerifyMode::Majority) holds a *vote*: the
//! members send their content, and the checksums show which members agree. If more than half of all replicas agree, the
//! primary fetches their content as in a read repair, but sets no intent bit. Without such a majority, the block stays
//! unchanged on every replica.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::node_set::NodeSet;
use super::{LockOwner, Primary};
use crate::replica::error::CommandError;
use crate::replica::io::{
    Digest, DiskErrorKind, DiskOp, DiskResult, Flaw, FlawedRange, Output, Verified, VerifyMode,
};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::flusher::FlushTicket;
use crate::replica::local::ids::ChunkId;
use crate::replica::local::range_lock::LockId;
use crate::replica::walker::{Pace, Ranges, Walker, lock_chunk};
use crate::types::{BlockRange, Nanos, NodeId};
use crate::wire::{BlockHash, Payload, PeerMsg, REPAIR, SessionId};

/// A pass begins no new pieces once it has run for this long.
const PASS_TIME_MAX: Duration = Duration::from_secs(1);
/// A pass begins no new pieces once it has this many findings.
pub(crate) const FINDINGS_MAX: usize = 1024;
/// If the previous pass began its last piece longer ago than this, a new pass resets the limit on pieces in flight. A
/// piece is a range of at most one chunk.
const BUDGET_KEPT: Duration = Duration::from_secs(10);
/// The most repair attempts per piece. The first attempt can restore a block that the primary cannot read, and the
/// second attempt can then copy that block to members.
const REPAIRS_MAX: u8 = 2;

#[derive(Clone, Copy, Debug)]
enum VerifyStep {
    /// Compares by hash. With `probe`, the members are also asked for the content, which shows whether they can read
    /// it.
    Compare {
        blocks: BlockRange,
        probe: bool,
    },
    Copy {
        blocks: BlockRange,
        to: NodeId,
    },
    /// Repairs blocks that are unreadable on the primary, by fetching them from a member [R20].
    Mend(BlockRange),
    /// A comparison in which the members also send their content, to find a majority.
    Vote(BlockRange),
    /// Overwrites the primary's blocks with the content of one of these members, which won the vote.
    Take(BlockRange, NodeSet),
    Flush,
}

/// The kind of a verification request to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VerifyQuery {
    Compare,
    Probe,
    Copy,
    Flush,
}

/// A verification step in progress.
#[derive(Debug)]
struct RunningStep {
    step: VerifyStep,
    /// The range lock, waited for or held, until the local read completes.
    lock: Option<LockId>,
    flush: Option<FlushTicket>,
    open: BTreeMap<u64, (NodeId, VerifyQuery)>,
    differ: BTreeMap<NodeId, Vec<bool>>,
    unreadable: Vec<NodeId>,
    /// The checksums of the content that members have sent.
    checksums: BTreeMap<NodeId, u32>,
}

/// The flaws found, by replica and block.
type Flaws = BTreeMap<(NodeId, u64), Flaw>;

/// A range of at most one chunk that is being verified. Its steps run one at a time.
#[derive(Debug)]
struct Piece {
    blocks: BlockRange,
    doing: Option<RunningStep>,
    steps: VecDeque<VerifyStep>,
    /// What the last comparison found.
    flaws: Flaws,
    /// What the comparisons before a repair found.
    earlier: Flaws,
    repairs: u8,
}

/// A verification pass in progress.
#[derive(Debug)]
pub(super) struct Pass {
    mode: VerifyMode,
    members: BTreeMap<NodeId, SessionId>,
    left: Ranges,
    end: u64,
    /// When the first piece of the pass began.
    begun: Option<Nanos>,
    walker: Walker<Piece>,
    findings: Vec<FlawedRange>,
}

impl Pass {
    fn wants_more(&self, now: Nanos) -> bool {
        let in_time = self.begun.is_none_or(|at| now.since(at) < PASS_TIME_MAX);
        in_time && !self.left.is_empty() && self.findings.len() < FINDINGS_MAX
    }

    /// How many agreeing members overrule the primary: more than half of all replicas, and only in mode `Majority`.
    fn quorum(&self) -> usize {
        let replicas = self.members.len() + 1;
        if self.mode == VerifyMode::Majority { replicas / 2 + 1 } else { usize::MAX }
    }
}

impl Piece {
    /// Evaluates the answers to a comparison: records the flaws that they prove, or queues a more precise comparison.
    fn judge(&mut self, blocks: BlockRange, probed: bool, done: &RunningStep) {
        let unreadable = !done.unreadable.is_empty();
        if unreadable && blocks.count > 1 {
            let alone = blocks.iter().map(|start| BlockRange { start, count: 1 });
            return self.steps.extend(alone.map(|blocks| VerifyStep::Compare { blocks, probe: true }));
        }
        if !probed && done.differ.values().any(|flags| flags.iter().all(|differs| *differs)) {
            return self.steps.push_back(VerifyStep::Compare { blocks, probe: true });
        }
        for (node, flags) in &done.differ {
            let differing = blocks.iter().zip(flags).filter(|(_, differs)| **differs);
            self.flaws.extend(differing.map(|(block, _)| ((*node, block.0), Flaw::Differs)));
        }
        self.flaws.extend(done.unreadable.iter().map(|node| ((*node, blocks.start.0), Flaw::Unreadable)));
    }

    /// Evaluates a vote: `quorum` members that agree overrule the primary. Without such a majority for the whole range,
    /// each block gets its own vote.
    fn count_votes(&mut self, blocks: BlockRange, me: NodeId, quorum: usize, done: &RunningStep) {
        let mut parties: BTreeMap<u32, Vec<NodeId>> = BTreeMap::new();
        for (node, checksum) in &done.checksums {
            if done.differ.get(node).is_some_and(|flags| flags.iter().all(|differs| *differs)) {
                parties.entry(*checksum).or_default().push(*node);
            }
        }
        if let Some(majority) = parties.into_values().find(|party| party.len() >= quorum) {
            self.steps.push_front(VerifyStep::Take(blocks, majority.into_iter().collect()));
            self.earlier.extend(blocks.iter().map(|block| ((me, block.0), Flaw::Differs)));
        } else if blocks.count > 1 {
            blocks
                .iter()
                .for_each(|start| self.steps.push_front(VerifyStep::Vote(BlockRange { start, count: 1 })));
        }
    }

    /// Queues the steps that repair the flaws found. A block in which `quorum` members differ gets a vote instead of a
    /// copy.
    fn plan_repair(&mut self, me: NodeId, quorum: usize) {
        let mut flaws = std::mem::take(&mut self.flaws);
        let against = |block: u64| {
            flaws.iter().filter(|((_, at), flaw)| *at == block && **flaw == Flaw::Differs).count()
        };
        let disputed = self.blocks.iter().filter(|block| against(block.0) >= quorum);
        let disputed: Flaws = disputed.map(|block| ((me, block.0), Flaw::Differs)).collect();
        flaws.retain(|(_, block), _| !disputed.contains_key(&(me, *block)));
        self.steps.extend(findings(&disputed, false).into_iter().map(|run| VerifyStep::Vote(run.blocks)));
        for FlawedRange { node, blocks, .. } in findings(&flaws, false) {
            self.steps.push_back(if node == me {
                VerifyStep::Mend(blocks)
            } else {
                VerifyStep::Copy { blocks, to: node }
            });
        }
        self.steps.extend([VerifyStep::Flush, VerifyStep::Compare { blocks: self.blocks, probe: false }]);
        self.earlier.extend(flaws);
        self.repairs += 1;
    }

    fn into_findings(mut self, me: NodeId) -> Vec<FlawedRange> {
        // An earlier flaw does not count as repaired if the block is still flawed on that replica or on the primary: a
        // block that the primary cannot read was not compared with any member.
        let stays =
            |(node, block): (NodeId, u64)| [node, me].iter().any(|n| self.flaws.contains_key(&(*n, block)));
        // If the primary was outvoted but did not get the majority's content, the members are reported as differing.
        let is_disputed = |block: u64| self.flaws.keys().any(|(_, at)| *at == block);
        self.earlier.retain(|&(node, block), flaw| {
            !(stays((node, block)) || (node == me && *flaw == Flaw::Differs && is_disputed(block)))
        });
        [findings(&self.earlier, true), findings(&self.flaws, false)].concat()
    }
}

fn findings(flaws: &Flaws, repaired: bool) -> Vec<FlawedRange> {
    let mut all: Vec<FlawedRange> = Vec::new();
    for (&(node, block), &flaw) in flaws {
        match all.last_mut() {
            Some(last) if (last.node, last.flaw, last.blocks.end()) == (node, flaw, block) => {
                last.blocks.count += 1
            }
            _ => {
                all.push(FlawedRange { node, blocks: BlockRange::between(block, block + 1), flaw, repaired })
            }
        }
    }
    all
}

impl Primary {
    pub(crate) fn begin_pass(
        &mut self,
        local: &Local,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
    ) -> Result<(), CommandError> {
        let now = local.now;
        let members = self.members_to_verify(local)?;
        let inside = ranges.iter().all(|range| range.count > 0 && local.geometry.contains_blocks(*range));
        if !inside || ranges.windows(2).any(|pair| pair[0].end() > pair[1].start.0) {
            return Err(CommandError::BadRanges);
        }
        if self.pass.is_some() {
            return Err(CommandError::Verifying);
        }
        if self.verify_pace.is_none_or(|pace| now.since(pace.begun) > BUDGET_KEPT) {
            self.budget.begin(now);
        }
        let end = ranges.last().map_or(0, BlockRange::end);
        let (left, walker) = (Ranges::new(ranges), Walker::new(self.verify_pace));
        self.pass = Some(Pass { mode, members, left, end, begun: None, walker, findings: Vec::new() });
        Ok(())
    }

    /// The sessions to all other replicas, or why a verification cannot run. All replicas must be connected and in
    /// sync.
    fn members_to_verify(&self, local: &Local) -> Result<BTreeMap<NodeId, SessionId>, CommandError> {
        if !self.may_start(local) || !local.stop.is_no() {
            return Err(CommandError::NotServing);
        }
        if !self.unequal.is_empty() {
            return Err(CommandError::Reconciling);
        }
        if local.missing_slots().iter().next().is_some() {
            return Err(CommandError::ReplicaNotInSync);
        }
        let session = |node: NodeId| Some((node, self.reported_session(local, node)?));
        let members: Option<_> = local.other_members().iter().map(|member| session(member.node)).collect();
        members.ok_or(CommandError::ReplicaNotConnected)
    }

    fn pass(&mut self) -> Option<&mut Pass> {
        self.pass.as_mut()
    }

    fn piece(&mut self, id: ChunkId) -> Option<&mut Piece> {
        self.pass()?.walker.chunks.get_mut(&id)
    }

    fn doing(&mut self, id: ChunkId) -> Option<&mut RunningStep> {
        self.piece(id)?.doing.as_mut()
    }

    pub(crate) fn pump_verify(&mut self, local: &mut Local) {
        let Some(pass) = self.pass.as_ref() else { return };
        match self.members_to_verify(local) {
            Ok(members) if members == pass.members => {}
            Ok(_) => return self.end_pass(local, Some("the connection to a replica was lost")),
            Err(why) => return self.end_pass(local, Some(&why.to_string())),
        }
        for id in pass.walker.chunks.keys().copied().collect::<Vec<ChunkId>>() {
            self.pump_piece(local, id);
        }
        while let Some(id) = self.begin_piece(local) {
            self.pump_piece(local, id);
        }
        let now = local.now;
        if self.pass.as_ref().is_some_and(|pass| pass.walker.chunks.is_empty() && !pass.wants_more(now)) {
            self.end_pass(local, None);
        }
    }

    /// Begins the next piece, if the resync window and the latency budget allow it.
    fn begin_piece(&mut self, local: &mut Local) -> Option<ChunkId> {
        let (now, window, id) = (local.now, local.chunk_window(), ChunkId(local.request_id()));
        let pass = self.pass.as_mut().filter(|pass| pass.wants_more(now))?;
        let room = pass.walker.room(now, &self.budget, self.budget.limit(window), window);
        let blocks = room.and_then(|_| pass.left.next_chunk())?;
        let steps = [VerifyStep::Compare { blocks, probe: false }].into();
        let (flaws, earlier) = (Flaws::new(), Flaws::new());
        let piece = Piece { blocks, doing: None, steps, flaws, earlier, repairs: 0 };
        pass.walker.begin(id, piece, Pace::at(now, &self.budget));
        pass.begun.get_or_insert(now);

        Some(id)
    }

    /// Runs the steps of a piece until a step has to wait or the piece is finished.
    fn pump_piece(&mut self, local: &mut Local, id: ChunkId) {
        let me = local.me.node;
        while !self.piece_waits(local, id) {
            let Some(pass) = self.pass() else { return };
            let quorum = pass.quorum();
            let Some(piece) = pass.walker.chunks.get_mut(&id) else { return };
            if let Some(done) = piece.doing.take() {
                match done.step {
                    VerifyStep::Compare { blocks, probe } => piece.judge(blocks, probe, &done),
                    VerifyStep::Vote(blocks) => piece.count_votes(blocks, me, quorum, &done),
                    _ => {}
                }
            }
            let may_repair = pass.mode != VerifyMode::Look && piece.repairs < REPAIRS_MAX;
            if piece.steps.is_empty() && may_repair && !piece.flaws.is_empty() {
                piece.plan_repair(me, quorum);
            }
            let Some(step) = piece.steps.pop_front() else {
                let ended = pass.walker.chunks.remove(&id);
                return pass.findings.extend(ended.into_iter().flat_map(|piece| piece.into_findings(me)));
            };
            self.begin_step(local, id, step);
        }
    }

    fn piece_waits(&self, local: &Local, id: ChunkId) -> bool {
        let doing = self.pass.as_ref().and_then(|pass| pass.walker.chunks.get(&id)?.doing.as_ref());
        doing.is_some_and(|doing| match doing.step {
            VerifyStep::Mend(blocks) | VerifyStep::Take(blocks, _) => {
                self.ops.values().any(|op| op.orphan && op.blocks == blocks)
            }
            _ => {
                let flushes = doing.flush.is_some_and(|ticket| !local.flusher.redeemed(ticket));
                flushes || doing.lock.is_some() || !doing.open.is_empty()
            }
        })
    }

    fn begin_step(&mut self, local: &mut Local, id: ChunkId, step: VerifyStep) {
        let (mut lock, mut granted, mut flush) = (None, false, None);
        if let VerifyStep::Copy { blocks, .. } | VerifyStep::Take(blocks, _) = step {
            self.mark_repair(local, blocks);
        }
        match step {
            VerifyStep::Compare { blocks, .. }
            | VerifyStep::Vote(blocks)
            | VerifyStep::Copy { blocks, .. } => {
                let (held, at_once) = lock_chunk(&mut self.locks, blocks, LockOwner::Piece(id));
                (lock, granted) = (Some(held), at_once);
            }
            VerifyStep::Mend(blocks) => self.mend(local, blocks),
            VerifyStep::Take(blocks, majority) => self.take_from(local, blocks, majority),
            VerifyStep::Flush => flush = Some(local.flusher.request()),
        }
        if let Some(piece) = self.piece(id) {
            let (open, differ, unreadable, checksums) = Default::default();
            debug_assert!(piece.doing.is_none(), "a piece runs two steps at once");
            piece.doing = Some(RunningStep { step, lock, flush, open, differ, unreadable, checksums });
        }
        if granted {
            self.piece_granted(local, id);
        }
        if flush.is_some() {
            let reign = local.reign();
            self.ask_members(local, id, None, VerifyQuery::Flush, |id| PeerMsg::Flush { reign, id });
        }
    }

    /// Called when a step gets its range lock: reads the step's blocks from the local disk.
    pub(super) fn piece_granted(&mut self, local: &mut Local, id: ChunkId) {
        let op = match self.doing(id).map(|doing| doing.step) {
            Some(VerifyStep::Compare { blocks, .. } | VerifyStep::Vote(blocks)) => {
                DiskOp::Read { blocks, digest: Digest::Hashes }
            }
            Some(VerifyStep::Copy { blocks, .. }) => DiskOp::Read { blocks, digest: Digest::Checksum },
            _ => return,
        };
        local.put_disk(op, DiskPurpose::Primary(PrimaryIo::Piece(id)), None);
    }

    /// The local read has completed: sends the step's messages, and only then releases the range lock.
    pub(super) fn piece_read(
        &mut self,
        local: &mut Local,
        id: ChunkId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let me = local.me.node;
        let Some(doing) = self.doing(id) else { return local.discard_read(result) };
        let (step, lock) = (doing.step, doing.lock.take());
        debug_assert!(lock.is_some(), "blocks to verify were read without their range lock");
        match result {
            Ok(DiskResult::Read { payload, all_zero, hashes }) => {
                self.send_step(local, id, step, (!all_zero).then_some(payload), &hashes);
                local.release(payload.buf);
            }
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(_) => doing.unreadable.push(me),
        }
        self.unlock_pieces(local, lock);
    }

    /// Sends the messages of a step. `content` is the data that was read, or `None` if it is all zeroes.
    fn send_step(
        &mut self,
        local: &mut Local,
        piece: ChunkId,
        step: VerifyStep,
        content: Option<Payload>,
        hashes: &[BlockHash],
    ) {
        let reign = local.reign();
        match step {
            VerifyStep::Compare { blocks, .. } | VerifyStep::Vote(blocks) => {
                let compare = |id| PeerMsg::Compare { reign, id, blocks, hashes: hashes.to_vec() };
                self.ask_members(local, piece, None, VerifyQuery::Compare, compare);
                if !matches!(step, VerifyStep::Compare { probe: false, .. }) {
                    self.ask_members(local, piece, None, VerifyQuery::Probe, |id| PeerMsg::ReadRequest {
                        reign,
                        id,
                        blocks,
                    });
                }
            }
            VerifyStep::Copy { blocks, to } => {
                self.ask_members(local, piece, Some(to), VerifyQuery::Copy, |id| match content {
                    Some(payload) => PeerMsg::Copy { reign, id, blocks, payload },
                    None => PeerMsg::CopyZero { reign, id, blocks },
                })
            }
            VerifyStep::Mend(_) | VerifyStep::Take(..) | VerifyStep::Flush => {}
        }
    }

    /// Sends a request to every member, or just to the member `only`, and records it as open in the piece's step.
    fn ask_members(
        &mut self,
        local: &mut Local,
        piece: ChunkId,
        only: Option<NodeId>,
        what: VerifyQuery,
        msg: impl Fn(u64) -> PeerMsg,
    ) {
        let members = self.pass().map(|pass| pass.members.clone()).unwrap_or_default();
        for (node, session) in members.into_iter().filter(|(node, _)| only.is_none_or(|one| one == *node)) {
            let request = local.request_id() | if what == VerifyQuery::Copy { REPAIR } else { 0 };
            if let Some(doing) = self.doing(piece) {
                doing.open.insert(request, (node, what));
            }
            local.send(session, msg(request));
        }
    }

    /// Handles a member's answer and returns true if it belongs to the pass. The caller releases the message's buffer.
    pub(super) fn verify_answered(&mut self, local: &mut Local, node: NodeId, msg: &PeerMsg) -> bool {
        let Some(pass) = self.pass() else { return false };
        let (request, what) = match msg {
            PeerMsg::CompareResult { id, .. } => (id, VerifyQuery::Compare),
            PeerMsg::ReadReply { id, .. } => (id, VerifyQuery::Probe),
            PeerMsg::CopyAck { id, .. } => (id, VerifyQuery::Copy),
            PeerMsg::FlushAck { id, .. } => (id, VerifyQuery::Flush),
            _ => return false,
        };
        let mut all = pass.walker.chunks.values_mut().filter_map(|piece| piece.doing.as_mut());
        let Some(doing) = all.find(|doing| doing.open.get(request) == Some(&(node, what))) else {
            return false;
        };
        doing.open.remove(request);
        match (msg, doing.step) {
            (
                PeerMsg::CompareResult { differ, .. },
                VerifyStep::Compare { blocks, .. } | VerifyStep::Vote(blocks),
            ) => {
                if differ.len() as u64 == blocks.count {
                    doing.differ.insert(node, differ.clone());
                } else {
                    self.end_pass(
                        local,
                        Some("a replica has answered for other blocks than it was asked for"),
                    );
                }
            }
            (PeerMsg::ReadReply { payload: None, .. }, _) => doing.unreadable.push(node),
            (PeerMsg::ReadReply { payload: Some(content), .. }, _) => {
                _ = doing.checksums.insert(node, content.crc)
            }
            _ => {}
        }
        true
    }

    /// Ends the pass, if there is one, and outputs its result. Answers that arrive later are ignored.
    pub(crate) fn end_pass(&mut self, local: &mut Local, interrupted: Option<&str>) {
        let Some(pass) = self.pass.take() else { return };
        self.verify_pace = pass.walker.pace();
        let undone = pass.walker.chunks.values().map(|piece| &piece.blocks).chain(pass.left.first());
        let until = undone.map(|blocks| blocks.start.0).min().unwrap_or(pass.end);
        let mut findings = pass.findings;
        findings.retain(|finding| finding.repaired || finding.blocks.start.0 < until);
        let interrupted = interrupted.map(str::to_owned);
        local.out.push_back(Output::Verified(Verified { until, findings, interrupted }));
        self.unlock_pieces(local, pass.walker.chunks.into_values().filter_map(|piece| piece.doing?.lock));
    }

    fn unlock_pieces(&mut self, local: &mut Local, locks: impl IntoIterator<Item = LockId>) {
        for lock in locks {
            for owner in self.locks.release(lock) {
                self.range_granted(local, owner);
            }
        }
    }
}
