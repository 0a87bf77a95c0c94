//! Writes on the primary (docs/internals/architecture.md, "A write").
//!
//! The order matters: take the range lock, fill partial blocks, make the local intent durable. Only then is the write
//! sent to the ack set and written to the local disk, in parallel. It is committed when all these replicas have
//! committed it, each in its named incarnation.
//!
//! Before the write is sent, its blocks are marked in the dirty bitmap of each replica that is not a member, and the
//! write tells every receiver to do the same [R12]. While this replica is, or could be, the only member, a write is
//! stable before it is acknowledged [R14].

use super::node_set::NodeSet;
use super::{Asker, Op, Planned, Primary, Reach, Request, Stage, Terms, WritePart, WritePlan};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, ClientOp, DiskErrorKind, DiskOp, DiskResult, Flaw, ReplyData};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskLockOwner, DiskPurpose, PrimaryIo};
use crate::replica::local::ids::{JobId, OpId};
use crate::types::{BlockRange, ByteRange, Durability, LogIndex, NodeId};
use crate::wire::{Payload, PeerMsg, WriteSeq};

impl Primary {
    /// Called when a write gets its range lock: splits the write into parts, and starts filling its partial blocks.
    pub(super) fn begin_write(&mut self, local: &mut Local, id: OpId) {
        let block_size = u64::from(local.geometry.block_size());
        let op = self.ops.get_mut(&id).expect("a granted request exists");
        debug_assert!(
            (op.lock.is_some() || !op.changes_content()) && op.plan.is_empty(),
            "a write is planned once, under its range lock"
        );
        let start = op.request.offset;
        let end = op.request.offset + op.request.len;
        if let ClientOp::Write(payload) = op.request.op {
            let head = offset_in_block(start, block_size);
            let tail = offset_in_block(op.blocks.end() * block_size - end, block_size);
            op.plan = [Planned::new(op.blocks, Some(payload), head, tail)].into();
        } else {
            op.plan = plan_zeroes(start, end, block_size);
        }
        self.fill_partial_blocks(local, id);
    }

    /// Writes whole blocks durably for a job that holds their range lock.
    pub(super) fn write_for(
        &mut self,
        local: &mut Local,
        job: JobId,
        blocks: BlockRange,
        content: Payload,
        reach: Reach,
    ) {
        let id = OpId(local.request_id());
        let ByteRange { offset, len } = local.geometry.bytes_of(blocks);
        let request = Request { op: ClientOp::Write(content), offset, len };
        self.ops
            .insert(id, Op::new(Asker::Job(job), request, Terms { reach, durable: true }, blocks, local.now));
        self.begin_write(local, id);
    }

    pub(super) fn fill_partial_blocks(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a planned write exists");
        op.stage = Stage::Fill;
        op.left = op.plan.iter().filter(|p| p.is_partial()).count();
        if op.left == 0 {
            self.queue_for_intent(local, id);
            return;
        }
        for (n, planned) in op.plan.clone().into_iter().enumerate().filter(|(_, p)| p.is_partial()) {
            match planned.payload {
                Some(_) => self.fill_edges(local, id, n),
                None => {
                    let len = local.geometry.block_size();
                    local.put_disk(
                        DiskOp::ZeroBuffer { len },
                        DiskPurpose::Primary(PrimaryIo::ZeroBuffer(id, n)),
                        None,
                    );
                }
            }
        }
    }

    /// Reads from disk the bytes of the first and the last block of part `n` that the request does not cover.
    fn fill_edges(&self, local: &mut Local, id: OpId, n: usize) {
        let Planned { blocks, payload, head, tail, .. } = self.ops[&id].plan[n];
        let buf = payload.expect("edges are filled of a part that has a buffer").buf;
        local.put_disk(
            DiskOp::FillEdges { buf, blocks, head, tail },
            DiskPurpose::Primary(PrimaryIo::FillEdges(id, n)),
            None,
        );
    }

    pub(super) fn zero_buffer_done(
        &mut self,
        local: &mut Local,
        id: OpId,
        n: usize,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let op = self.ops.get_mut(&id);
        let Some(op) = op else { return local.discard_read(result) };
        debug_assert!(op.stage == Stage::Fill && op.plan[n].payload.is_none(), "a part gets a second buffer");
        match result {
            Ok(DiskResult::Read { payload, .. }) => {
                op.plan[n].payload = Some(payload);
                self.fill_edges(local, id, n);
            }
            Ok(other) => panic!("a zero buffer completed with {other:?}"),
            Err(_) => self.part_failed(local, id, ClientError::Io),
        }
    }

