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
//! If a member cannot read a range, each block is compared separately: the kernel merges neighbouring reads, so a bad
//! sector also fails the reads of intact ranges. A member of an earlier release answers a failed read by "all blocks
//! differ". So that answer is checked: the member is also asked for the content.
//!
//! A repair copies, flushes and compares again. Only blocks that are equal after that count as repaired. Its copies are
//! marked as repairs and set no intent bit, so a failover cannot reverse their direction (`secondary/mod.rs`).
//!
//! Where most replicas differ from the primary, a repair [by majority](VerifyMode::Majority) holds a *vote*: the
//! members send their content, and its hashes show which members agree. If more than half of all replicas agree, the
//! primary fetches their content as in a read repair, but sets no intent bit. Without such a majority, the block stays
//! unchanged on every replica.
//!
//! With checksums, every pass heals the copies that they show to be wrong, and fills in the sums that are unknown
//! [C12]. The caller leaves out the ranges that are holes on all replicas. The pass *surveys* the gaps between its
//! ranges, and also verifies the holes whose sums say that they should hold data [C11].

mod piece;

use std::collections::BTreeMap;
use std::time::Duration;

use self::piece::{Piece, Policy, RunningStep, VerifyQuery, VerifyStep};
use super::repair::Cause;
use super::{LockOwner, Primary};
use crate::replica::error::CommandError;
use crate::replica::io::{
    Digest, DiskErrorKind, DiskOp, DiskResult, EXTENTS_MAX, FlawedRange, Output, Verified, VerifyMode,
};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo, Summed};
use crate::replica::local::ids::ChunkId;
use crate::replica::local::range_lock::LockId;
use crate::replica::walker::{Pace, Ranges, Walker, lock_chunk};
use crate::types::{BlockRange, BlockSums, Nanos, NodeId, STORE_START};
use crate::wire::{BLOCK_HASH_LEN, BlockHash, Payload, PeerMsg, REPAIR, SessionId, VERIFYING};

/// A pass begins no new pieces once it has run for this long.
const PASS_TIME_MAX: Duration = Duration::from_secs(1);
/// A pass begins no new pieces once it has this many findings.
pub(crate) const FINDINGS_MAX: usize = 1024;
/// If the previous pass began its last piece longer ago than this, a new pass resets the limit on pieces in flight. A
/// piece is a range of at most one chunk.
const BUDGET_KEPT: Duration = Duration::from_secs(10);
/// The most blocks in one survey: 1 GiB.
const SURVEY_BLOCKS_MAX: u64 = 1 << 18;
/// Sent in place of the hash of a block that fails on the primary, so that no member takes that content for right [C6].
const NO_HASH: BlockHash = [0xff; BLOCK_HASH_LEN];

/// A verification pass in progress.
#[derive(Debug)]
pub(super) struct Pass {
    policy: Policy,
    members: BTreeMap<NodeId, SessionId>,
    left: Ranges,
    /// Below this block, `left` and the pieces hold everything that is to be verified.
    surveyed: u64,
    /// The survey in flight.
    survey: Option<(ChunkId, BlockRange)>,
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

    /// The blocks to survey before the next piece begins. A store has no holes.
    fn gap(&self) -> Option<BlockRange> {
        let next = self.left.first()?.start.0;
        let has_gap = self.policy.has_checksums && (self.surveyed + 1..STORE_START).contains(&next);
        has_gap.then(|| BlockRange::between(self.surveyed, next.min(self.surveyed + SURVEY_BLOCKS_MAX)))
    }

