//! The primary role. This file defines its state, and the other files of this folder implement its methods.
//!
//! The state lasts for one reign. When the reign ends, the replica drops the state and closes the client connections
//! without answering [R23]. If the replica becomes primary again, it starts with a new state.
//!
//! The methods are spread over the files by concern, and each is given the [`Local`] part of the replica.
//!
//! | file | concern |
//! |---|---|
//! | `client`, `write`, `read`, `extents`, `flush` | a client's request from its arrival to its answer |
//! | `habit` | whether a flush is likely to follow a write |
//! | `takeover`, `handover`, `membership` | the beginning and the planned end of a reign; who is in sync |
//! | `hang`, `ailing` | a disk that hangs while another replica's disk works; a disk that refuses a write |
//! | `resync/` | bringing a replica in sync, and making the members equal after a promotion |
//! | `repair/` | blocks that cannot be read, or are wrong |
//! | `verify/` | comparing and repairing the copies of members, for an operator |
//! | `store`, `inspect` | the change map and the store, for snapshots; a new copier's look at each replica's store |
//! | `answers` | routing of peers' answers and of disk results |

mod ailing;
mod answers;
mod client;
mod extents;
mod flush;
mod habit;
mod handover;
mod hang;
pub(super) mod inspect;
mod membership;
mod node_set;
mod read;
mod repair;
pub(super) mod resync;
mod store;
mod takeover;
pub(super) mod verify;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smallvec::SmallVec;

use self::habit::FlushHabit;
use self::handover::Handover;
use self::hang::Probe;
use self::inspect::Inspections;
use self::membership::Removal;
use self::node_set::NodeSet;
use self::repair::{Repairs, Sweep};
use self::resync::ResyncTarget;
use self::verify::Pass;
use super::io::{ClientError, ClientOp, ConnId, Cookie, DiskErrorKind, Flaw, ReplyData};
use super::local::Local;
use super::local::flusher::FlushTicket;
use super::local::ids::{ChunkId, JobId, OpId};
use super::local::range_lock::{LockId, RangeLocks};
use super::peer::Peer;
use super::walker::Pace;
use super::walker::budget::Budget;
use crate::rising_map::RisingMap;
use crate::small_map::SmallMap;
use crate::types::{BlockIndex, BlockRange, Incarnation, Nanos, NodeId, Proposal, Reign};
use crate::wire::{BufId, Payload, WriteSeq};

/// The owner of a range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockOwner {
    Op(OpId),
    Job(JobId),
    Chunk(NodeId, ChunkId),
    Piece(ChunkId),
}

/// One part of a client write: a range of whole blocks that gets either the content of one buffer, or zeroes.
#[derive(Clone, Copy, Debug)]
struct Planned {
    blocks: BlockRange,
    /// The content to write; `None` for zeroes.
    payload: Option<Payload>,
    /// `head` and `tail`: bytes at the start and at the end of `blocks` that the request does not cover.
    head: u32,
    tail: u32,
    /// Why the rest of its partial blocks could not be used [R20, C10].
    flaw: Option<Flaw>,
}

impl Planned {
    fn new(blocks: BlockRange, payload: Option<Payload>, head: u32, tail: u32) -> Self {
        Self { blocks, payload, head, tail, flaw: None }
    }

    /// The blocks that the request covers only partly.
    fn edges(&self) -> impl Iterator<Item = BlockRange> + use<> {
        let has_last = self.tail > 0 && (self.head == 0 || self.blocks.count > 1);
        let last = has_last.then(|| BlockIndex(self.blocks.end() - 1));
        last.into_iter().chain((self.head > 0).then_some(self.blocks.start)).map(BlockIndex::range)
    }

    /// True if the request covers only a part of the first or the last block.
    fn is_partial(&self) -> bool {
        self.head > 0 || self.tail > 0
    }
}

/// The parts of a write. Only a zero request can have several: partial blocks at its ends, and whole blocks between.
type WritePlan = SmallVec<Planned, 1>;

