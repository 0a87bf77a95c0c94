//! Client requests from arrival to answer.
//!
//! Requests start in arrival order over all connections. A finished answer is queued, and is sent only while the lease
//! is valid, in the reign in which the request started, and with the config's superblock durable. The check uses a
//! `now` that was read after the completion was reaped [R26, R27]. Without a lease, requests are held and never failed.
//! When the reign ends, they are dropped and their connections are closed [R23].

use super::{Asker, HeldReply, LockOwner, Op, Primary, Reach, Request, Stage, Terms};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, ClientOp, ClientRequest, ConnId, Cookie, Output, ReplyData};
use crate::replica::local::Local;
use crate::replica::local::disk::DiskLockOwner;
use crate::replica::local::ids::OpId;
use crate::replica::local::range_lock::LockId;
use crate::types::{BlockRange, ByteRange, STORE_OFFSET};

/// Most client requests that may have started and not finished; further requests wait in the queue.
const STARTED_MAX: usize = 4096;

/// True if the bytes lie in the store. Only the copier asks for those; the driver refuses clients that do.
fn is_in_store(local: &Local, bytes: ByteRange) -> bool {
    let end = if bytes.offset >= STORE_OFFSET { bytes.offset.checked_add(bytes.len) } else { None };
    local.snapshot_store().zip(end).is_some_and(|(store, end)| end <= STORE_OFFSET + store.size)
}

impl Op {
    /// Releases each buffer of a request once.
    fn release_buffers(&self, local: &mut Local) {
        match (self.asker, self.request.op) {
            (Asker::Job(_), _) => {}
            (_, ClientOp::Write(payload)) => local.release(payload.buf),
            _ => self.plan.iter().for_each(|part| local.release_payload(part.payload)),
        }
    }
}

impl HeldReply {
    fn release_buffer(&self, local: &mut Local) {
        if let Some(buf) = self.buf {
            local.release(buf);
        }
    }
}

impl Primary {
    /// Queues a request. Returns its id, unless it is refused.
    pub(crate) fn client_request(&mut self, local: &mut Local, request: ClientRequest) -> Option<OpId> {
        let id = OpId(local.request_id());

        let bytes = ByteRange { offset: request.offset, len: request.len };
        let blocks = if matches!(request.op, ClientOp::Flush) || request.len == 0 {
            BlockRange::default()
        } else if local.geometry.contains(bytes) || is_in_store(local, bytes) {
            local.geometry.blocks_of(bytes)
        } else {
            local.release_request(&request);
            let conn = request.conn;
            let cookie = request.cookie;
            local.out.push_back(Output::Reply { conn, cookie, result: Err(ClientError::Invalid) });
            return None;
        };
        self.budget.asked(local.now);
        let ClientRequest { conn, cookie, op, offset, len, fua } = request;
        let request = Request { op, offset, len };
        let terms = Terms { reach: Reach::Everywhere, durable: fua };
        self.ops.insert(id, Op::new(Asker::Client(conn, cookie), request, terms, blocks, local.now));
        self.queue.push_back(id);
        Some(id)
    }

    /// Drops the connection's queued requests. Requests that have started run to their end, unanswered [R24].
    pub(crate) fn client_closed(&mut self, local: &mut Local, conn: ConnId) {
        if mutated(Mutation::R24) {
            return;
        }
        let queue = std::mem::take(&mut self.queue);
        let mut dropped = Vec::new();
        for id in queue {
            if self.ops[&id].is_of(conn) {
                dropped.extend(self.ops.remove(&id));
            } else {
                self.queue.push_back(id);
            }
        }
        for op in self.ops.values_mut().filter(|op| op.is_of(conn)) {
            op.asker = Asker::Gone;
        }
        let held = std::mem::take(&mut self.held);
        let (gone, kept): (Vec<_>, Vec<_>) = held.into_iter().partition(|h| h.conn == conn);
        self.held = kept.into();
        for op in dropped {
            op.release_buffers(local);
        }
        for held in gone {
            held.release_buffer(local);
        }
    }

    /// True if a client request may start: this replica serves, its config is durable, and its lease is valid.
    pub(crate) fn may_start(&self, local: &Local) -> bool {
        self.can_start(local) && local.lease_valid()
    }

    /// True if this replica serves, or will serve as soon as the superblock of its current config is durable. Requests
    /// wait for that write [R16], but clients need not look for another primary.
    pub(crate) fn in_service(&self, local: &Local) -> bool {
        self.may_serve(local) && local.config.is_some() && local.lease_valid()
    }

