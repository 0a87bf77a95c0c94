//! Tracks the disk operations in flight with their purposes, and the disk locks.
//!
//! The disk lock allows one write per block at a time, in every role. It is taken before a write is submitted, and
//! released only when the kernel completes the write, even if the session, reign or role has changed in between [R7].

use std::time::Duration;

use super::Local;
use super::ids::{ChunkId, IncomingId, JobId, OpId};
use super::metadata::{MetaIo, MetaWrite};
use super::range_lock::{LockId, RangeLocks};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{DiskErrorKind, DiskOp, DiskOpId, DiskRequest, DiskResult, Output, SumsOp};
use crate::replica::stall::{CEILING_FACTOR, Owes, Stall, is_long_zero};
use crate::replica::sums::{SumsPurpose, Watch};
use crate::rising_map::RisingMap;
use crate::types::{BlockRange, Nanos, NodeId, STORE_START, SumKind};
use crate::wire::WriteSeq;

/// The time between two attempts of an operation that has failed [R36].
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The owner of a disk lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskLockOwner {
    /// The primary's write to its own disk.
    Local(WriteSeq),
    /// A request that a secondary or target received from the primary.
    Incoming(IncomingId),
}

/// The purpose of a disk operation, by which its completion is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskPurpose {
    Meta(MetaWrite),
    Sums(SumsPurpose),
    Flush,
    Incoming(IncomingId),
    /// A step in preparing the data object or the metadata for a larger volume.
    Growing,
    /// A step in preparing or removing a store.
    StoreRoom,
    Primary(PrimaryIo),
    SumsOf(Summed),
}

/// The purpose of a disk operation that a primary submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrimaryIo {
    ClientRead(OpId),
    Extents(OpId),
    Repair(JobId),
    /// The copier's look at this replica's own store.
    Inspection(OpId),
    /// A zeroed buffer for a partial block of a zero request. The `usize` is the index in the request's plan.
    ZeroBuffer(OpId, usize),
    FillEdges(OpId, usize),
    LocalWrite(WriteSeq),
    /// A local read of a whole resync chunk. The `NodeId` names the resync target.
    Chunk(NodeId, ChunkId),
    /// A read of one run of a resync chunk that differs on the target.
    ChunkRun(NodeId, ChunkId, BlockRange),
    /// A read of blocks for a verification, or its search for holes that should hold data.
    Piece(ChunkId),
}

/// The content whose sums a primary has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Summed {
    /// The content with which this repair may overwrite blocks.
    Remedy(JobId),
    /// What a member has sent for a vote, in its answer to this request.
    Ballot(u64),
}

impl DiskPurpose {
    /// True if the completion only advances an ordinary client request.
    pub(crate) fn is_routine(self) -> bool {
        use PrimaryIo::{ClientRead, Extents, FillEdges, LocalWrite, ZeroBuffer};
        matches!(
            self,
            Self::Flush
                | Self::Incoming(_)
                | Self::Primary(ClientRead(_) | Extents(_) | ZeroBuffer(..) | FillEdges(..) | LocalWrite(_))
        ) || matches!(self, Self::Sums(purpose) if purpose.is_routine())
    }

    /// True if the operation prepares space, which may take longer than any timeout.
    fn prepares(self) -> bool {
        matches!(self, Self::Growing | Self::StoreRoom)
            || matches!(self, Self::Sums(purpose) if purpose.is_long())
    }
}

#[derive(Debug)]
struct InFlight {
    since: Nanos,
    purpose: DiskPurpose,
    lock: Option<LockId>,
    /// The operation may take long on a healthy disk, because of its range.
    is_long: bool,
    /// The disk has answered this read, which only waits for its hashing.
    is_answered: bool,
    watch: Option<Watch>,
    /// For a write of blocks: whether it is durable.
    durable: Option<bool>,
    /// A copy of an operation on metadata or sums, to repeat it after an error.
    again: Option<Box<DiskOp>>,
}

