//! Client reads on the primary, and the repair of blocks that its disk cannot read.
//!
//! A read shares the range lock with other reads, and waits for overlapping writes until the whole ack set has
//! committed them, so no client sees data that could still vanish [R8]. A block that cannot be read here is fetched
//! from a replica of the ack set under the exclusive lock, rewritten here (intent first), and only then returned [R20].
//! If no member can read the whole range, the range is halved, down to single blocks, because each block may be
//! readable on a different disk.

use smallvec::smallvec;

use super::client::is_in_store;
use super::node_set::NodeSet;
use super::{LockOwner, Op, Planned, Primary, Stage, WritePlan};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{
    ClientError, ClientOp, ClientRequest, ConnId, Cookie, Digest, DiskErrorKind, DiskOp, DiskResult, Event,
    ReplyData,
};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::ids::OpId;
use crate::types::{BlockRange, ByteRange, Nanos, NodeId};
use crate::wire::{Payload, PeerMsg};

/// How often a range that was repaired piece by piece is read again before this replica is failed.
pub(super) const READ_AGAIN_MAX: usize = 3;

/// A read repair in progress: blocks are fetched from another replica, and rewritten on the local disk.
#[derive(Debug)]
pub(super) struct Repair {
    /// The blocks being repaired now. At first these are the blocks of the read, or a partial block of the write.
    blocks: BlockRange,
    /// A stack of the ranges to repair afterwards. They may turn out to be readable.
    later: Vec<BlockRange>,
    /// The replicas that were already asked for `blocks`, or must not be asked.
    tried: Vec<NodeId>,
    /// The id and time of the open request to the last replica in `tried`.
    request: Option<(u64, Nanos)>,
    /// No replica can be asked at the moment. The repair continues when one becomes available.
    waiting: bool,
    /// The plan of the write whose partial blocks were unreadable, saved to resume the write. `None` for a read.
    resume: Option<WritePlan>,
    /// This repair belongs to a verification: the blocks are readable, but a majority of replicas has other content.
    pub(super) outvoted: bool,
}

impl Repair {
    fn new(blocks: BlockRange, resume: Option<WritePlan>) -> Self {
        Self {
            blocks,
            later: Vec::new(),
            tried: Vec::new(),
            request: None,
            waiting: false,
            resume,
            outvoted: false,
        }
    }

    /// Continues with other blocks, for which no replica has been asked yet.
    fn turn_to(&mut self, blocks: BlockRange) {
        self.blocks = blocks;
        self.tried.clear();
        self.request = None;
    }

    /// Splits `blocks` in two, continues with the first half, and queues the second. Returns false for a single block.
    fn halve(&mut self) -> bool {
        let (start, end) = (self.blocks.start.0, self.blocks.end());
        let middle = start + self.blocks.count / 2;
        if middle == start {
            return false;
        }
        self.later.push(BlockRange::between(middle, end));
        self.turn_to(BlockRange::between(start, middle));
        true
    }
}

impl Primary {
    /// When the oldest request of a repair or heal that `node` has not answered was sent, if there is one.
    pub(super) fn repair_asked(&self, node: NodeId) -> Option<Nanos> {
        let owed = |op: &Op| {
            let repair = op.repair.as_ref().filter(|r| r.tried.last() == Some(&node))?;
            repair.request.map(|(_, asked)| asked)
        };
        let repairs = self.ops.values().filter(|op| op.stage == Stage::Repair).filter_map(owed);
        let heals = self.healing.iter().filter_map(|id| self.ops.get(id)?.heal.as_ref()?.waits_for(node));
        repairs.chain(heals).min()
    }
}

impl Op {
    /// Releases the buffers of a write that waits for a repair. Returns false if this request is not such a write.
    pub(super) fn release_saved_plan(&self, local: &mut Local) -> bool {
        let saved = self.repair.as_ref().and_then(|r| r.resume.as_ref());
        let Some(plan) = saved.or_else(|| self.heal.as_ref()?.resume.as_ref()) else { return false };
        for payload in plan.iter().filter_map(|p| p.payload) {
            local.release(payload.buf);
        }
        debug_assert!(matches!(self.request.op, ClientOp::Write(_) | ClientOp::Zero));
        true
    }
}

