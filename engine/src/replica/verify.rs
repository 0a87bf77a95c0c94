//! Verification: the primary compares its blocks with those of every other member, and repairs them if asked.
//!
//! It works one *pass* at a time, of a second or so. Whoever asks keeps the position and the findings, so nothing here
//! outlives a pass. It sends only what a resync and a repair send [R11, R20], and begins pieces as the latency budget
//! allows.
//!
//! A step holds the range lock, shared, from before it reads until its messages are sent. No write to its blocks is in
//! flight then, and a later one follows on the same session, where it waits for the member's disk lock [R7]. So both
//! sides are compared at the same write, no copy overtakes a write [R21], and no client waits for a member's answer.
//! That holds for one session: a pass ends with any change of a session or of the members.
//!
//! A member calls all blocks of a comparison different if it cannot read one of them. Such an answer is not believed:
//! the member is asked for the content, too, and without it for each block alone.
//!
//! A repair copies, flushes and compares again. Only what is equal after that counts as repaired. Its copies are marked
//! as repairs and leave no trace in an intent map, so no failover turns their direction (`follow.rs`).
//!
//! Where most replicas differ from the primary, a repair [by majority](VerifyMode::Majority) holds a *vote*: the
//! members send their content, and its checksums tell who agrees. The primary takes what more than half of the replicas
//! hold, as it takes a block that it cannot read, but without an intent. Without such a majority the block stays as it
//! is on every replica.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::types::{BlockRange, Nanos, NodeId};
use crate::wire::{BlockHash, Payload, PeerMsg, REPAIR, SessionId};

use super::chunk::CHUNK_BLOCKS;
use super::disk::Purpose;
use super::flusher::FlushTicket;
use super::io::{Digest, DiskErrorKind, DiskOp, DiskResult, Output};
use super::node_set::NodeSet;
use super::primary::{IS_PRIMARY, LockOwner};
use super::range_lock::LockId;
use super::{Replica, TICK};

/// For so long a pass begins pieces.
const PASS_TIME: Duration = Duration::from_secs(1);
/// With so many findings a pass begins no more pieces.
pub(super) const FINDINGS_MAX: usize = 1024;
/// After a longer pause between passes, what the budget has learnt counts for nothing.
const BUDGET_KEPT: Duration = Duration::from_secs(10);
/// A block that is unreadable here gets its content in the first repair, and can be copied in the second.
const REPAIRS_MAX: u8 = 2;

/// What a pass does where the copies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// It writes nothing.
    Look,
    /// The other members get the primary's content.
    Primary,
    /// The same, but for blocks in which most replicas differ from the primary: there a vote decides.
    Majority,
}

/// What is wrong with blocks of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// They are not what the primary holds. Of the primary: not what the majority holds.
    Differs,
    /// The disk reports an error for them.
    Unreadable,
}

/// Adjacent blocks of one copy with the same flaw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Whose copy.
    pub node: NodeId,
    /// Where.
    pub blocks: BlockRange,
    /// What was found.
    pub flaw: Flaw,
    /// It is gone, on stable storage.
    pub repaired: bool,
}

/// The end of a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// All that was asked for before this block is done.
    pub until: u64,
    /// In no order. Of blocks from `until` on only those that were repaired: no later pass finds them again.
    pub findings: Vec<Finding>,
    /// Why it was cut short, if it was.
    pub interrupted: Option<String>,
}

/// Names a piece. Never reused: a read for an ended pass may complete during the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PieceId(u64);

#[derive(Clone, Copy, Debug)]
enum Step {
    /// `probe`: members also say whether they can read the blocks.
    Compare {
        blocks: BlockRange,
        probe: bool,
    },
    Copy {
        blocks: BlockRange,
        to: NodeId,
    },
    /// Blocks that can't be read here are fetched from a member [R20].
    Mend(BlockRange),
    /// A comparison in which the members send their content, too.
    Vote(BlockRange),
    /// The blocks are fetched from one of these members.
    Take(BlockRange, NodeSet),
    Flush,
}

/// What a member is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Question {
    Compare,
    Probe,
    Copy,
    Flush,
}

/// A step under way.
#[derive(Debug)]
struct Doing {
    step: Step,
    /// Waited for or held, until the own read is back.
    lock: Option<LockId>,
    flush: Option<FlushTicket>,
    open: BTreeMap<u64, (NodeId, Question)>,
    differ: BTreeMap<NodeId, Vec<bool>>,
    unreadable: Vec<NodeId>,
    /// Of the content that members have sent.
    checksums: BTreeMap<NodeId, u32>,
}