impl InFlight {
    fn is_meta(&self) -> bool {
        matches!(self.purpose, DiskPurpose::Meta(_) | DiskPurpose::Sums(_))
    }
}

/// The disk operations in flight, and the disk locks.
#[derive(Debug)]
pub(crate) struct DiskBook {
    next: u64,
    ops: RisingMap<DiskOpId, InFlight>,
    stall: Stall,
    /// A volatile write has completed since the last flush began. It may be one of the previous incarnation.
    is_unflushed: bool,
    /// The value of `is_unflushed` when the flush in flight began.
    was_unflushed: bool,
    /// For each file of sums: a volatile write has begun since its last flush.
    unflushed_sums: [bool; 2],
    /// The operations that have failed and wait to be repeated, and when that is due.
    repeats: Vec<(DiskPurpose, DiskOp)>,
    repeat_at: Nanos,
    /// The ids under which operations were last repeated.
    repeated: Vec<DiskOpId>,
    pub(crate) locks: RangeLocks<DiskLockOwner>,
}

impl DiskBook {
    /// `is_unflushed`: the previous incarnation may have left writes in a cache.
    pub(crate) fn new(is_unflushed: bool) -> Self {
        Self {
            next: 1,
            ops: RisingMap::new(),
            stall: Stall::default(),
            is_unflushed,
            was_unflushed: false,
            unflushed_sums: [is_unflushed; 2],
            repeats: Vec::new(),
            repeat_at: Nanos(0),
            repeated: Vec::new(),
            locks: RangeLocks::new(),
        }
    }

    /// Enters the queue for the disk lock of `blocks`; true if it is granted at once [R7].
    pub(crate) fn lock(
        &mut self,
        blocks: BlockRange,
        exclusive: bool,
        owner: DiskLockOwner,
    ) -> (LockId, bool) {
        self.locks.acquire(blocks, exclusive && !mutated(Mutation::R7), owner)
    }

    /// True if no disk lock is held or waited for, so that no locked operation is in the kernel [R7].
    pub(crate) fn quiet(&self) -> bool {
        self.locks.is_empty() || mutated(Mutation::R7)
    }

    /// What the layer of sums has to do when this operation completes.
    pub(crate) fn watch(&self, id: DiskOpId) -> Option<Watch> {
        self.ops.get(&id)?.watch
    }

    /// The blocks of the writes in flight whose sums are recorded.
    pub(super) fn writes_in_flight(&self) -> impl Iterator<Item = BlockRange> {
        self.ops.values().filter_map(|op| op.watch?.written())
    }

    /// Records that the disk has answered a read, which then cannot become [`overdue`](Self::overdue).
    pub(crate) fn mark_answered(&mut self, id: DiskOpId) {
        self.ops.get_mut(&id).expect("a read is answered before it completes").is_answered = true;
    }

    /// Removes a completed operation. Returns its purpose, and the disk lock to release after the result is handled.
    pub(crate) fn complete(&mut self, id: DiskOpId) -> (DiskPurpose, Option<LockId>) {
        let waits_for_meta = self.ops.values().next().is_some_and(InFlight::is_meta);
        let op = self.ops.remove(&id).expect("a disk operation completes exactly once");
        // Metadata and data may lie on two disks. Only the disk with the oldest operation can end a stall.
        if op.is_meta() == waits_for_meta && !matches!(op.purpose, DiskPurpose::SumsOf(_)) {
            self.stall.answer();
        }
        self.is_unflushed |= op.durable == Some(false);
        self.was_unflushed &= op.purpose != DiskPurpose::Flush;
        if let Some(DiskOp::Sums { part, op: SumsOp::Flush }) = op.again.as_deref() {
            self.unflushed_sums[*part as usize] = false;
        }
        (op.purpose, op.lock)
    }