impl Primary {
    pub(super) fn begin_read(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a granted request exists");
        debug_assert!(op.lock.is_some(), "a read begins without its range lock");
        op.stage = Stage::Read;
        let blocks = op.blocks;
        local.put_disk(
            DiskOp::Read { blocks, digest: Digest::None },
            DiskPurpose::Primary(PrimaryIo::ClientRead(id)),
            None,
        );
    }

    /// Reads blocks without a client, so that unreadable blocks are repaired as in a client read [R20]. Does nothing if
    /// there is no other member, or if such a read of these blocks is already running.
    pub(super) fn mend(&mut self, local: &mut Local, blocks: BlockRange) {
        self.read_as_orphan(local, blocks, None);
    }

    /// Overwrites the local `blocks` with the content of a member in `majority`, by way of a read repair. A client
    /// write that gets the range lock first is not undone, because that member has the write when it is asked.
    pub(super) fn take_from(&mut self, local: &mut Local, blocks: BlockRange, majority: NodeSet) {
        let acks = &self.acks;
        let tried = acks.keys().copied().filter(|node| !majority.contains(*node)).collect();
        self.read_as_orphan(
            local,
            blocks,
            Some(Repair { tried, outvoted: true, ..Repair::new(blocks, None) }),
        );
    }

    /// Repairs blocks of the store from the member on `node`, as if they were unreadable here.
    pub(crate) fn refetch(&mut self, local: &mut Local, bytes: ByteRange, node: NodeId) {
        if is_in_store(local, bytes) {
            let blocks = local.geometry.blocks_of(bytes);
            let tried = self.acks.keys().copied().filter(|other| *other != node).collect();
            self.read_as_orphan(local, blocks, Some(Repair { tried, ..Repair::new(blocks, None) }));
        }
    }

    /// Starts fetching the blocks for [`Self::take_from`] or [`Self::refetch`], once they are locked.
    pub(super) fn begin_take(&mut self, local: &mut Local, id: OpId) {
        self.ops.get_mut(&id).expect("a granted request exists").stage = Stage::Repair;
        self.ask_for_repair(local, id);
    }

    fn read_as_orphan(&mut self, local: &mut Local, blocks: BlockRange, repair: Option<Repair>) {
        if self.acks.is_empty() || self.ops.values().any(|op| op.orphan && op.blocks == blocks) {
            return;
        }
        let id = self.add_orphan(local, blocks);
        self.ops.get_mut(&id).expect("it was just added").repair = repair;
    }

    /// Queues a read that no client waits for.
    pub(super) fn add_orphan(&mut self, local: &mut Local, blocks: BlockRange) -> OpId {
        let id = OpId(local.request_id());
        let block_size = u64::from(local.geometry.block_size());
        let request = ClientRequest {
            conn: ConnId(0),
            cookie: Cookie(0),
            op: ClientOp::Read,
            offset: blocks.start.0 * block_size,
            len: blocks.count * block_size,
            fua: false,
        };
        self.enqueue(id, request, blocks, local.now);
        self.ops.get_mut(&id).expect("it was just queued").orphan = true;
        id
    }

    pub(super) fn client_read_done(
        &mut self,
        local: &mut Local,
        id: OpId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let known = self.ops.contains_key(&id);
        match result {
            result if !known => local.discard_read(result),
            Ok(DiskResult::Read { payload, all_zero, .. }) => self.answer_read(local, id, payload, all_zero),
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(_) if mutated(Mutation::R20) => self.finish(local, id, Err(ClientError::Io)),
            Err(_) => self.begin_read_repair(local, id),
        }
    }

    fn answer_read(&mut self, local: &mut Local, id: OpId, payload: Payload, zero: bool) {
        let block_size = u64::from(local.geometry.block_size());
        let request = &self.ops[&id].request;
        let skip = u32::try_from(request.offset % block_size).expect("less than a block");
        let len = u32::try_from(request.len).expect("a request is no longer than a payload");
        assert!(skip + len <= payload.len, "a read brought less than was asked for");
        self.finish(local, id, Ok(ReplyData::Read { buf: payload.buf, skip, len, zero }));
    }