/// By copy and block.
type Flaws = BTreeMap<(NodeId, u64), Flaw>;

/// At most a chunk of blocks, worked on one step after the other.
#[derive(Debug)]
struct Piece {
    blocks: BlockRange,
    doing: Option<Doing>,
    steps: VecDeque<Step>,
    /// What the last comparison found.
    flaws: Flaws,
    /// What those before a repair found.
    earlier: Flaws,
    repairs: u8,
}

/// A pass under way.
#[derive(Debug)]
pub(super) struct Pass {
    mode: VerifyMode,
    members: BTreeMap<NodeId, SessionId>,
    left: VecDeque<BlockRange>,
    end: u64,
    /// When its first piece began.
    begun: Option<Nanos>,
    pieces: BTreeMap<PieceId, Piece>,
    findings: Vec<Finding>,
}

impl Pass {
    fn wants_more(&self, now: Nanos) -> bool {
        let in_time = self.begun.is_none_or(|at| now.since(at) < PASS_TIME);
        in_time && !self.left.is_empty() && self.findings.len() < FINDINGS_MAX
    }

    /// How many members overrule the primary: more than half of the replicas.
    fn quorum(&self) -> usize {
        let replicas = self.members.len() + 1;
        if self.mode == VerifyMode::Majority { replicas / 2 + 1 } else { usize::MAX }
    }

    fn next_blocks(&mut self) -> Option<BlockRange> {
        let range = self.left.pop_front()?;
        let cut = range.end().min(range.start.0 + CHUNK_BLOCKS);
        if cut < range.end() {
            self.left.push_front(BlockRange::between(cut, range.end()));
        }
        Some(BlockRange::between(range.start.0, cut))
    }
}

impl Piece {
    /// Takes the answers to a comparison: notes what they prove, or asks more exactly.
    fn judge(&mut self, blocks: BlockRange, probed: bool, done: &Doing) {
        let unreadable = !done.unreadable.is_empty();
        if unreadable && blocks.count > 1 {
            let alone = blocks.iter().map(|start| BlockRange { start, count: 1 });
            return self.steps.extend(alone.map(|blocks| Step::Compare { blocks, probe: true }));
        }
        if !probed && done.differ.values().any(|flags| flags.iter().all(|differs| *differs)) {
            return self.steps.push_back(Step::Compare { blocks, probe: true });
        }
        for (node, flags) in &done.differ {
            let differing = blocks.iter().zip(flags).filter(|(_, differs)| **differs);
            self.flaws.extend(differing.map(|(block, _)| ((*node, block.0), Flaw::Differs)));
        }
        self.flaws.extend(done.unreadable.iter().map(|node| ((*node, blocks.start.0), Flaw::Unreadable)));
    }

    /// Takes the answers to a vote: `quorum` members that agree overrule the primary. Each block may have its own.
    fn count_votes(&mut self, blocks: BlockRange, me: NodeId, quorum: usize, done: &Doing) {
        let mut parties: BTreeMap<u32, Vec<NodeId>> = BTreeMap::new();
        for (node, checksum) in &done.checksums {
            if done.differ.get(node).is_some_and(|flags| flags.iter().all(|differs| *differs)) {
                parties.entry(*checksum).or_default().push(*node);
            }
        }
        if let Some(majority) = parties.into_values().find(|party| party.len() >= quorum) {
            self.steps.push_front(Step::Take(blocks, majority.into_iter().collect()));
            self.earlier.extend(blocks.iter().map(|block| ((me, block.0), Flaw::Differs)));
        } else if blocks.count > 1 {
            blocks.iter().for_each(|start| self.steps.push_front(Step::Vote(BlockRange { start, count: 1 })));
        }
    }

    /// A block in which `quorum` members differ goes to a vote, and is copied to none of them.
    fn plan_repair(&mut self, me: NodeId, quorum: usize) {
        let mut flaws = std::mem::take(&mut self.flaws);
        let against = |block: u64| {
            flaws.iter().filter(|((_, at), flaw)| *at == block && **flaw == Flaw::Differs).count()
        };
        let disputed = self.blocks.iter().filter(|block| against(block.0) >= quorum);
        let disputed: Flaws = disputed.map(|block| ((me, block.0), Flaw::Differs)).collect();
        flaws.retain(|(_, block), _| !disputed.contains_key(&(me, *block)));
        self.steps.extend(findings(&disputed, false).into_iter().map(|run| Step::Vote(run.blocks)));
        for Finding { node, blocks, .. } in findings(&flaws, false) {
            self.steps.push_back(if node == me {
                Step::Mend(blocks)
            } else {
                Step::Copy { blocks, to: node }
            });
        }
        self.steps.extend([Step::Flush, Step::Compare { blocks: self.blocks, probe: false }]);
        self.earlier.extend(flaws);
        self.repairs += 1;
    }