    pub(super) fn edges_filled(
        &mut self,
        local: &mut Local,
        id: OpId,
        n: usize,
        result: Result<DiskResult, DiskErrorKind>,
        fails: bool,
    ) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        debug_assert!(op.stage == Stage::Fill && op.left > 0, "edges came for a write that waits for none");
        match result {
            Ok(_) => op.plan[n].flaw = fails.then_some(Flaw::Corrupt),
            Err(_) if mutated(Mutation::R20) => op.error = Some(ClientError::Io),
            Err(_) => op.plan[n].flaw = Some(Flaw::Unreadable),
        }
        op.left -= 1;
        if op.left == 0 {
            self.fill_complete(local, id);
        }
    }

    fn part_failed(&mut self, local: &mut Local, id: OpId, error: ClientError) {
        let op = self.ops.get_mut(&id).expect("the request of a fill exists");
        op.error = Some(error);
        op.left -= 1;
        if op.left == 0 {
            self.fill_complete(local, id);
        }
    }

    fn fill_complete(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("the request of a fill exists");
        debug_assert_eq!(op.left, 0, "a write goes on while an edge is still being read");
        let flawed = op.plan.iter().filter(|part| part.flaw.is_some()).flat_map(Planned::edges).collect();
        match (op.error, op.plan.iter_mut().fold(None, |flaw, part| part.flaw.take().or(flaw))) {
            (Some(error), _) => self.finish(local, id, Err(error)),
            (None, Some(flaw)) => self.report_flaw(local, id, flawed, flaw),
            (None, None) => self.queue_for_intent(local, id),
        }
    }

    /// Sets the intent bits of a write. If they are durable already, as in recently written regions, launches the write
    /// at once. Otherwise the write waits in `intent_queue`.
    fn queue_for_intent(&mut self, local: &mut Local, id: OpId) {
        self.ops.get_mut(&id).expect("a request with all of its content exists").stage = Stage::Intent;
        if self.set_intent(local, id) && self.may_launch(local) {
            self.launch(local, id);
        } else {
            self.intent_queue.push_back(id);
        }
    }

    /// Sets the intent bits of queued writes as far as `intent_regions_max` allows, and launches the writes whose bits
    /// are durable.
    pub(crate) fn pump_intent_queue(&mut self, local: &mut Local) {
        if local.failure.is_some() {
            return;
        }
        self.intent_full = false;
        let mut ready = Vec::new();
        for n in 0..self.intent_queue.len() {
            let id = self.intent_queue[n];
            if self.set_intent(local, id) {
                ready.push(id);
            }
        }
        if ready.is_empty() || !self.may_launch(local) {
            return;
        }
        // `ready` and `intent_queue` have the same order, so one pass removes the ready writes.
        let mut next = ready.iter().peekable();
        self.intent_queue.retain(|id| next.next_if_eq(&id).is_none());
        for id in ready {
            self.launch(local, id);
        }
    }

    /// True if writes may be issued: the config is durable, and this replica has not failed. On a failed replica, the
    /// data that was read to fill partial blocks may be older than what was acknowledged.
    fn may_launch(&self, local: &Local) -> bool {
        local.config_usable() && local.failure.is_none()
    }

    /// Sets the intent bits of a write's regions, unless this write or an earlier write is blocked because the intent
    /// map has reached `intent_regions_max`. Returns true if the bits are durable.
    fn set_intent(&mut self, local: &mut Local, id: OpId) -> bool {
        let op = self.ops.get_mut(&id).expect("a request waiting for its intent exists");
        if op.terms.reach == Reach::HereUnmarked {
            return true;
        }
        let blocks = op.blocks;
        if !op.intent {
            // `intent_regions_max` does not apply until all members are equal: no intent bit is cleared before then,
            // and a blocked write would hold its range lock, and so keep the members from becoming equal.
            if !self.intent_full && local.lacks_intent_room(blocks) && self.unequal.is_empty() {
                local.clear_stable_intents(self.clearable, true, false);
                self.intent_full = local.lacks_intent_room(blocks);
            }
            self.flush_wanted |= self.intent_full;
            if self.intent_full {
                return false;
            }
            op.intent = true;
            if op.terms.reach == Reach::Here {
                // Each further bit could make a resync copy wrong blocks of this disk.
                local.intents.begin(&mut local.metadata, blocks, local.now);
            } else if local.intend_write(blocks) && blocks.end() <= local.geometry.blocks() {
                // The ack set writes its intent bits while this replica writes its own.
                self.send_to_acks(local, &PeerMsg::Intend { reign: self.reign, blocks });
            }
        }
        local.intents.durable(&local.metadata, blocks) || mutated(Mutation::SendBeforeIntent)
    }

    /// True if this replica is the only member, or will be if the pending removal commits [R14].
    pub(super) fn may_be_alone(&self, local: &Local) -> bool {
        if mutated(Mutation::R14) {
            return false;
        }
        let config = local.config.as_ref().expect("a primary has a config");
        let leaving = self.member_leaving();
        config.in_sync.iter().all(|m| *m == local.me || Some(*m) == leaving)
    }

    fn launch(&mut self, local: &mut Local, id: OpId) {
        let always = local.settings().durability == Durability::Always;
        // A successor of an ailing primary may be alone [R9].
        let alone = self.may_be_alone(local) || local.ailment.is_some();
        // A durable write spares the next flush its round only if no other write needs that round.
        let is_lone = self.parts.is_empty() && self.is_all_stable();
        let op = self.ops.get_mut(&id).expect("a request with its intent set exists");
        debug_assert_eq!(op.stage, Stage::Intent, "a write is launched once");
        debug_assert!(
            op.lock.is_some() || !op.changes_content(),
            "a write is launched without its range lock"
        );
        debug_assert!(!op.plan.is_empty(), "a write without parts would never be committed");
        debug_assert!(
            op.plan.iter().all(|p| p.payload.is_some() || !p.is_partial()),
            "a partial block would be zeroed whole"
        );
        op.stage = Stage::Commit;
        op.left = op.plan.len();
        let awaits_flush = !op.terms.durable && self.habit.write_starts() && is_lone;
        op.terms.durable |= always || alone || awaits_flush;
        let durable = op.terms.durable;
        let is_local = op.terms.reach != Reach::Everywhere;
        let first = self.next_seq.0;
        for &Planned { blocks, payload, .. } in &op.plan {
            let seq = self.next_seq;
            self.next_seq = WriteSeq(seq.0 + 1);
            op.last_seq = Some(seq);
            let (local_lock, is_granted) = local.disk.lock(blocks, true, DiskLockOwner::Local(seq));
            let part = WritePart {
                op: id,
                blocks,
                payload,
                durable,
                is_volatile: !durable && !local.writes_through(blocks),
                started: local.now,
                local_done: false,
                local_lock,
                local_issued: is_granted,
                waiting: if is_local { NodeSet::default() } else { self.acks.keys().copied().collect() },
            };
            if is_granted {
                part.issue(local, seq);
            }
            self.parts.insert(seq, part);
        }
        if !is_local {
            for seq in (first..self.next_seq.0).map(WriteSeq) {
                let blocks = self.parts[&seq].blocks;
                self.joiners_need(local, seq, blocks);
                local.mark_missing(blocks);
                self.send_to_all(local, seq);
                if mutated(Mutation::ReorderOverlapping) {
                    self.send_older_again(local, seq);
                }
            }
        }
    }

    fn send_to_all(&mut self, local: &mut Local, seq: WriteSeq) {
        for node in self.acks.keys().filter(|node| !self.targets.contains_key(node)) {
            self.send_part(local, seq, *node);
        }
        if !self.targets.is_empty() {
            let targets: NodeSet = self.targets.keys().copied().collect();
            targets.iter().for_each(|node| self.send_live(local, seq, node));
        }
    }

    /// A deliberate bug for tests (`Mutation::ReorderOverlapping`): resends the older writes that overlap `newer`, so
    /// that the members execute them last.
    fn send_older_again(&self, local: &mut Local, newer: WriteSeq) {
        let blocks = self.parts[&newer].blocks;
        let older: Vec<(WriteSeq, Vec<NodeId>)> = self
            .parts
            .range(..newer)
            .filter(|(_, part)| part.blocks.overlaps(&blocks))
            .map(|(seq, part)| (seq, part.waiting.iter().collect()))
            .collect();
        for (seq, nodes) in older {
            for node in nodes {
                self.send_part(local, seq, node);
            }
        }
    }

    /// Sends write `seq` to `node`. Returns false if there is no usable session; `resend_parts` then sends the write
    /// once a replica of the ack set has reconnected.
    pub(super) fn send_part(&self, local: &mut Local, seq: WriteSeq, node: NodeId) -> bool {
        let Some(session) = self.reported_session(local, node) else { return false };
        let missing = local.marked_slots();
        let config = local.config.as_ref().map_or(LogIndex(0), |c| c.index);
        let part = &self.parts[&seq];
        // A replica outside the ack set acknowledges only for the resync, so its write need not be stable.
        let durable = part.durable && self.acks.contains_key(&node);
        let reign = self.reign;
        let blocks = part.blocks;
        let msg = match part.payload {
            Some(payload) => PeerMsg::Write { reign, seq, blocks, durable, missing, config, payload },
            None => PeerMsg::Zero { reign, seq, blocks, durable, missing, config },
        };
        local.send(session, msg);
        true
    }

    /// Submits the primary's local write once it has its disk lock, so that no overlapping write is in flight [R7].
    pub(crate) fn local_write_granted(&mut self, local: &mut Local, seq: WriteSeq) {
        let Some(part) = self.parts.get_mut(&seq) else { return };
        debug_assert!(!part.local_issued, "write {} goes to the disk twice", seq.0);
        part.local_issued = true;
        part.issue(local, seq);
    }

    pub(super) fn local_write_done(
        &mut self,
        local: &mut Local,
        seq: WriteSeq,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let Some(part) = self.parts.get_mut(&seq) else { return };
        if let Err(kind) = result {
            return self.write_refused(local, seq, kind);
        }
        part.local_done = true;
        self.part_progress(local, seq);
    }

    /// Handles a `WriteAck` from `node`.
    pub(super) fn write_acked(&mut self, local: &mut Local, node: NodeId, seq: WriteSeq, stable: bool) {
        self.live_acked(local, node, seq);
        let Some(part) = self.parts.get_mut(&seq) else { return };
        if part.waiting.remove(node) {
            // A peer with an older protocol version never says `stable`, but obeys `durable`.
            part.is_volatile |= !(stable || part.durable || mutated(Mutation::R32));
            self.part_progress(local, seq);
        }
    }

    pub(super) fn part_progress(&mut self, local: &mut Local, seq: WriteSeq) {
        let part = self.parts.get(&seq).expect("a write in flight exists");
        let others = part.waiting.is_empty() || mutated(Mutation::AckBeforeSecondary);
        if !part.local_done || !others {
            return;
        }
        let id = part.op;
        self.volatile += u64::from(part.is_volatile);
        self.parts.remove(&seq);
        let op = self.ops.get_mut(&id).expect("the request of a write in flight exists");
        debug_assert!(
            op.stage == Stage::Commit && op.left > 0,
            "a part ended that its request does not count"
        );
        op.left -= 1;
        if op.left == 0 {
            self.committed(local, id);
        }
    }

    /// Completes a write whose parts the whole ack set has committed, after a local flush if [R14] requires one.
    fn committed(&mut self, local: &mut Local, id: OpId) {
        let alone = self.may_be_alone(local);
        let op = self.ops.get_mut(&id).expect("a committed request exists");
        let intended = std::mem::take(&mut op.intent);
        let blocks = op.blocks;
        let last = op.last_seq;
        let error = op.error;
        let durable = op.terms.durable;
        if intended {
            local.intents.end(&local.metadata, blocks, last, false);
        }
        if let Some(error) = error {
            self.finish(local, id, Err(error));
        } else if alone && !durable {
            // The write was not durable, and this replica may now be the only member: flush before the answer [R14].
            let ticket = local.flusher.request();
            if let Some(op) = self.ops.get_mut(&id) {
                op.stage = Stage::Solo(ticket);
            }
            self.solo_queue.push(id);
        } else {
            self.finish(local, id, Ok(ReplyData::None));
        }
    }

    /// After a change of the ack set, stops writes and the flush round from waiting for replicas that have left it.
    pub(super) fn retain_waiting(&mut self, local: &mut Local) {
        let acks = &self.acks;
        let mut touched = Vec::new();
        for (seq, part) in self.parts.iter_mut() {
            let before = part.waiting.len();
            part.waiting.retain(|node| acks.contains_key(&node));
            if part.waiting.len() != before {
                touched.push(seq);
            }
        }
        if let Some(round) = &mut self.round {
            round.waiting.retain(|node| acks.contains_key(&node));
        }
        for seq in touched {
            self.part_progress(local, seq);
        }
    }

    /// Resends the unacknowledged writes, under the same numbers, when a session to a replica of the ack set is ready
    /// (again). None of these writes overlap, because of their range locks.
    pub(super) fn resend_parts(&self, local: &mut Local, node: NodeId) {
        let seqs: Vec<WriteSeq> =
            self.parts.iter().filter(|(_, p)| p.waiting.contains(node)).map(|(seq, _)| seq).collect();
        for seq in seqs {
            self.send_part(local, seq, node);
        }
        if let Some(round) = self.round.as_ref().filter(|r| r.waiting.contains(node)) {
            let reign = self.reign;
            let id = round.id;
            if let Some(session) = self.reported_session(local, node) {
                local.send(session, PeerMsg::Flush { reign, id });
            }
        }
    }
}