    /// Starts the repair of a failed read: releases the shared range lock, and requests the exclusive range lock.
    /// Requests that already wait for these blocks go first.
    fn begin_read_repair(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("the request of a read exists");
        let blocks = op.blocks;
        if op.repairs > READ_AGAIN_MAX {
            return self.read_not_kept(local, id);
        }
        op.stage = Stage::Repair;
        op.repair = Some(Repair::new(blocks, None));
        let shared = op.lock.take().expect("a read holds its lock");
        let let_in = self.locks.release(shared);
        let (lock, granted) = self.locks.acquire(blocks, true, LockOwner::Op(id));
        if let Some(op) = self.ops.get_mut(&id) {
            op.lock = Some(lock);
            if !granted {
                // A write that goes first may repair the block by overwriting it, so read again afterwards.
                op.stage = Stage::Lock;
                op.repair = None;
            }
        }
        for owner in let_in {
            self.range_granted(local, owner);
        }
        if granted {
            self.ask_for_repair(local, id);
        } else {
            self.waits_for_range(local, blocks);
        }
    }

    /// Starts a repair because a partial block of part `n` of a write cannot be read. The write holds the exclusive
    /// lock.
    pub(super) fn begin_edge_repair(&mut self, local: &mut Local, id: OpId, n: usize) {
        let op = self.ops.get_mut(&id).expect("the request of a fill exists");
        let edges = edges(&op.plan[n]);
        op.repairs += 1;
        let hopeless = op.repairs > op.plan.len();
        let resume = Some(std::mem::take(&mut op.plan));
        let mut repair = Repair::new(edges[0], resume);
        repair.later.extend(edges.get(1));
        if hopeless {
            return self.not_kept(local, id, repair);
        }
        op.stage = Stage::Repair;
        op.repair = Some(repair);
        // With two partial blocks, either may be the unreadable block, so read each separately first.
        if edges.len() > 1 { self.read_for_repair(local, id) } else { self.ask_for_repair(local, id) }
    }

    /// Gives up a read whose blocks fail again after each repair or heal.
    pub(super) fn read_not_kept(&mut self, local: &mut Local, id: OpId) {
        self.not_kept(local, id, Repair::new(self.ops[&id].blocks, None));
    }

    /// Handles blocks that are unreadable again after a repair. A disk that loses written data is as bad as a disk that
    /// cannot be written, so this replica fails and another member takes over. If this replica is the only member, the
    /// client gets an I/O error instead.
    fn not_kept(&mut self, local: &mut Local, id: OpId, repair: Repair) {
        let alone = local.is_only_member();
        let op = self.ops.get_mut(&id).expect("the request of a repair exists");
        op.stage = Stage::Repair;
        op.repair = Some(repair);
        if alone {
            return self.repair_impossible(local, id);
        }
        // The last member must not be one that has failed [R36].
        if self.may_be_alone(local) {
            return self.repair_waits(id);
        }
        let why = "a block that was rewritten cannot be read again; the role is handed over, mend the disk and \
                   restart the node, it will be resynced";
        self.fail(local, DiskErrorKind::Io.failure(why.to_string()));
    }

    /// Reads the next range of a repair, to see whether it needs repairing at all.
    fn read_for_repair(&self, local: &mut Local, id: OpId) {
        let repair = self.ops[&id].repair.as_ref().expect("a repair is under way");
        let op = DiskOp::Read { blocks: repair.blocks, digest: Digest::None };
        local.put_disk(op, DiskPurpose::Primary(PrimaryIo::RepairRead(id)), None);
    }

    pub(super) fn repair_read_done(
        &mut self,
        local: &mut Local,
        id: OpId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let known = self.ops.contains_key(&id);
        let readable = result.is_ok();
        local.discard_read(result);
        match (known && local.failure.is_none(), readable) {
            (false, _) => {}
            (true, true) => self.piece_mended(local, id),
            (true, false) => self.ask_for_repair(local, id),
        }
    }