/// The processing stage of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The request has not started, or waits for its range lock.
    Lock,
    /// The rest of each partially written block is being read from disk.
    Fill,
    /// A disk read, or a search for holes, is in flight.
    Read,
    /// The write waits until the intent map is below `intent_regions_max`, or until its intent bits are durable.
    Intent,
    /// The write waits until the local disk and the ack set have committed all its parts.
    Commit,
    /// The write is committed, but waits for a local flush, because this replica is or may become the only member
    /// [R14].
    Solo(FlushTicket),
    /// The flush request waits for a flush round of the ack set.
    Flush,
    /// Blocks that the request has read are being mended.
    Repair,
}

/// Who gets the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asker {
    Client(ConnId, Cookie),
    /// The client's connection has ended.
    Gone,
    /// A job of the primary, which holds the range lock and owns the buffer.
    Job(JobId),
}

/// What a request asks for.
#[derive(Clone, Copy, Debug)]
struct Request {
    op: ClientOp,
    offset: u64,
    len: u64,
}

/// The replicas that a write goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    Everywhere,
    /// Only this replica, because the others hold the content.
    Here,
    /// The same, and without an intent bit.
    HereUnmarked,
}

/// How a write is carried out.
#[derive(Clone, Copy, Debug)]
struct Terms {
    reach: Reach,
    /// The parts are stable once they complete. The primary may decide that when it issues them.
    durable: bool,
}

/// A request in progress.
#[derive(Debug)]
struct Op {
    asker: Asker,
    request: Request,
    terms: Terms,
    arrived: Nanos,
    blocks: BlockRange,
    stage: Stage,
    lock: Option<LockId>,
    plan: WritePlan,
    /// The number of parts that are not filled yet (in `Stage::Fill`) or not committed yet (in `Stage::Commit`).
    left: usize,
    /// The write is registered with `IntentBook::begin`, so `IntentBook::end` must be called for it.
    intent: bool,
    /// The sequence number of the write's last part.
    last_seq: Option<WriteSeq>,
    /// How often its reads have failed.
    tries: u8,
    error: Option<ClientError>,
}

impl Op {
    fn new(asker: Asker, request: Request, terms: Terms, blocks: BlockRange, arrived: Nanos) -> Self {
        let stage = Stage::Lock;
        Self {
            asker,
            request,
            terms,
            arrived,
            blocks,
            stage,
            lock: Default::default(),
            plan: Default::default(),
            left: Default::default(),
            intent: Default::default(),
            last_seq: Default::default(),
            tries: Default::default(),
            error: Default::default(),
        }
    }

    fn is_of(&self, conn: ConnId) -> bool {
        matches!(self.asker, Asker::Client(own, _) if own == conn)
    }

    /// True for a client's write or zero request.
    fn changes_content(&self) -> bool {
        matches!(self.request.op, ClientOp::Write(_) | ClientOp::Zero) && !matches!(self.asker, Asker::Job(_))
    }
}

/// A replicated write in flight.
#[derive(Debug)]
struct WritePart {
    op: OpId,
    blocks: BlockRange,
    payload: Option<Payload>,
    durable: bool,
    /// A replica has the part only in its volatile cache, or will have it so [R32].
    is_volatile: bool,
    started: Nanos,
    local_done: bool,
    local_lock: LockId,
    local_issued: bool,
    /// The replicas of the ack set that have not acknowledged this part.
    waiting: NodeSet,
}

/// One flush of the whole ack set.
#[derive(Debug)]
struct FlushRound {
    id: u64,
    /// Every write up to this number was committed when the round started, so the round makes it stable.
    through: WriteSeq,
    /// The value of `Primary::volatile` when the round started.
    volatile: u64,
    local: FlushTicket,
    started: Nanos,
    waiting: NodeSet,
    ops: Vec<OpId>,
    /// All members had equal content when the round began, so the round allows intent bits to be cleared.
    equal: bool,
}

/// A finished reply, held until the lease is valid and the config's superblock is durable.
#[derive(Debug)]
struct HeldReply {
    conn: ConnId,
    cookie: Cookie,
    result: Result<ReplyData, ClientError>,
    buf: Option<BufId>,
    acked_write: bool,
}

