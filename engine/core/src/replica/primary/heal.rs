//! Heals blocks that fail their checksum on the primary (docs/internals/checksums.md).
//!
//! A heal belongs to a request, and holds that request's range lock exclusively. A resync, a verification and the sweep
//! start a read without a client for it. The heal reads the blocks again, asks every connected replica for its sums,
//! and then takes the failing blocks one by one: `remedy.rs` says whether the content stays or is fetched. Without a
//! remedy, a block in doubt is adopted [C3], and any other block is listed as bad [C7].
//!
//! Fetched content that has the recorded sum is written only here, and without an intent bit, so that a crash puts no
//! further blocks in doubt. Any other content is written like a client's write, because the other replicas may lack it.

use std::collections::BTreeMap;
use std::time::Duration;

use smallvec::smallvec;

use super::read::{READ_AGAIN_MAX, edges};
use super::remedy::{self, Remedy, Standing, Testimony};
use super::{Op, Planned, Primary, Stage, WritePlan};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{
    ClientError, ClientOp, Digest, DiskErrorKind, DiskOp, DiskResult, Mismatch, ReplyData,
};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo, Summed};
use crate::replica::local::ids::OpId;
use crate::replica::sums::SumsTicket;
use crate::types::{BlockIndex, BlockRange, BlockSums, Nanos, NodeId, STORE_START, Sum, SuperblockTrust};
use crate::wire::{Payload, PeerMsg, SessionId, UNCHECKED};

/// How long a heal waits for the answer of a replica outside the ack set. For a block in doubt, it also waits until so
/// long after the start of the reign for such a replica to connect [C3].
const OUTSIDER_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to another replica.
#[derive(Clone, Copy, Debug)]
struct Asked {
    session: SessionId,
    request: u64,
    since: Nanos,
}

/// What another replica has said about the blocks of a piece.
#[derive(Debug)]
struct Answer {
    same_boot: bool,
    sums: Vec<BlockSums>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The request waits for its lock, or a local read is in flight.
    Read,
    Judge,
    /// The next block is being fetched, and must have this sum.
    Fetch(NodeId, Asked, Sum),
    /// The sums of the content for the next block are being computed, and one must be this sum. The content comes from
    /// this node, or else from outside the cluster.
    Prove(Option<NodeId>, Sum),
    /// The next block is being read, to be accepted as it is.
    Accept,
    /// The next block is being written, with content that has this sum.
    Write {
        sum: Sum,
        is_local: bool,
        outcome: Mismatch,
    },
    /// All blocks are judged, and the list of bad blocks is becoming stable.
    Save(Option<SumsTicket>),
}

/// A heal in progress.
#[derive(Debug)]
pub(super) struct Heal {
    /// The blocks that are judged now, and the results of their check.
    piece: BlockRange,
    own: Vec<BlockSums>,
    /// The table that `own` comes from. Its results are void once checksums have been turned off.
    generation: Option<u64>,
    /// Adjacent blocks that were healed, and are to be reported as one event.
    healed: Option<BlockRange>,
    /// The index in `own` of the next block to judge.
    next: usize,
    /// A stack of the pieces that come afterwards.
    later: Vec<BlockRange>,
    asked: BTreeMap<NodeId, (Asked, Option<Answer>)>,
    step: Step,
    /// The plan of the write whose partial blocks have failed. `None` for a read.
    pub(super) resume: Option<WritePlan>,
    /// The content that was fetched or offered for the next block.
    pub(super) content: Option<Payload>,
    /// An operator accepts the blocks that nobody can heal.
    accepts: bool,
    has_bad: bool,
}

impl Heal {
    fn new(piece: BlockRange, accepts: bool) -> Box<Self> {
        let (own, later, asked) = Default::default();
        Box::new(Self {
            piece,
            own,
            generation: None,
            healed: None,
            next: 0,
            later,
            asked,
            step: Step::Read,
            resume: None,
            content: None,
            accepts,
            has_bad: false,
        })
    }