    /// Requests the blocks of a repair from the next replica of the ack set that has not been asked yet.
    fn ask_for_repair(&mut self, local: &mut Local, id: OpId) {
        let op = &self.ops[&id];
        debug_assert!(
            op.stage == Stage::Repair && op.lock.is_some(),
            "a repair runs under its range lock [R20]"
        );
        let repair = op.repair.as_ref().expect("a repair is under way");
        let (blocks, tried) = (repair.blocks, &repair.tried);
        // A joiner may still lack some of the blocks, and its old content must not be used.
        let joins = |node: &NodeId| self.targets.get(node).is_some_and(|target| !target.member);
        let has_all = |node: &NodeId| !joins(node) || !local.lacks_any(*node, blocks);
        let candidates = self.acks.keys().copied().filter(|n| !tried.contains(n) && has_all(n));
        let candidates: Vec<NodeId> = candidates.collect();
        let next = candidates.iter().find_map(|n| self.reported_session(local, *n).map(|s| (*n, s)));
        let Some((node, session)) = next else {
            // If a candidate is only disconnected, wait until it reconnects or is removed: it may have a good copy.
            return if candidates.is_empty() {
                self.no_member_has_all(local, id)
            } else {
                self.repair_waits(id)
            };
        };
        let (request, now, reign) = (local.request_id(), local.now, local.reign());
        if let Some(repair) = self.ops.get_mut(&id).and_then(|op| op.repair.as_mut()) {
            repair.tried.push(node);
            repair.request = Some((request, now));
        }
        local.send(session, PeerMsg::ReadRequest { reign, id: request, blocks });
    }

    fn repair_waits(&mut self, id: OpId) {
        let op = self.ops.get_mut(&id);
        if let Some(repair) = op.and_then(|op| op.repair.as_mut()) {
            repair.request = None;
            repair.waiting = true;
        }
    }

    /// Retries the repairs that wait for a replica to ask, or whose asked replica has left the ack set.
    pub(super) fn ask_for_waiting_repairs(&mut self, local: &mut Local) {
        let acks = &self.acks;
        let left = |r: &Repair| r.request.is_some() && r.tried.last().is_some_and(|n| !acks.contains_key(n));
        let mut ids = Vec::new();
        for (id, op) in self.ops.iter_mut().filter(|(_, op)| op.stage == Stage::Repair) {
            if let Some(repair) = op.repair.as_mut().filter(|r| r.waiting || left(r)) {
                repair.waiting = false;
                repair.request = None;
                ids.push(id);
            }
        }
        for id in ids {
            self.ask_for_repair(local, id);
        }
    }

    /// No member could read the whole range. Halves the range, since each half may be readable on a different replica.
    fn no_member_has_all(&mut self, local: &mut Local, id: OpId) {
        let alone = self.acks.is_empty();
        let repair = self.ops.get_mut(&id).and_then(|op| op.repair.as_mut());
        if !alone && repair.is_some_and(Repair::halve) {
            return self.read_for_repair(local, id);
        }
        self.repair_impossible(local, id);
    }

    /// No replica can read the blocks. The client gets the error only if the answer can be sent now. Otherwise the
    /// decision is postponed, because a replica that has the blocks may join. The request keeps its lock meanwhile, so
    /// that no later write can repair the blocks before the client is told that they are unreadable.
    fn repair_impossible(&mut self, local: &mut Local, id: OpId) {
        if !self.may_answer(local) {
            self.undecided = true;
            return self.repair_waits(id);
        }
        let op = self.ops.get_mut(&id).expect("the request of a repair exists");
        if let Some(plan) = op.repair.take().and_then(|r| r.resume) {
            op.plan = plan;
        }
        self.finish(local, id, Err(ClientError::Io));
    }

    /// Retries the repairs that were postponed while no answer could be sent.
    pub(super) fn decide_repairs(&mut self, local: &mut Local) {
        if !self.may_answer(local) {
            return;
        }
        if std::mem::take(&mut self.undecided) {
            self.ask_for_waiting_repairs(local);
        }
    }