    fn can_start(&self, local: &Local) -> bool {
        self.may_serve(local) && local.config_usable()
    }

    fn may_serve(&self, local: &Local) -> bool {
        let handing_over = !self.handover.is_none() && !mutated(Mutation::R18);
        self.serving() && !handing_over && local.stop.may_serve() && local.failure.is_none()
    }

    pub(crate) fn pump_clients(&mut self, local: &mut Local) {
        if local.failure.is_some() {
            self.fail_requests_if_alone(local);
            return;
        }
        self.retry_unequal_reads(local);
        while !self.queue.is_empty() && self.may_start(local) {
            if self.ops.len() - self.queue.len() >= STARTED_MAX {
                return;
            }
            let Some(id) = self.queue.pop_front() else { return };
            self.start(local, id);
        }
    }

    /// Retries the reads that wait for their blocks to become equal on all members.
    fn retry_unequal_reads(&mut self, local: &mut Local) {
        if !self.more_equal {
            return;
        }
        self.more_equal = false;
        for id in std::mem::take(&mut self.unequal_reads) {
            self.lock_range(local, id);
        }
    }

    /// A failed replica that is the only member cannot hand over, so its clients get an error instead of waiting
    /// forever. Without a lease, another replica may already serve after a forced promotion: then the connections are
    /// closed unanswered, and the clients look for the new primary [R26]. A stop closes them, too.
    fn fail_requests_if_alone(&mut self, local: &mut Local) {
        let lease = local.lease_valid() || mutated(Mutation::R26);
        if !self.is_last(local) || (!self.has_requests() && self.held.is_empty()) {
            return;
        }
        if !lease || !local.stop.is_no() {
            self.drop_requests(local);
            let reason = "this replica failed, and stops or has no lease to say so";
            local.out.push_back(Output::CloseClients(reason.into()));
            return;
        }
        let ops: Vec<(ConnId, Cookie)> = self
            .ops
            .values()
            .filter_map(
                |op| if let Asker::Client(conn, cookie) = op.asker { Some((conn, cookie)) } else { None },
            )
            .chain(self.held.iter().map(|h| (h.conn, h.cookie)))
            .collect();
        self.drop_requests(local);
        for (conn, cookie) in ops {
            local.out.push_back(Output::Reply { conn, cookie, result: Err(ClientError::Io) });
        }
    }

    fn start(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a queued request exists");
        debug_assert!(op.stage == Stage::Lock && op.lock.is_none(), "a request starts once");
        if op.request.len == 0 && !matches!(op.request.op, ClientOp::Flush) {
            self.finish(local, id, Ok(ReplyData::None));
            return;
        }
        if matches!(op.request.op, ClientOp::Flush) {
            op.stage = Stage::Flush;
            return self.begin_flush(local, id);
        }
        if matches!(op.request.op, ClientOp::Extents { .. }) {
            self.begin_extents(local, id);
            return;
        }
        self.lock_range(local, id);
    }

    /// Takes the range lock of a read or a write. A read first waits until its blocks are equal on all members [R11].
    fn lock_range(&mut self, local: &mut Local, id: OpId) {
        let op = &self.ops[&id];
        debug_assert!(op.lock.is_none(), "a request takes a second range lock");
        debug_assert!(op.blocks.count > 0, "an empty range lock would exclude nothing");
        let read = matches!(op.request.op, ClientOp::Read);
        let blocks = op.blocks;
        if read && self.may_differ(local, blocks) && !self.inspections.has(id) {
            return self.unequal_reads.push(id);
        }
        let exclusive = read == mutated(Mutation::ReorderOverlapping);
        let locked = if read && mutated(Mutation::R8) { BlockRange::default() } else { blocks };
        let (lock, granted) = self.locks.acquire(locked, exclusive, LockOwner::Op(id));
        if let Some(op) = self.ops.get_mut(&id) {
            op.lock = Some(lock);
        }
        if granted {
            self.op_granted(local, id);
        } else if !read {
            self.waits_for_range(local, blocks);
        }
    }

    pub(super) fn range_granted(&mut self, local: &mut Local, owner: LockOwner) {
        match owner {
            LockOwner::Op(id) => self.op_granted(local, id),
            LockOwner::Job(id) => self.job_granted(local, id),
            LockOwner::Chunk(node, chunk) => self.chunk_granted(local, node, chunk),
            LockOwner::Piece(id) => self.piece_granted(local, id),
        }
    }