    /// True while a block is written only to this replica.
    pub(super) fn writes_locally(&self) -> bool {
        matches!(self.step, Step::Write { is_local: true, .. })
    }

    /// When the request was sent that `node` has not answered yet.
    pub(super) fn waits_for(&self, node: NodeId) -> Option<Nanos> {
        match (self.step, self.asked.get(&node)) {
            (Step::Fetch(from, asked, _), _) if from == node => Some(asked.since),
            (Step::Judge, Some((asked, None))) => Some(asked.since),
            _ => None,
        }
    }

    fn block(&self) -> BlockRange {
        BlockIndex(self.piece.start.0 + self.next as u64).range()
    }

    /// Continues with the first half of what is left of the piece, and queues the second. False for a single block.
    fn halve(&mut self) -> bool {
        let (start, end) = (self.block().start.0, self.piece.end());
        if self.piece.count > 1 {
            let middle = start.midpoint(end + 1);
            self.later.extend((middle < end).then(|| BlockRange::between(middle, end)));
            self.later.push(BlockRange::between(start, middle));
        }
        self.piece.count > 1
    }

    /// Counts the next block as healed.
    fn note_healed(&mut self, local: &mut Local) {
        match &mut self.healed {
            Some(run) if run.end() == self.piece.start.0 + self.next as u64 => run.count += 1,
            _ => {
                self.report_healed(local);
                self.healed = Some(self.block());
            }
        }
    }

    fn report_healed(&mut self, local: &mut Local) {
        self.healed.take().into_iter().for_each(|run| local.report_mismatch(run, Mismatch::Healed));
    }

    /// Stops counting on `node` for the next block.
    fn pass_over(&mut self, node: NodeId) {
        if let Some((_, Some(answer))) = self.asked.get_mut(&node) {
            answer.sums[self.next] = BlockSums::NOTHING;
        }
        self.step = Step::Judge;
    }
}

impl Primary {
    fn heal(&mut self, id: OpId) -> &mut Heal {
        self.ops.get_mut(&id).and_then(|op| op.heal.as_deref_mut()).expect("a heal is under way")
    }

    /// True if a heal without a client may begin. It may write, so none begins once the requests have drained.
    pub(super) fn may_heal(&self, local: &Local) -> bool {
        let works = local.config_usable() && local.failure.is_none() && local.stop.may_serve();
        self.serving() && works && self.handover.lets_requests_run()
    }

    /// Begins a heal without a client, and returns the id of its request. The caller has asked [`Self::may_heal`].
    pub(super) fn heal_in_background(
        &mut self,
        local: &mut Local,
        blocks: BlockRange,
        accepts: bool,
    ) -> OpId {
        let id = self.add_orphan(local, blocks);
        self.queue.pop_back(); // a heal starts at once, and without a lease
        self.ops.get_mut(&id).expect("it was just added").heal = Some(Heal::new(blocks, accepts));
        self.lock_exclusively(local, id);
        id
    }

    /// Begins the heal of a bad block, for which `content` is tried if no replica has a remedy.
    pub(crate) fn offer(&mut self, local: &mut Local, block: BlockRange, content: Payload) {
        let fits = content.len == local.geometry.block_size() && block.start.0 < local.geometry.blocks();
        if !(fits && local.sums.is_given_up(block) && self.may_heal(local) && self.handover.is_none()) {
            return local.release(content.buf);
        }
        let id = self.heal_in_background(local, block, false);
        self.heal(id).content = Some(content);
    }