    /// Handles a `ReadReply` for a repair: writes the content to the local disk, or asks the next replica if the reply
    /// has no usable content.
    pub(super) fn repair_answered(&mut self, local: &mut Local, request: u64, payload: Option<Payload>) {
        let found = self.ops.iter_mut().find(|(_, op)| {
            op.stage == Stage::Repair
                && op.repair.as_ref().is_some_and(|r| r.request.is_some_and(|(id, _)| id == request))
        });
        let Some((id, op)) = found else {
            if let Some(payload) = payload {
                local.release(payload.buf);
            }
            return;
        };
        let blocks = op.repair.as_ref().map_or(op.blocks, |r| r.blocks);
        match payload {
            Some(payload)
                if u64::from(payload.len) == blocks.count * u64::from(local.geometry.block_size()) =>
            {
                op.plan = smallvec![Planned { blocks, payload: Some(payload), head: 0, tail: 0 }];
                self.queue_for_intent(local, id);
            }
            Some(payload) => {
                local.release(payload.buf);
                self.ask_for_repair(local, id);
            }
            None => self.ask_for_repair(local, id),
        }
    }

    /// Retries the repairs that waited for an answer from `gone`, a peer that has failed or lost its session.
    pub(super) fn retry_repairs(&mut self, local: &mut Local, gone: NodeId) {
        let mut ids = Vec::new();
        for (id, op) in self.ops.iter_mut().filter(|(_, op)| op.stage == Stage::Repair) {
            let asked = |r: &&mut Repair| r.request.is_some() && r.tried.last() == Some(&gone);
            if let Some(repair) = op.repair.as_mut().filter(asked) {
                // The peer never answered, so it may be asked again after it reconnects.
                repair.tried.pop();
                repair.request = None;
                ids.push(id);
            }
        }
        for id in ids {
            self.ask_for_repair(local, id);
        }
    }

    /// Called when a repair has rewritten its blocks on the local disk. If they are the whole range of a read, the read
    /// is answered from the repair's buffer.
    pub(super) fn repaired(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a repaired request exists");
        debug_assert_eq!(op.plan.len(), 1, "a repair writes one part");
        let payload = op.plan[0].payload.expect("a repair has content");
        let repair = op.repair.as_ref().expect("a repair is under way");
        let (blocks, outvoted) = (repair.blocks, repair.outvoted);
        let whole = repair.resume.is_none() && blocks == op.blocks;
        if whole {
            op.repair = None;
        } else {
            op.stage = Stage::Repair;
            op.plan.clear();
        }
        if !outvoted {
            local.event(Event::Repaired { blocks });
        }
        if whole {
            return self.answer_read(local, id, payload, false);
        }
        local.release(payload.buf);
        self.piece_mended(local, id);
    }

    /// Continues with the next range of the repair. After the last range, repeats the read or resumes the write.
    fn piece_mended(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a repaired request exists");
        let repair = op.repair.as_mut().expect("a repair is under way");
        if let Some(next) = repair.later.pop() {
            repair.turn_to(next);
            return self.read_for_repair(local, id);
        }
        if let Some(plan) = op.repair.take().and_then(|r| r.resume) {
            return self.resume_write(local, id, plan);
        }
        op.repairs += 1;
        self.begin_read(local, id);
    }

    pub(super) fn resume_write(&mut self, local: &mut Local, id: OpId, plan: WritePlan) {
        let op = self.ops.get_mut(&id).expect("a repaired request exists");
        op.plan = plan;
        op.stage = Stage::Fill;
        let partial: Vec<usize> = (0..op.plan.len())
            .filter(|n| op.plan[*n].is_partial() && op.plan[*n].payload.is_some())
            .collect();
        op.left = partial.len();
        debug_assert!(op.left > 0, "a write that waits for no edge would never go on");
        for n in partial {
            self.fill_edges(local, id, n);
        }
    }
}

/// The partial blocks at the start and the end of a part, whose remaining bytes must be read from disk.
pub(super) fn edges(part: &Planned) -> Vec<BlockRange> {
    debug_assert!(part.is_partial(), "a part of whole blocks has no edges");
    let block = |index| BlockRange::between(index, index + 1);
    let (first, last) = (part.blocks.start.0, part.blocks.end() - 1);
    let mut edges = Vec::new();
    if part.head > 0 || first == last {
        edges.push(block(first));
    }
    if part.tail > 0 && first != last {
        edges.push(block(last));
    }
    edges
}