    fn into_findings(mut self, me: NodeId) -> Vec<Finding> {
        // A block that can't be read here was compared with nobody.
        let stays =
            |(node, block): (NodeId, u64)| [node, me].iter().any(|n| self.flaws.contains_key(&(*n, block)));
        // An outvoted primary that has not got the majority's content shows as members that differ.
        let is_disputed = |block: u64| self.flaws.keys().any(|(_, at)| *at == block);
        self.earlier.retain(|&(node, block), flaw| {
            !(stays((node, block)) || (node == me && *flaw == Flaw::Differs && is_disputed(block)))
        });
        [findings(&self.earlier, true), findings(&self.flaws, false)].concat()
    }
}

fn findings(flaws: &Flaws, repaired: bool) -> Vec<Finding> {
    let mut all: Vec<Finding> = Vec::new();
    for (&(node, block), &flaw) in flaws {
        match all.last_mut() {
            Some(last) if (last.node, last.flaw, last.blocks.end()) == (node, flaw, block) => {
                last.blocks.count += 1
            }
            _ => all.push(Finding { node, blocks: BlockRange::between(block, block + 1), flaw, repaired }),
        }
    }
    all
}

impl Replica {
    /// Begins a pass over these blocks, which ascend. Ends with [`Output::Verified`], often before the blocks do.
    ///
    /// # Errors
    /// A sentence that says why this can't be done now.
    pub fn begin_verify(
        &mut self,
        now: Nanos,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
    ) -> Result<(), String> {
        self.advance(now, true);
        let members = self.members_to_verify()?;
        let inside = ranges.iter().all(|range| range.count > 0 && self.geometry.contains_blocks(*range));
        if !inside || ranges.windows(2).any(|pair| pair[0].end() > pair[1].start.0) {
            return Err("the blocks to verify are out of order, or not in the volume yet".into());
        }
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        if primary.pass.is_some() {
            return Err("earlier blocks are still being verified".into());
        }
        if primary.piece_begun.is_none_or(|at| now.since(at) > BUDGET_KEPT) {
            primary.budget.begin(now);
        }
        let end = ranges.last().map_or(0, BlockRange::end);
        let (left, pieces) = (ranges.into(), BTreeMap::new());
        primary.pass = Some(Pass { mode, members, left, end, begun: None, pieces, findings: Vec::new() });
        self.maintain();
        Ok(())
    }