    /// Adds those of the surveyed `blocks` to the pass that are not known to be true holes.
    fn take_survey(&mut self, blocks: BlockRange, result: Result<DiskResult, DiskErrorKind>) {
        let Ok(DiskResult::Extents(found)) = result else {
            self.surveyed = blocks.end();
            return self.left.prepend(blocks);
        };
        self.surveyed += found.iter().map(|stretch| stretch.count).sum::<u64>();
        let mut end = self.surveyed;
        for stretch in found.iter().rev() {
            if !stretch.hole {
                self.left.prepend(BlockRange::between(end - stretch.count, end));
            }
            end -= stretch.count;
        }
    }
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
        let surveyed = ranges.first().map_or(0, |first| first.start.0);
        let has_checksums = local.settings().checksums;
        let policy = Policy { me: local.me.node, mode, replicas: members.len() + 1, has_checksums };
        let left = Ranges::new(ranges);
        let walker = Walker::new(self.verify_pace);
        self.pass = Some(Pass {
            policy,
            members,
            left,
            surveyed,
            survey: None,
            end,
            begun: None,
            walker,
            findings: Vec::new(),
        });
        Ok(())
    }

    /// The sessions to all other replicas, or why a verification cannot run. All replicas must be connected and in
    /// sync.
    fn members_to_verify(&self, local: &Local) -> Result<BTreeMap<NodeId, SessionId>, CommandError> {
        if !self.may_start(local) || !local.stop.is_no() {
            return Err(CommandError::NotServing);
        }
        if !self.unequal.is_empty() || local.sums.has_doubt() {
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
            Ok(_) if pass.policy.has_checksums != local.settings().checksums => {
                return self.end_pass(local, Some("checksums were turned on or off"));
            }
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
        if self.pass.as_ref().is_some_and(|pass| {
            pass.walker.chunks.is_empty() && pass.survey.is_none() && !pass.wants_more(now)
        }) {
            self.end_pass(local, None);
        }
    }

    /// Begins the next piece, if the resync window and the latency budget allow it.
    fn begin_piece(&mut self, local: &mut Local) -> Option<ChunkId> {
        let now = local.now;
        let window = local.chunk_window();
        let id = ChunkId(local.request_id());
        let pass = self.pass.as_mut().filter(|pass| pass.wants_more(now) && pass.survey.is_none())?;
        if let Some(blocks) = pass.gap() {
            pass.survey = Some((id, blocks));
            pass.begun = pass.begun.or(Some(now));
            let op = DiskOp::Extents { blocks, max: EXTENTS_MAX };
            local.put_disk(op, DiskPurpose::Primary(PrimaryIo::Piece(id)), None);
            return None;
        }
        let room = pass.walker.room(now, &self.budget, self.budget.limit(window), window);
        let blocks = room.and_then(|_| pass.left.next_chunk())?;
        pass.surveyed = pass.surveyed.max(blocks.end());
        pass.walker.begin(id, Piece::new(blocks), Pace::at(now, &self.budget));
        pass.begun.get_or_insert(now);
        Some(id)
    }

    /// Runs the steps of a piece until a step has to wait or the piece is finished.
    fn pump_piece(&mut self, local: &mut Local, id: ChunkId) {
        let me = local.me.node;
        while !self.piece_waits(local, id) {
            let Some(pass) = self.pass() else { return };
            let policy = pass.policy;
            let Some(piece) = pass.walker.chunks.get_mut(&id) else { return };
            if let Some(done) = piece.doing.take() {
                match done.step {
                    VerifyStep::Compare { blocks, probe } => {
                        done.fill_sums(local, blocks);
                        piece.judge(blocks, probe, policy, &done);
                    }
                    VerifyStep::Vote(blocks) => piece.count_votes(blocks, policy, &done),
                    _ => {}
                }
            }
            if piece.steps.is_empty() {
                piece.plan_repair(policy);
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
            VerifyStep::Mend(blocks) | VerifyStep::Heal(blocks) | VerifyStep::Take(blocks, _) => {
                self.repairs.has(blocks)
            }
            _ => {
                let flushes = doing.flush.is_some_and(|ticket| !local.flusher.redeemed(ticket));
                let saves = doing.sums.is_some_and(|ticket| !local.sums.redeemed(ticket));
                flushes || saves || doing.lock.is_some() || !doing.open.is_empty()
            }
        })
    }

    fn begin_step(&mut self, local: &mut Local, id: ChunkId, step: VerifyStep) {
        let mut lock = None;
        let mut granted = false;
        let mut flush = None;
        if let VerifyStep::Copy { blocks, .. } | VerifyStep::Take(blocks, _) = step {
            self.mark_repair(local, blocks);
        }
        match step {
            VerifyStep::Compare { blocks, .. }
            | VerifyStep::Vote(blocks)
            | VerifyStep::Copy { blocks, .. } => {
                let (held, at_once) = lock_chunk(&mut self.locks, blocks, LockOwner::Piece(id));
                lock = Some(held);
                granted = at_once;
            }
            VerifyStep::Mend(blocks) => self.repair_from_member(local, blocks, Cause::Suspect),
            VerifyStep::Heal(blocks) => _ = self.repair(local, blocks, Cause::Suspect),
            VerifyStep::Take(blocks, majority) => {
                self.repair_from_member(local, blocks, Cause::Outvoted(majority))
            }
            VerifyStep::Flush => flush = Some(local.flusher.request()),
        }
        if let Some(piece) = self.piece(id) {
            debug_assert!(piece.doing.is_none(), "a piece runs two steps at once");
            let sums = flush.and_then(|_| local.sums.save(piece.blocks));
            piece.doing = Some(RunningStep {
                step,
                lock,
                flush,
                sums,
                open: Default::default(),
                differ: Default::default(),
                unreadable: Default::default(),
                ballots: Default::default(),
                checks: Default::default(),
            });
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
            Some(VerifyStep::Copy { blocks, .. }) => DiskOp::Read { blocks, digest: Digest::ForPeer },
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
        checks: &[BlockSums],
    ) {
        if let Some(pass) = self.pass()
            && let Some((_, blocks)) = pass.survey.take_if(|(survey, _)| *survey == id)
        {
            return pass.take_survey(blocks, result);
        }
        let me = local.me.node;
        let Some(doing) = self.doing(id) else { return local.discard_read(result) };
        let step = doing.step;
        let lock = doing.lock.take();
        debug_assert!(lock.is_some(), "blocks to verify were read without their range lock");
        match result {
            Ok(DiskResult::Read { payload, all_zero, mut hashes }) => {
                doing.checks.insert(me, checks.to_vec());
                let failing = hashes.iter_mut().zip(checks).filter(|(_, check)| check.fails());
                failing.for_each(|(hash, _)| *hash = NO_HASH);
                if matches!(step, VerifyStep::Compare { .. }) || !checks.iter().any(BlockSums::fails) {
                    self.send_step(local, id, step, (!all_zero).then_some(payload), &hashes);
                }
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
                    let wants_sums = local.settings().checksums && matches!(step, VerifyStep::Compare { .. });
                    self.ask_members(local, piece, None, VerifyQuery::Probe, |id| {
                        if wants_sums {
                            PeerMsg::SumsRequest { reign, id, blocks }
                        } else {
                            PeerMsg::ReadRequest { reign, id, blocks }
                        }
                    });
                }
            }
            VerifyStep::Copy { blocks, to } => {
                self.ask_members(local, piece, Some(to), VerifyQuery::Copy, |id| match content {
                    Some(payload) => PeerMsg::Copy { reign, id, blocks, payload },
                    None => PeerMsg::CopyZero { reign, id, blocks },
                })
            }
            VerifyStep::Mend(_) | VerifyStep::Heal(_) | VerifyStep::Take(..) | VerifyStep::Flush => {}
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
            let flag = match what {
                VerifyQuery::Compare => VERIFYING,
                VerifyQuery::Copy => REPAIR,
                VerifyQuery::Probe | VerifyQuery::Ballot | VerifyQuery::Flush => 0,
            };
            let request = local.request_id() | flag;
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
            PeerMsg::ReadReply { id, payload: None, .. } if id & VERIFYING != 0 => (id, VerifyQuery::Compare),
            PeerMsg::ReadReply { id, .. } | PeerMsg::SumsReply { id, .. } => (id, VerifyQuery::Probe),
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
            (PeerMsg::ReadReply { .. }, VerifyStep::Compare { blocks, .. } | VerifyStep::Vote(blocks))
                if what == VerifyQuery::Compare =>
            {
                // The member has confirmed none of the blocks, so none gets its sum from this comparison [C12].
                doing.differ.insert(node, blocks.iter().map(|_| true).collect());
                doing.unreadable.push(node);
            }
            (PeerMsg::SumsReply { sums, .. }, _) if sums.is_empty() => doing.unreadable.push(node),
            (PeerMsg::SumsReply { sums, .. }, _) => _ = doing.checks.insert(node, sums.clone()),
            (PeerMsg::ReadReply { payload: None, .. }, _) => doing.unreadable.push(node),
            (PeerMsg::ReadReply { payload: Some(content), .. }, VerifyStep::Vote(blocks))
                if u64::from(content.len) == blocks.count * u64::from(local.geometry.block_size()) =>
            {
                doing.open.insert(*request, (node, VerifyQuery::Ballot));
                local.put_disk(DiskOp::SumsOf(*content), DiskPurpose::SumsOf(Summed::Ballot(*request)), None);
            }
            _ => {}
        }
        true
    }

    /// Handles the sums of the content that a member has sent for a vote.
    pub(crate) fn ballot_summed(&mut self, request: u64, sums: &[u32]) {
        let pieces = self.pass().into_iter().flat_map(|pass| pass.walker.chunks.values_mut());
        for doing in pieces.filter_map(|piece| piece.doing.as_mut()) {
            doing.ballots.extend(doing.open.remove(&request).map(|(node, _)| (node, sums.to_vec())));
        }
    }

    /// Ends the pass, if there is one, and outputs its result. Answers that arrive later are ignored.
    pub(crate) fn end_pass(&mut self, local: &mut Local, interrupted: Option<&str>) {
        let Some(pass) = self.pass.take() else { return };
        self.verify_pace = pass.walker.pace();
        let gap = pass.gap();
        let undone =
            pass.walker.chunks.values().map(|piece| &piece.blocks).chain(pass.left.first()).chain(&gap);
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