impl WritePart {
    /// Submits the write to the local disk.
    fn issue(&self, local: &mut Local, seq: WriteSeq) {
        let blocks = self.blocks;
        let lock = self.local_lock;
        let durable = self.durable || local.writes_through(blocks);
        let op = match self.payload {
            Some(payload) => DiskOp::Write { blocks, buf: payload.buf, durable },
            None => DiskOp::Zero { blocks, durable },
        };
        local.put_disk(op, DiskPurpose::Primary(PrimaryIo::LocalWrite(seq)), Some(lock));
    }
}

fn offset_in_block(bytes: u64, block_size: u64) -> u32 {
    u32::try_from(bytes % block_size).expect("a remainder of the block size fits")
}

/// Splits a zero request into parts: whole blocks are zeroed directly, and partial blocks by read-modify-write.
fn plan_zeroes(start: u64, end: u64, block_size: u64) -> WritePlan {
    debug_assert!(start < end, "an empty request is answered before it is planned");
    let first = start / block_size;
    let last = (end - 1) / block_size;
    let whole_start = start.div_ceil(block_size);
    let whole_end = end / block_size;
    let block = |index| BlockRange::between(index, index + 1);
    let mut plan = WritePlan::new();
    let head = offset_in_block(start, block_size);
    let tail = offset_in_block((last + 1) * block_size - end, block_size);
    if first == last && (head > 0 || tail > 0) {
        return [Planned::new(block(first), None, head, tail)].into();
    }
    if head > 0 {
        plan.push(Planned::new(block(first), None, head, 0));
    }
    if whole_start < whole_end {
        let blocks = BlockRange::between(whole_start, whole_end);
        plan.push(Planned::new(blocks, None, 0, 0));
    }
    if tail > 0 {
        plan.push(Planned::new(block(last), None, 0, tail));
    }
    plan
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Checks byte by byte that the parts zero exactly the requested range, that no two parts share a block, and
        /// that a partial block is a part of its own.
        #[test]
        fn the_parts_of_a_zero_request_cover_its_bytes_exactly(start in 0u64..60, len in 1u64..60) {
            const BLOCK: u64 = 8;
            let end = start + len;
            let mut zeroed = [0u8; 128];
            let mut touched = [0u8; 16];
            for part in plan_zeroes(start, end, BLOCK) {
                let head = u64::from(part.head);
                let tail = u64::from(part.tail);
                prop_assert!(part.blocks.count == 1 || head == 0 && tail == 0, "{:?}", part);
                prop_assert!(head + tail < BLOCK);
                for byte in part.blocks.start.0 * BLOCK + head..part.blocks.end() * BLOCK - tail {
                    zeroed[usize::try_from(byte).unwrap()] += 1;
                }
                for block in part.blocks.iter() {
                    touched[usize::try_from(block.0).unwrap()] += 1;
                }
            }
            for (byte, times) in (0u64..).zip(zeroed) {
                prop_assert_eq!(times, u8::from((start..end).contains(&byte)), "byte {}", byte);
            }
            for (block, times) in (0u64..).zip(touched) {
                let expected = start < (block + 1) * BLOCK && block * BLOCK < end;
                prop_assert_eq!(times, u8::from(expected), "block {}", block);
            }
        }
    }

    fn shape(start: u64, end: u64) -> Vec<(u64, u64, u32, u32)> {
        plan_zeroes(start, end, 4096)
            .iter()
            .map(|p| (p.blocks.start.0, p.blocks.count, p.head, p.tail))
            .collect()
    }

    #[test]
    fn zeroes_are_split_into_partial_ends_and_whole_blocks() {
        assert_eq!(shape(0, 8192), [(0, 2, 0, 0)]);
        assert_eq!(shape(10, 20), [(0, 1, 10, 4076)]);
        assert_eq!(shape(4096, 5000), [(1, 1, 0, 3192)]);
        assert_eq!(shape(100, 12388), [(0, 1, 100, 0), (1, 2, 0, 0), (3, 1, 0, 3996)]);
        assert_eq!(shape(4000, 4200), [(0, 1, 4000, 0), (1, 1, 0, 3992)]);
    }
}