    /// Begins the heal of a read of which some blocks have failed.
    pub(super) fn heal_read(&mut self, local: &mut Local, id: OpId) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        if op.heals > READ_AGAIN_MAX {
            return self.read_not_kept(local, id);
        }
        op.heal = Some(Heal::new(op.blocks, false));
        self.lock_exclusively(local, id);
    }

    /// Begins the heal of the partial blocks of part `n` of a write [C10]. The write keeps its place among the writes.
    pub(super) fn heal_edges(&mut self, local: &mut Local, id: OpId, n: usize) {
        let op = self.ops.get_mut(&id).expect("the request of a fill exists");
        if op.heals > READ_AGAIN_MAX + op.plan.len() {
            return self.begin_edge_repair(local, id, n);
        }
        let mut heal = Heal::new(op.blocks, false);
        (heal.later, heal.resume) = (edges(&op.plan[n]), Some(std::mem::take(&mut op.plan)));
        (op.heal, op.stage) = (Some(heal), Stage::Heal);
        self.healing.push(id);
        self.next_piece(local, id);
    }

    /// Called when the request of a heal has its exclusive lock.
    pub(super) fn begin_heal(&mut self, local: &mut Local, id: OpId) {
        self.ops.get_mut(&id).expect("a granted request exists").stage = Stage::Heal;
        self.healing.push(id);
        read(local, id, self.heal(id).piece, Digest::Sums);
    }

    fn next_piece(&mut self, local: &mut Local, id: OpId) {
        let blocks = self.ops[&id].blocks;
        let heal = self.heal(id);
        heal.report_healed(local);
        if let Some(piece) = heal.later.pop() {
            (heal.piece, heal.next, heal.step) = (piece, 0, Step::Read);
            heal.asked.clear();
            return read(local, id, piece, Digest::Sums);
        }
        heal.step = Step::Save(if heal.has_bad { local.sums.save(blocks) } else { None });
        self.advance_heal(local, id);
    }

    /// Handles a local read of a heal.
    pub(super) fn heal_read_done(
        &mut self,
        local: &mut Local,
        id: OpId,
        result: Result<DiskResult, DiskErrorKind>,
        checks: &[BlockSums],
    ) {
        if !self.ops.contains_key(&id) || local.failure.is_some() {
            return local.discard_read(result);
        }
        let heal = self.heal(id);
        if let (Step::Accept, Ok(DiskResult::Read { payload, .. })) = (heal.step, &result) {
            let sum = heal.own[heal.next].found;
            return self.write_healed(local, id, *payload, sum, false, Mismatch::Accepted);
        }
        let is_unreadable = result.is_err();
        local.discard_read(result);
        if matches!(heal.step, Step::Accept) {
            (heal.accepts, heal.step) = (false, Step::Judge);
            return self.advance_heal(local, id);
        }
        // The repair of unreadable blocks takes over afterwards [R20]. Nobody can tell whether their sums are right.
        if is_unreadable && !heal.halve() && local.sums.is_in_doubt(heal.piece.start.0) {
            local.sums.settle(heal.piece, Sum::UNKNOWN);
        }
        let (Some(first), Some(last)) =
            (checks.iter().position(BlockSums::fails), checks.iter().rposition(BlockSums::fails))
        else {
            return self.next_piece(local, id);
        };
        heal.piece =
            BlockRange::between(heal.piece.start.0 + first as u64, heal.piece.start.0 + last as u64 + 1);
        (heal.own, heal.step) = (checks[first..=last].to_vec(), Step::Judge);
        heal.generation = local.sums.generation(heal.piece);
        self.advance_heal(local, id);
    }

    pub(crate) fn pump_heals(&mut self, local: &mut Local) {
        let ops = &self.ops;
        self.healing.retain(|id| ops.get(id).is_some_and(|op| op.heal.is_some()));
        for id in self.healing.clone() {
            if local.failure.is_none() && self.ops.get(&id).is_some_and(|op| op.stage == Stage::Heal) {
                self.advance_heal(local, id);
            }
        }
    }

    /// True if the heal still waits for the answer to this request.
    fn awaits(&self, local: &Local, node: NodeId, asked: Asked) -> bool {
        let is_in_time = self.acks.contains_key(&node) || local.now.since(asked.since) < OUTSIDER_TIMEOUT;
        is_in_time && self.reported_session(local, node) == Some(asked.session)
    }

    /// Takes the steps of a heal that need no waiting.
    fn advance_heal(&mut self, local: &mut Local, id: OpId) {
        let step = self.heal(id).step;
        match step {
            Step::Fetch(node, asked, _) if !self.awaits(local, node, asked) => self.heal(id).pass_over(node),
            Step::Save(ticket) if ticket.is_none_or(|ticket| local.sums.redeemed(ticket)) => {
                return self.end_heal(local, id);
            }
            Step::Judge => {}
            _ => return,
        }
        self.ask_for_sums(local, id);
        loop {
            let heal = self.heal(id);
            let is_void = heal.generation.is_none() || heal.generation != local.sums.generation(heal.piece);
            let Some(own) = heal.own.get(heal.next).filter(|_| !is_void) else {
                return self.next_piece(local, id);
            };
            if own.fails() && !self.judge_block(local, id) {
                return;
            }
            self.heal(id).next += 1;
        }
    }

    /// Asks each connected replica that has not been asked in its present session.
    fn ask_for_sums(&mut self, local: &mut Local, id: OpId) {
        for node in local.peers.keys().copied().collect::<Vec<NodeId>>() {
            let (session, reign) = (self.reported_session(local, node), self.reign);
            let heal = self.heal(id);
            if heal.asked.get(&node).map(|(asked, _)| asked.session) == session {
                continue;
            }
            heal.asked.remove(&node);
            if let Some(session) = session {
                let request = local.request_id();
                heal.asked.insert(node, (Asked { session, request, since: local.now }, None));
                local.send(session, PeerMsg::SumsRequest { reign, id: request, blocks: heal.piece });
            }
        }
    }

    /// What the replica on `node` is to this primary. `same_boot`: its machine has kept its caches since it was last a
    /// member.
    fn standing(
        &self,
        local: &Local,
        node: NodeId,
        block: BlockRange,
        found: Sum,
        same_boot: bool,
    ) -> Standing {
        let config = local.config.as_ref().expect("a primary has a config");
        if config.member(node).is_some() {
            return Standing::Member;
        }
        // A superblock records only the epochs in which its replica was a member. The epoch before the reign is the
        // last one before this replica took over alone.
        let was_member = local.peers[&node].report.is_some_and(|report| {
            report.trust == SuperblockTrust::Sound
                && report.lineage == config.lineage
                && report.member.is_some()
                && report.epoch.0.checked_add(1) == Some(self.reign.0)
        });
        // If only the other machine has lost its cache, its content may be older than what was acknowledged.
        let lacks_block = local.lacks_any(node, block);
        // A replica that has lost its store has made a blank one, whose zeroes pass there.
        let may_be_blank = block.start.0 >= STORE_START && found == Sum::ZEROES;
        let all_crashed = was_member && !local.is_reopened;
        if all_crashed && !may_be_blank && (same_boot || local.has_rebooted) && !mutated(Mutation::C3) {
            Standing::MemberAtCrash { lacks_block }
        } else {
            Standing::Outsider { lacks_block }
        }
    }

    /// Judges the next block, which fails. Returns false if the heal has to wait.
    fn judge_block(&mut self, local: &mut Local, id: OpId) -> bool {
        let heal = self.ops[&id].heal.as_deref().expect("a heal is under way");
        let (block, own) = (heal.block(), heal.own[heal.next]);
        let is_in_doubt = local.sums.is_in_doubt(block.start.0);
        let (mut heard, mut may_hear_more) = (Vec::new(), false);
        for &node in local.peers.keys() {
            match heal.asked.get(&node) {
                Some((_, Some(answer))) => {
                    let sums = answer.sums[heal.next];
                    let standing = self.standing(local, node, block, sums.found, answer.same_boot);
                    heard.push(Testimony { node, standing, sums });
                }
                _ if self.acks.contains_key(&node) => return false,
                Some((asked, None)) => may_hear_more |= self.awaits(local, node, *asked),
                None => may_hear_more |= is_in_doubt && local.now.since(self.began) < OUTSIDER_TIMEOUT,
            }
        }
        let (remedy, reign) = (remedy::find(own, is_in_doubt, &heard), self.reign);
        // With a full list of bad blocks, a block in doubt may have been bad before the crash [C7].
        let (may_adopt, heal) = (is_in_doubt && !local.sums.is_given_up(block), self.heal(id));
        match remedy {
            Some(Remedy::Fetch(node, sum)) => {
                let (session, request) = (heal.asked[&node].0.session, local.request_id() | UNCHECKED);
                heal.step = Step::Fetch(node, Asked { session, request, since: local.now }, sum);
                local.send(session, PeerMsg::ReadRequest { reign, id: request, blocks: block });
                return false;
            }
            None if may_hear_more => return false,
            None if let Some(content) = heal.content.filter(|_| !is_in_doubt) => {
                heal.step = Step::Prove(None, own.stored);
                local.put_disk(DiskOp::SumsOf(content), DiskPurpose::SumsOf(Summed::Remedy(id)), None);
                return false;
            }
            None if heal.accepts && !may_adopt => {
                heal.step = Step::Accept;
                read(local, id, block, Digest::Checksum);
                return false;
            }
            None if !may_adopt => {
                local.sums.count_damage(block, local.now);
                if !local.sums.is_given_up(block) {
                    local.report_mismatch(block, Mismatch::Bad);
                }
                if !mutated(Mutation::C7) {
                    // The sum of a block in doubt may be that of older content.
                    local.sums.condemn(block, if is_in_doubt { Sum::NO_MATCH } else { own.stored });
                }
                heal.has_bad = true;
            }
            Some(Remedy::Keep) | None => {
                let is_agreed = heard.iter().any(|one| one.sums.found == own.found);
                let outcome = if is_agreed { Mismatch::Settled } else { Mismatch::Adopted };
                local.sums.count_damage(block, local.now);
                local.report_mismatch(block, if is_in_doubt { outcome } else { Mismatch::Healed });
                local.sums.settle(block, own.found);
            }
        }
        true
    }

    /// The heal that `is_meant`.
    fn find_heal(&self, is_meant: impl Fn(&Heal) -> bool) -> Option<OpId> {
        let heal = |id: &OpId| self.ops.get(id).and_then(|op| op.heal.as_deref());
        self.healing.iter().copied().find(|id| heal(id).is_some_and(&is_meant))
    }

    /// Handles a `SumsReply`. An empty list means that the replica cannot read all blocks of the piece.
    pub(super) fn sums_answered(
        &mut self,
        local: &mut Local,
        node: NodeId,
        request: u64,
        same_boot: bool,
        mut sums: Vec<BlockSums>,
    ) {
        let is_meant = |heal: &Heal| heal.asked.get(&node).is_some_and(|(asked, _)| asked.request == request);
        let Some(id) = self.find_heal(is_meant) else { return };
        let heal = self.heal(id);
        if sums.len() != heal.own.len() {
            if matches!(heal.step, Step::Judge) && heal.halve() {
                return self.next_piece(local, id);
            }
            sums = vec![BlockSums::NOTHING; heal.own.len()];
        }
        heal.asked.entry(node).and_modify(|(_, answer)| *answer = Some(Answer { same_boot, sums }));
    }

    /// Handles the `ReadReply` to a fetch.
    pub(super) fn heal_fetched(&mut self, local: &mut Local, request: u64, payload: Option<Payload>) {
        let id =
            self.find_heal(|heal| matches!(heal.step, Step::Fetch(_, asked, _) if asked.request == request));
        let Some(id) = id.filter(|_| local.failure.is_none()) else { return local.release_payload(payload) };
        let (block_size, heal) = (local.geometry.block_size(), self.heal(id));
        let Step::Fetch(node, _, sum) = heal.step else { unreachable!("it was found by its fetch") };
        let Some(payload) = payload.filter(|payload| payload.len == block_size) else {
            local.release_payload(payload);
            return heal.pass_over(node);
        };
        local.release_payload(heal.content.replace(payload));
        heal.step = Step::Prove(Some(node), sum);
        local.put_disk(DiskOp::SumsOf(payload), DiskPurpose::SumsOf(Summed::Remedy(id)), None);
    }

    /// Handles the sums of the content that was fetched or offered [C5, C15].
    pub(crate) fn remedy_summed(&mut self, local: &mut Local, id: OpId, values: &[u32]) {
        if !self.ops.contains_key(&id) || local.failure.is_some() {
            return;
        }
        let heal = self.heal(id);
        let (Step::Prove(from, sum), Some(payload)) = (heal.step, heal.content.take()) else {
            unreachable!("a heal has asked for sums during {:?}", heal.step)
        };
        let is_right =
            values.iter().any(|value| Sum::of(*value) == sum) || from.is_none() && mutated(Mutation::C15);
        if !is_right {
            local.release(payload.buf);
            heal.step = Step::Judge;
            // The block has changed on that disk since it was read. Perhaps another replica has it.
            return from.into_iter().for_each(|node| heal.pass_over(node));
        }
        let block = heal.block();
        // A replica that was resynced while the block was bad has only its sum [C9].
        let is_local = sum == heal.own[heal.next].stored && !local.sums.is_given_up(block);
        let outcome =
            if local.sums.is_in_doubt(block.start.0) { Mismatch::Settled } else { Mismatch::Healed };
        local.sums.count_damage(block, local.now);
        self.write_healed(local, id, payload, sum, is_local, outcome);
    }

    fn write_healed(
        &mut self,
        local: &mut Local,
        id: OpId,
        payload: Payload,
        sum: Sum,
        is_local: bool,
        outcome: Mismatch,
    ) {
        let heal = self.heal(id);
        heal.step = Step::Write { sum, is_local, outcome };
        let blocks = heal.block();
        if !is_local {
            self.mark_repair(local, blocks);
        }
        let op = self.ops.get_mut(&id).expect("the request of a heal exists");
        op.plan = smallvec![Planned { blocks, payload: Some(payload), head: 0, tail: 0 }];
        self.queue_for_intent(local, id);
    }

    /// Called when the write of a healed block is committed, or has failed on the only member.
    pub(super) fn heal_written(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("the request of a heal exists");
        std::mem::take(&mut op.plan).into_iter().for_each(|part| local.release_payload(part.payload));
        op.stage = Stage::Heal;
        let has_failed = op.error.take().is_some();
        let heal = self.heal(id);
        match heal.step {
            Step::Write { outcome: Mismatch::Healed, .. } if !has_failed => heal.note_healed(local),
            Step::Write { outcome, .. } if !has_failed => local.report_mismatch(heal.block(), outcome),
            Step::Write { sum, .. } => {
                local.sums.condemn(heal.block(), sum);
                heal.has_bad = true;
            }
            step => unreachable!("a heal has written during {step:?}"),
        }
        (heal.next, heal.step) = (heal.next + 1, Step::Judge);
        self.advance_heal(local, id);
    }

    /// Answers the request, or lets it try again.
    fn end_heal(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("the request of a heal exists");
        let Heal { resume, has_bad, content, .. } = *op.heal.take().expect("a heal is under way");
        local.release_payload(content);
        op.heals += 1;
        match resume {
            Some(plan) if !has_bad => self.resume_write(local, id, plan),
            None if op.is_unasked_read() => self.finish(local, id, Ok(ReplyData::None)),
            None if !has_bad => self.begin_read(local, id),
            plan => {
                op.plan = plan.unwrap_or_default();
                self.finish(local, id, Err(ClientError::Io));
            }
        }
    }
}

impl Op {
    fn is_unasked_read(&self) -> bool {
        self.orphan && matches!(self.request.op, ClientOp::Read)
    }
}

fn read(local: &mut Local, id: OpId, blocks: BlockRange, digest: Digest) {
    local.put_disk(DiskOp::Read { blocks, digest }, DiskPurpose::Primary(PrimaryIo::Heal(id)), None);
}