    /// True if a flush that fails now may have lost blocks.
    pub(super) fn has_unflushed_blocks(&self) -> bool {
        self.was_unflushed || self.is_unflushed || self.ops.values().any(|op| op.durable == Some(false))
    }

    /// True if the I/O error of this operation may be that of a flush which has lost blocks. A disk carries a durable
    /// write out as a write and a flush.
    pub(crate) fn may_have_lost_blocks(&self, id: DiskOpId) -> bool {
        self.ops.get(&id).is_some_and(|op| op.durable == Some(true)) && self.has_unflushed_blocks()
    }

    /// True if an operation has failed, and has not succeeded since.
    pub(super) fn has_repeats(&self) -> bool {
        !self.repeats.is_empty() || self.repeated.iter().any(|id| self.ops.contains_key(id))
    }

    /// True if no disk operation is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.ops.is_empty()
    }

    /// True if operations are in flight, and none of them may take long.
    fn is_due(&self) -> bool {
        !self.is_idle() && self.ops.values().all(|op| !op.is_long)
    }

    /// True if any disk operation has been unanswered for longer than `limit`. Operations that grow the volume are
    /// exempt, since they may take long.
    pub(crate) fn overdue(&self, now: Nanos, limit: Duration) -> bool {
        let oldest = self.ops.values().find(|op| !op.is_answered && !op.purpose.prepares());
        oldest.is_some_and(|op| now.since(op.since) > limit)
    }
}

impl Local {
    /// Submits a disk operation. `lock` is released when the operation completes.
    pub(crate) fn put_disk(&mut self, mut op: DiskOp, purpose: DiskPurpose, lock: Option<LockId>) {
        debug_assert_eq!(
            lock.is_some(),
            matches!(purpose, DiskPurpose::Incoming(_) | DiskPurpose::Primary(PrimaryIo::LocalWrite(_))),
            "{purpose:?} and its disk lock do not match [R7]"
        );
        let id = DiskOpId(self.disk.next);
        self.disk.next += 1;
        let is_long = matches!(op, DiskOp::Zero { blocks, .. } if is_long_zero(blocks, self.geometry))
            || matches!(op, DiskOp::Extents { .. })
            || purpose.prepares();
        let watch = if purpose.prepares() { None } else { self.sums.watch(&mut op) };
        let mut durable = None;
        let mut is_kept = false;
        match &op {
            DiskOp::Write { durable: is, .. } | DiskOp::Zero { durable: is, .. } => durable = Some(*is),
            DiskOp::Sums { part, op: SumsOp::Write { durable: is, .. } } => {
                self.disk.unflushed_sums[*part as usize] |= !is;
                is_kept = true;
            }
            DiskOp::Sums { op: SumsOp::Flush, .. } | DiskOp::MetaWrite { .. } => {
                is_kept = !purpose.prepares()
            }
            _ => {}
        }
        let again = is_kept.then(|| Box::new(op.clone()));
        let since = self.now;
        let is_answered = false;
        self.disk
            .ops
            .insert(id, InFlight { since, purpose, lock, is_long, is_answered, watch, durable, again });
        let wants = match op {
            DiskOp::SumsOf(_) => &[SumKind::Hash, SumKind::Crc],
            _ => watch.map_or(&[][..], |watch| watch.wants),
        };
        self.out.push_back(Output::Disk(DiskRequest { id, op, wants }));
    }