    /// The sessions to all other replicas, if each of them should hold what this one does.
    fn members_to_verify(&self) -> Result<BTreeMap<NodeId, SessionId>, &'static str> {
        let primary = self.primary.as_ref().filter(|_| self.serving() && self.stop.is_no());
        if !primary.ok_or("the primary does not serve")?.unequal.is_empty() {
            return Err("the copies are still being made equal after a change of primary");
        }
        if self.missing_slots().iter().next().is_some() {
            return Err("a replica is not in sync");
        }
        let session = |node: NodeId| Some((node, self.reported_session(node)?));
        let members: Option<_> = self.other_members().iter().map(|member| session(member.node)).collect();
        members.ok_or("a replica is not connected")
    }

    fn pass(&mut self) -> Option<&mut Pass> {
        self.primary.as_mut()?.pass.as_mut()
    }

    fn piece(&mut self, id: PieceId) -> Option<&mut Piece> {
        self.pass()?.pieces.get_mut(&id)
    }

    fn doing(&mut self, id: PieceId) -> Option<&mut Doing> {
        self.piece(id)?.doing.as_mut()
    }

    pub(super) fn pump_verify(&mut self) {
        let Some(pass) = self.primary.as_ref().and_then(|p| p.pass.as_ref()) else { return };
        match self.members_to_verify() {
            Ok(members) if members == pass.members => {}
            Ok(_) => return self.end_pass(Some("the connection to a replica was lost")),
            Err(why) => return self.end_pass(Some(why)),
        }
        for id in pass.pieces.keys().copied().collect::<Vec<PieceId>>() {
            self.pump_piece(id);
        }
        while let Some(id) = self.begin_piece() {
            self.pump_piece(id);
        }
        let now = self.now;
        if self.pass().is_some_and(|pass| pass.pieces.is_empty() && !pass.wants_more(now)) {
            self.end_pass(None);
        }
    }

    /// One more piece, if window and budget have room for it.
    fn begin_piece(&mut self) -> Option<PieceId> {
        let (now, window, id) = (self.now, self.chunk_window(), PieceId(self.request_id()));
        let primary = self.primary.as_mut()?;
        let pass = primary.pass.as_mut().filter(|pass| pass.wants_more(now))?;
        let room = match primary.budget.limit(window) {
            0 => pass.pieces.is_empty() && primary.piece_begun.is_none_or(|at| at.after(TICK) <= now),
            limit => pass.pieces.len() < limit,
        };
        let blocks = room.then(|| pass.next_blocks())??;
        let steps = [Step::Compare { blocks, probe: false }].into();
        let (flaws, earlier) = (Flaws::new(), Flaws::new());
        pass.pieces.insert(id, Piece { blocks, doing: None, steps, flaws, earlier, repairs: 0 });
        pass.begun.get_or_insert(now);
        primary.piece_begun = Some(now);
        Some(id)
    }

    /// Goes on with a piece until it has to wait, or is done.
    fn pump_piece(&mut self, id: PieceId) {
        let me = self.me.node;
        while !self.piece_waits(id) {
            let Some(pass) = self.pass() else { return };
            let quorum = pass.quorum();
            let Some(piece) = pass.pieces.get_mut(&id) else { return };
            if let Some(done) = piece.doing.take() {
                match done.step {
                    Step::Compare { blocks, probe } => piece.judge(blocks, probe, &done),
                    Step::Vote(blocks) => piece.count_votes(blocks, me, quorum, &done),
                    _ => {}
                }
            }
            let may_repair = pass.mode != VerifyMode::Look && piece.repairs < REPAIRS_MAX;
            if piece.steps.is_empty() && may_repair && !piece.flaws.is_empty() {
                piece.plan_repair(me, quorum);
            }
            let Some(step) = piece.steps.pop_front() else {
                let ended = pass.pieces.remove(&id);
                return pass.findings.extend(ended.into_iter().flat_map(|piece| piece.into_findings(me)));
            };
            self.begin_step(id, step);
        }
    }

    fn piece_waits(&self, id: PieceId) -> bool {
        let Some(primary) = &self.primary else { return false };
        let doing = primary.pass.as_ref().and_then(|pass| pass.pieces.get(&id)?.doing.as_ref());
        doing.is_some_and(|doing| match doing.step {
            Step::Mend(blocks) | Step::Take(blocks, _) => {
                primary.ops.values().any(|op| op.orphan && op.blocks == blocks)
            }
            _ => {
                let flushes = doing.flush.is_some_and(|ticket| !self.flusher.redeemed(ticket));
                flushes || doing.lock.is_some() || !doing.open.is_empty()
            }
        })
    }

    fn begin_step(&mut self, id: PieceId, step: Step) {
        let primary = self.primary.as_mut().expect(IS_PRIMARY);
        let (mut lock, mut granted, mut flush) = (None, false, None);
        match step {
            Step::Compare { blocks, .. } | Step::Vote(blocks) | Step::Copy { blocks, .. } => {
                let (held, at_once) = primary.locks.acquire(blocks, false, LockOwner::Piece(id));
                (lock, granted) = (Some(held), at_once);
            }
            Step::Mend(blocks) => self.mend(blocks),
            Step::Take(blocks, majority) => self.take_from(blocks, majority),
            Step::Flush => flush = Some(self.flusher.request()),
        }
        if let Some(piece) = self.piece(id) {
            let (open, differ, unreadable, checksums) = Default::default();
            piece.doing = Some(Doing { step, lock, flush, open, differ, unreadable, checksums });
        }
        if granted {
            self.piece_granted(id);
        }
        if flush.is_some() {
            let reign = self.reign();
            self.ask_members(id, None, Question::Flush, |id| PeerMsg::Flush { reign, id });
        }
    }

    /// The range lock is held: read.
    pub(super) fn piece_granted(&mut self, id: PieceId) {
        let op = match self.doing(id).map(|doing| doing.step) {
            Some(Step::Compare { blocks, .. } | Step::Vote(blocks)) => {
                DiskOp::Read { blocks, digest: Digest::Hashes }
            }
            Some(Step::Copy { blocks, .. }) => DiskOp::Read { blocks, digest: Digest::Checksum },
            _ => return,
        };
        self.put_disk(op, Purpose::Piece(id), None);
    }

    /// The own read is back: ask, and only then let writes in.
    pub(super) fn piece_read(&mut self, id: PieceId, result: Result<DiskResult, DiskErrorKind>) {
        let me = self.me.node;
        let Some(doing) = self.doing(id) else { return self.discard_read(result) };
        let (step, lock) = (doing.step, doing.lock.take());
        match result {
            Ok(DiskResult::Read { payload, all_zero, hashes }) => {
                self.send_step(id, step, (!all_zero).then_some(payload), &hashes);
                self.release(payload.buf);
            }
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(_) => doing.unreadable.push(me),
        }
        self.unlock_pieces(lock);
    }

    /// `content`: what was read, unless it is all zeroes.
    fn send_step(&mut self, piece: PieceId, step: Step, content: Option<Payload>, hashes: &[BlockHash]) {
        let reign = self.reign();
        match step {
            Step::Compare { blocks, .. } | Step::Vote(blocks) => {
                let compare = |id| PeerMsg::Compare { reign, id, blocks, hashes: hashes.to_vec() };
                self.ask_members(piece, None, Question::Compare, compare);
                if !matches!(step, Step::Compare { probe: false, .. }) {
                    self.ask_members(piece, None, Question::Probe, |id| PeerMsg::ReadRequest {
                        reign,
                        id,
                        blocks,
                    });
                }
            }
            Step::Copy { blocks, to } => {
                self.ask_members(piece, Some(to), Question::Copy, |id| match content {
                    Some(payload) => PeerMsg::Copy { reign, id, blocks, payload },
                    None => PeerMsg::CopyZero { reign, id, blocks },
                })
            }
            Step::Mend(_) | Step::Take(..) | Step::Flush => {}
        }
    }

    /// Asks every member, or `only` one.
    fn ask_members(
        &mut self,
        piece: PieceId,
        only: Option<NodeId>,
        what: Question,
        msg: impl Fn(u64) -> PeerMsg,
    ) {
        let members = self.pass().map(|pass| pass.members.clone()).unwrap_or_default();
        for (node, session) in members.into_iter().filter(|(node, _)| only.is_none_or(|one| one == *node)) {
            let request = self.request_id() | if what == Question::Copy { REPAIR } else { 0 };
            if let Some(doing) = self.doing(piece) {
                doing.open.insert(request, (node, what));
            }
            self.send(session, msg(request));
        }
    }

    /// Takes a member's answer if it is one to a pass. The caller releases what it carries.
    pub(super) fn verify_answered(&mut self, node: NodeId, msg: &PeerMsg) -> bool {
        let Some(pass) = self.pass() else { return false };
        let (request, what) = match msg {
            PeerMsg::CompareResult { id, .. } => (id, Question::Compare),
            PeerMsg::ReadReply { id, .. } => (id, Question::Probe),
            PeerMsg::CopyAck { id, .. } => (id, Question::Copy),
            PeerMsg::FlushAck { id, .. } => (id, Question::Flush),
            _ => return false,
        };
        let mut all = pass.pieces.values_mut().filter_map(|piece| piece.doing.as_mut());
        let Some(doing) = all.find(|doing| doing.open.get(request) == Some(&(node, what))) else {
            return false;
        };
        doing.open.remove(request);
        match (msg, doing.step) {
            (PeerMsg::CompareResult { differ, .. }, Step::Compare { blocks, .. } | Step::Vote(blocks)) => {
                if differ.len() as u64 == blocks.count {
                    doing.differ.insert(node, differ.clone());
                } else {
                    self.end_pass(Some("a replica has answered for other blocks than it was asked for"));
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

    /// Ends the pass, if there is one. Answers that are still to come count for nothing.
    pub(super) fn end_pass(&mut self, interrupted: Option<&str>) {
        let Some(pass) = self.primary.as_mut().and_then(|p| p.pass.take()) else { return };
        let undone = pass.pieces.values().map(|piece| &piece.blocks).chain(pass.left.front());
        let until = undone.map(|blocks| blocks.start.0).min().unwrap_or(pass.end);
        let mut findings = pass.findings;
        findings.retain(|finding| finding.repaired || finding.blocks.start.0 < until);
        let interrupted = interrupted.map(str::to_owned);
        self.out.push_back(Output::Verified(Verified { until, findings, interrupted }));
        self.unlock_pieces(pass.pieces.into_values().filter_map(|piece| piece.doing?.lock));
    }

    fn unlock_pieces(&mut self, locks: impl IntoIterator<Item = LockId>) {
        for lock in locks {
            for owner in self.primary.as_mut().expect(IS_PRIMARY).locks.release(lock) {
                self.range_granted(owner);
            }
        }
    }
}