    fn op_granted(&mut self, local: &mut Local, id: OpId) {
        // Ignore a grant to a request that is gone: while requests are being dropped, releasing one request's lock may
        // grant the lock to another dropped request.
        let Some(op) = self.ops.get(&id) else { return };
        debug_assert_eq!(op.stage, Stage::Lock, "a range lock was granted to a request that waits for none");
        match op.request.op {
            ClientOp::Read if self.inspections.has(id) => self.begin_inspection(local, id),
            ClientOp::Read => self.begin_read(local, id),
            ClientOp::Write(_) | ClientOp::Zero => self.begin_write(local, id),
            op @ (ClientOp::Flush | ClientOp::Extents { .. }) => unreachable!("{op:?} takes no range lock"),
        }
    }

    /// Ends a request: releases its lock and buffers, and queues the answer. The buffer in the `result` of a read
    /// passes to the answer.
    pub(super) fn finish(&mut self, local: &mut Local, id: OpId, result: Result<ReplyData, ClientError>) {
        let op = self.ops.remove(&id).expect("a request finishes once");
        assert!(!op.intent, "a request finished with its intent open");
        let let_in = op.lock.map(|lock| self.locks.release(lock)).unwrap_or_default();
        let buf = if let Ok(ReplyData::Read { buf, .. }) = &result { Some(*buf) } else { None };
        op.release_buffers(local);
        match op.asker {
            Asker::Client(conn, cookie) => {
                if self.has_budgeted_work() {
                    self.budget.answered(local.now.since(op.arrived), local.settings().resync_latency_budget);
                }
                let acked_write = result.is_ok() && op.changes_content();
                self.held.push_back(HeldReply { conn, cookie, result, buf, acked_write });
            }
            Asker::Gone => buf.into_iter().for_each(|buf| local.release(buf)),
            Asker::Job(job) => self.job_has_written(local, job, result.err()),
        }
        for owner in let_in {
            self.range_granted(local, owner);
        }
    }

    /// True if replies may be sent: the lease is valid, the config is durable, this replica has not failed [R26], and
    /// it has not proposed to give its role up [R18].
    pub(super) fn may_answer(&self, local: &Local) -> bool {
        let lease = local.lease_valid() || mutated(Mutation::R26);
        let has_given_up = self.handover.is_proposed() && !mutated(Mutation::R18);
        lease && local.config_usable() && local.failure.is_none() && !has_given_up
    }

    /// Sends the queued answers, if answers may be sent now.
    pub(crate) fn release_held(&mut self, local: &mut Local) {
        if self.held.is_empty() || !self.may_answer(local) {
            return;
        }
        // `Primary` lives for one reign, so each queued answer belongs to a request that started in this reign.
        while let Some(held) = self.held.pop_front() {
            local.writes_acked += u64::from(held.acked_write);
            let buf = held.buf;
            let HeldReply { conn, cookie, result, .. } = held;
            local.out.push_back(Output::Reply { conn, cookie, result });
            if let Some(buf) = buf {
                local.release(buf);
            }
        }
    }

    /// Drops all requests without answering them, and releases their buffers and range locks. A write that was
    /// submitted to the kernel keeps its disk lock until it completes [R7].
    pub(crate) fn drop_requests(&mut self, local: &mut Local) {
        let ops = std::mem::take(&mut self.ops);
        let parts = std::mem::take(&mut self.parts);
        let held = std::mem::take(&mut self.held);
        self.queue.clear();
        self.refused.clear();
        self.unequal_reads.clear();
        self.intent_queue.clear();
        self.solo_queue.clear();
        self.flush_queue.clear();
        if let Some(round) = &mut self.round {
            round.ops.clear();
        }
        for part in parts.into_values().filter(|p| !p.local_issued) {
            // Do not start the writes that get this disk lock next: they are all being dropped too.
            let granted = local.disk.locks.release(part.local_lock);
            debug_assert!(granted.iter().all(|owner| matches!(owner, DiskLockOwner::Local(_))));
        }
        self.drop_jobs(local);
        for op in ops.into_values() {
            if let Some(lock) = op.lock {
                self.drop_range_lock(local, lock);
            }
            if op.intent {
                local.intents.end(&local.metadata, op.blocks, op.last_seq, false);
            }
            op.release_buffers(local);
        }
        for held in held {
            held.release_buffer(local);
        }
    }

    pub(super) fn drop_range_lock(&mut self, local: &mut Local, lock: LockId) {
        for owner in self.locks.release(lock) {
            // All client requests are being dropped, so only a resync chunk may use the lock that it is granted.
            if let LockOwner::Chunk(node, chunk) = owner {
                self.chunk_granted(local, node, chunk);
            }
        }
    }
}