/// A proposal whose outcome is not known yet.
#[derive(Debug)]
struct PendingProposal {
    proposal: Proposal,
    /// When to resubmit the proposal, if its outcome was reported as unknown.
    again: Option<Nanos>,
}

/// The phase of a new primary's takeover.
#[derive(Debug)]
enum TakeoverPhase {
    /// The primary serves no requests yet [R11].
    TakingOver {
        since: Nanos,
        flush: Option<FlushTicket>,
    },
    Serving,
}

/// The state that a replica has only while it is primary. It lives for one reign.
#[derive(Debug)]
pub(super) struct Primary {
    pub(super) reign: Reign,
    /// When the reign began.
    began: Nanos,
    phase: TakeoverPhase,
    handover: Handover,
    /// Members whose content may differ from this replica's, in the blocks that their dirty bitmaps mark [R11].
    pub(super) unequal: BTreeSet<NodeId>,
    /// Reads that wait until their blocks are equal on all members, in order of arrival.
    unequal_reads: Vec<OpId>,
    /// Blocks have become equal since `unequal_reads` was last checked.
    more_equal: bool,
    ops: RisingMap<OpId, Op>,
    queue: VecDeque<OpId>,
    intent_queue: VecDeque<OpId>,
    /// A write waits because the intent map has `intent_regions_max` bits set. Later writes queue behind it.
    intent_full: bool,
    solo_queue: Vec<OpId>,
    locks: RangeLocks<LockOwner>,
    next_seq: WriteSeq,
    parts: RisingMap<WriteSeq, WritePart>,
    /// The parts that the local disk has refused while another replica may take over [R36].
    refused: Vec<(WriteSeq, DiskErrorKind)>,
    /// Every write up to this number is stable on the whole ack set.
    stable: Option<WriteSeq>,
    /// Like `stable`, but only from flushes that began when all members were equal. This lets intents be cleared [R5].
    clearable: Option<WriteSeq>,
    /// The ack set has not been sent the current `clearable` yet.
    clearable_untold: bool,
    /// The number of parts that were committed without being stable on the whole ack set.
    volatile: u64,
    /// How many of these parts are stable by now, counting only rounds that began when all members were equal. `None`
    /// before the first such round, which also covers the writes of earlier reigns [R32].
    volatile_flushed: Option<u64>,
    habit: FlushHabit,
    round: Option<FlushRound>,
    flush_queue: Vec<OpId>,
    /// The allocation of the last flush round's request list, kept for reuse as `flush_queue`.
    spare_queue: Vec<OpId>,
    flush_wanted: bool,
    held: VecDeque<HeldReply>,
    /// The ack set without this replica: the other members, and the replicas that are joining.
    pub(super) acks: SmallMap<NodeId, Incarnation>,
    pub(super) targets: BTreeMap<NodeId, ResyncTarget>,
    repairs: Repairs,
    inspections: Inspections,
    sweep: Sweep,
    pass: Option<Pass>,
    /// When the previous verification pass began its last piece, so that the next pass keeps the same pace.
    verify_pace: Option<Pace>,
    /// Limits how much resyncs and verification passes have in flight.
    budget: Budget,
    /// The next deadline at which clients stop waiting for a replica that is not in sync.
    pub(super) stall_deadline: Option<Nanos>,
    probe: Option<Probe>,
    removal: Option<Removal>,
    pending: Option<PendingProposal>,
    retry_after: Nanos,
}