    /// Keeps an operation that has failed, to repeat it [R36]. Whatever waits for it goes on waiting, as for a slow
    /// disk. False if the operation cannot be repeated, or if this replica need not hold out.
    pub(crate) fn repeats_later(&mut self, id: DiskOpId, kind: DiskErrorKind) -> bool {
        if self.failure.is_some() || !self.must_hold_out() {
            return false;
        }
        // Sums and blocks may share the cache of one disk.
        let [of_volume, of_store] = self.disk.unflushed_sums;
        let has_sums =
            self.settings().checksums && (of_volume || of_store && self.snapshot_store().is_some());
        let may_lose = self.disk.has_unflushed_blocks() || has_sums;
        let failed = self.disk.ops.get_mut(&id).expect("a disk operation completes exactly once");
        let is_repeatable =
            |op: &mut Box<DiskOp>| !(may_lose && matches!(**op, DiskOp::Sums { op: SumsOp::Flush, .. }));
        let (op, what) = match failed.again.take_if(is_repeatable) {
            Some(op) => (*op, "metadata"),
            None if failed.purpose == DiskPurpose::Flush && !may_lose => (DiskOp::Flush, "data"),
            None => return false,
        };
        let (purpose, _) = self.disk.complete(id);
        if self.disk.repeats.is_empty() {
            self.disk.repeat_at = self.now.after(REPEAT_INTERVAL);
        }
        self.disk.repeats.push((purpose, op));
        self.ail(kind, kind.of_writing(what));
        true
    }

    fn repeat_failed(&mut self) {
        if self.disk.repeats.is_empty() || self.now < self.disk.repeat_at || self.failure.is_some() {
            return;
        }
        self.report_ailment();
        let ops = &self.disk.ops;
        self.disk.repeated.retain(|id| ops.contains_key(id));
        for (purpose, op) in std::mem::take(&mut self.disk.repeats) {
            match purpose {
                // The file of a store that was given up meanwhile is gone, or is that of another store.
                DiskPurpose::Meta(what @ MetaWrite::Group(key)) if self.metadata.is_dropped(key) => {
                    self.metadata.handle_done(what);
                }
                DiskPurpose::Sums(purpose) if self.sums.is_stale(purpose) => {
                    self.sums.handle_io(purpose, Ok(DiskResult::Done), self.now);
                }
                _ => {
                    self.disk.repeated.push(DiskOpId(self.disk.next));
                    self.put_disk(op, purpose, None);
                }
            }
        }
    }

    /// True if a durable write of these blocks costs no more than a plain write. The store may lie on another disk.
    pub(crate) fn writes_through(&self, blocks: BlockRange) -> bool {
        self.writes_through && blocks.start.0 < STORE_START
    }

    /// Repeats failed operations, and counts the stalls of the local disk. A secondary counts them too, so that it
    /// knows its disk when it becomes primary.
    pub(crate) fn tick_disk(&mut self) {
        self.repeat_failed();
        let owes = if self.disk.is_due() { Owes::Alone } else { Owes::Nothing };
        let peer_timeout = self.settings().peer_timeout;
        self.disk.stall.tick(self.now, owes, peer_timeout);
    }

    /// True if the local disk hangs. It gets a little longer than a secondary's disk, because a change of primary
    /// disconnects the clients.
    pub(crate) fn disk_hangs(&self) -> bool {
        let floor = self.settings().peer_timeout;
        let has_passed_ceiling = self.disk.stall.present() >= floor * CEILING_FACTOR;
        self.disk.stall.is_hang(self.now, floor) || has_passed_ceiling
    }

    pub(crate) fn put_meta(&mut self, io: MetaIo) {
        let op = DiskOp::MetaWrite { offset: io.offset, bytes: io.bytes };
        self.put_disk(op, DiskPurpose::Meta(io.what), None);
    }

    pub(crate) fn pump_flusher(&mut self) {
        if self.failure.is_none() && self.flusher.poll_start() {
            self.disk.was_unflushed = std::mem::take(&mut self.disk.is_unflushed);
            self.put_disk(DiskOp::Flush, DiskPurpose::Flush, None);
        }
    }

    /// Releases the buffer of a read whose result is no longer needed.
    pub(crate) fn discard_read(&mut self, result: Result<DiskResult, DiskErrorKind>) {
        if let Ok(DiskResult::Read { payload, .. }) = result {
            self.release(payload.buf);
        }
    }
}