impl Primary {
    /// Creates the state for a new reign. `others` are the other members, which may all differ from this replica.
    pub(super) fn new(reign: Reign, others: BTreeSet<NodeId>, now: Nanos) -> Self {
        Self {
            reign,
            began: now,
            phase: TakeoverPhase::TakingOver { since: now, flush: None },
            handover: Handover::None,
            unequal: others,
            unequal_reads: Vec::new(),
            more_equal: false,
            ops: RisingMap::new(),
            queue: VecDeque::new(),
            intent_queue: VecDeque::new(),
            intent_full: false,
            solo_queue: Vec::new(),
            locks: RangeLocks::new(),
            next_seq: WriteSeq(1),
            parts: RisingMap::new(),
            refused: Vec::new(),
            stable: None,
            clearable: None,
            clearable_untold: false,
            volatile: 0,
            volatile_flushed: None,
            habit: FlushHabit::default(),
            round: None,
            flush_queue: Vec::new(),
            spare_queue: Vec::new(),
            flush_wanted: false,
            held: VecDeque::new(),
            acks: SmallMap::default(),
            targets: BTreeMap::new(),
            repairs: Repairs::default(),
            inspections: Inspections::default(),
            sweep: Sweep::new(),
            pass: None,
            verify_pace: None,
            budget: Budget::new(now),
            stall_deadline: None,
            probe: None,
            removal: None,
            pending: None,
            retry_after: Nanos(0),
        }
    }

    fn serving(&self) -> bool {
        matches!(self.phase, TakeoverPhase::Serving)
    }

    /// True during a takeover, comparison, handover, resync, verification or change of the config.
    pub(super) fn is_changing(&self) -> bool {
        !self.serving()
            || !self.unequal.is_empty()
            || !self.handover.is_none()
            || self.has_budgeted_work()
            || self.removal.is_some()
            || self.pending.is_some()
    }

    /// True while a resync, comparison, verification or sweep is running, all of which the latency budget limits.
    fn has_budgeted_work(&self) -> bool {
        !self.targets.is_empty() || self.pass.is_some() || self.sweep.is_running()
    }

    /// Every write up to this number is stable on the whole ack set. Once all members are equal, the blocks that were
    /// copied to make them equal must be stable too, so that intent bits can be cleared.
    fn flushed(&self) -> Option<WriteSeq> {
        if self.unequal.is_empty() { self.clearable } else { self.stable }
    }

    /// The sequence number of the newest write of this reign; 0 if there is none.
    fn last_seq(&self) -> WriteSeq {
        WriteSeq(self.next_seq.0 - 1)
    }

    /// Every write up to this number is committed by the ack set.
    fn committed_through(&self) -> WriteSeq {
        self.parts.keys().next().map_or(self.last_seq(), |first| WriteSeq(first.0 - 1))
    }

    /// The number of requests and repairs that have started and not finished.
    pub(super) fn started(&self) -> usize {
        self.ops.len() - self.queue.len() + self.repairs.started()
    }

    pub(super) fn check_invariants(&self, local: &Local) {
        let config = local.config.as_ref().expect("a primary has a config");
        assert!(
            config.primary.is_some_and(|p| local.is_me(p)),
            "serving without being the named primary, which is {:?}",
            config.primary
        );
        assert_eq!(config.reign, self.reign, "serving in a reign that is over");
        debug_assert!(self.queue.len() <= self.ops.len(), "a request is queued that does not exist");
        debug_assert!(self.clearable <= self.stable, "intents may be cleared for writes that are not stable");
        debug_assert!(self.stable <= Some(self.last_seq()), "a write is stable that was never sent");
        debug_assert!(
            !self.acks.contains_key(&local.me.node),
            "the primary waits for its own acknowledgement"
        );
    }

    fn has_nothing_to_do(&self) -> bool {
        let flushes = self.round.is_some() || self.flush_wanted || self.clearable_untold;
        !self.is_changing() && !flushes && !self.has_requests() && self.held.is_empty()
    }

    /// True if this primary may become idle: it has no work, its lease is valid, every member is connected and healthy
    /// (else a removal is due), and no other replica is connected (else a resync is due).
    pub(super) fn may_idle(&self, local: &Local) -> bool {
        let settled = |(node, peer): (_, &Peer)| match peer.session {
            Some(_) => self.acks.contains_key(node) && self.is_well(local, *node),
            None => !self.acks.contains_key(node),
        };
        self.has_nothing_to_do() && local.lease_valid() && local.peers.iter().all(settled)
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.ops.is_empty() || !self.repairs.is_empty()
    }
}
