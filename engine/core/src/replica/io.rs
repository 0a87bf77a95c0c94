//! Everything that goes into a replica and comes out of it, as plain data.
//!
//! The driver's side of the contract:
//! - It passes in one input at a time, with `now` read *after* the completion was reaped [R27]. After each input, or
//!   batch of inputs, it calls `poll_output` until `None` before it waits again.
//! - It performs the outputs that concern one session, connection or buffer in the order in which it polled them. Disk
//!   operations may run concurrently: where their order matters, the core waits for a completion.
//! - A buffer named in an input belongs to the core until the core outputs [`Output::Release`]. Each operation that the
//!   core has requested holds its own reference to the buffer (the driver counts them), so a release may precede the
//!   end of a send or of a disk write.
//! - A disk operation completes exactly once, however late. It is never cancelled.

use std::fmt;
use std::time::Duration;

use smallvec::SmallVec;

use super::recent_map::RecentMemory;
use super::sums_cache::SumsCache;
use crate::meta::{DataIdentity, Image, Part};
use crate::rising_map::rising;
use crate::types::{
    BlockRange, Epoch, Extent, FailureCause, Geometry, Incarnation, Member, Nanos, NodeId, Proposal, Reign,
    ResyncProgress, Store, SumKind,
};
use crate::wire::{BlockHash, BufId, Payload, PeerMsg, SessionId};

/// The id that the driver gives a client connection; never reused within an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// The driver's id for one request of a connection. The core only copies it into the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cookie(pub u64);

rising!(Cookie);

/// The operation of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOp {
    /// Read the range.
    Read,
    /// Write the range. The buffer spans all blocks that the request touches. The client's data begins at `offset %
    /// block size` in the buffer, and the rest is not filled yet.
    Write(Payload),
    /// Make everything acknowledged on any connection so far stable.
    Flush,
    /// Write zeroes (trim and write-zeroes are the same here: both read back as zeroes).
    Zero,
    /// Block status: report which parts of the range are holes, and which parts a missing replica lacks.
    Extents {
        /// The most extents to return, at least 1. The core never returns more than [`EXTENTS_MAX`].
        max: usize,
    },
}

/// One client request. The driver has checked that the range lies within the volume size that the client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientRequest {
    /// The connection.
    pub conn: ConnId,
    /// The id that the reply will carry.
    pub cookie: Cookie,
    /// The operation.
    pub op: ClientOp,
    /// First byte (0 for a flush).
    pub offset: u64,
    /// Bytes (0 for a flush).
    pub len: u64,
    /// Force unit access: the write must be stable on the whole ack set before the reply.
    pub fua: bool,
}

/// Input from clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientInput {
    /// A request.
    Request(ClientRequest),
    /// The connection is closed. Its requests that have not started are dropped, and it gets no more replies [R24].
    Closed(ConnId),
}

/// Error of a client request; mapped to the protocol's error numbers by the front end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientError {
    /// The range lies outside the volume, or its length is not allowed.
    Invalid,
    /// No replica could read or write the range.
    Io,
    /// The disk of the only in-sync replica has no space left for the write.
    NoSpace,
    /// The volume is stopping.
    Shutdown,
    /// The request cannot be done in the way that the client demands. Only the front end returns this, never the core.
    Unsupported,
    /// The client has read-only access. Only the front end returns this, never the core.
    Denied,
}

/// What a successful reply carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyData {
    /// The reply has no data.
    None,
    /// The data of a read: `len` bytes, starting at offset `skip` of the buffer.
    Read {
        /// The buffer.
        buf: BufId,
        /// The offset of the first requested byte in the buffer.
        skip: u32,
        /// The number of requested bytes.
        len: u32,
        /// All requested bytes are known to be zero.
        zero: bool,
    },
    /// The block status: 1 to [`EXTENTS_MAX`] consecutive extents, starting at the request's first byte. They may cover
    /// only the beginning of the requested range.
    Extents(Vec<Extent>),
}

/// Names one disk operation; never reused within an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskOpId(pub u64);

rising!(DiskOpId);

/// What is computed from the content of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Digest {
    /// No digest, for data that goes to a client.
    None,
    /// No digest, for data that goes to a peer.
    ForPeer,
    /// A hash of each block.
    Hashes,
    /// No digest, but the core wants the result of each block's check.
    Sums,
}

/// A disk operation with its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskRequest {
    /// The id that the completion carries.
    pub id: DiskOpId,
    /// The operation to perform.
    pub op: DiskOp,
    /// The kinds of sums that the completion must carry in [`DiskDone::sums`].
    pub wants: &'static [SumKind],
}

/// A disk operation. Block ranges refer to the data object or, from [`STORE_START`](crate::types::STORE_START) on, to
/// the store. Only `MetaWrite` and `Sums` go to other files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// Read into a new buffer; completes with [`DiskResult::Read`].
    Read {
        /// The blocks to read.
        blocks: BlockRange,
        /// What to compute from the content.
        digest: Digest,
    },
    /// Complete a partial write: fill the first `head` and the last `tail` bytes of `buf` with what
    /// the disk holds there.
    FillEdges {
        /// The buffer; spans `blocks`.
        buf: BufId,
        /// The blocks that the partial write touches.
        blocks: BlockRange,
        /// Bytes at the start of `blocks` that the client's write does not cover; less than a block.
        head: u32,
        /// Bytes at the end of `blocks` that the client's write does not cover; less than a block.
        tail: u32,
    },
    /// Allocate a buffer of `len` zero bytes, for a partial block of a zero request. Completes with
    /// [`DiskResult::Read`], without accessing the disk.
    ZeroBuffer {
        /// The length in bytes, a multiple of the block size.
        len: u32,
    },
    /// Only compute the sums of the blocks in a buffer, without accessing the disk.
    SumsOf(Payload),
    /// Write `blocks` from the start of the buffer.
    Write {
        /// The blocks to write.
        blocks: BlockRange,
        /// The buffer that holds the data.
        buf: BufId,
        /// The data must be on stable storage before the operation completes.
        durable: bool,
    },
    /// Make the blocks read as zeroes, giving up their space where the file system can.
    Zero {
        /// The blocks to zero.
        blocks: BlockRange,
        /// The zeroes must be on stable storage before the operation completes.
        durable: bool,
    },
    /// Find the holes: parts that take no space and read as zeroes. Completes with [`DiskResult::Extents`].
    Extents {
        /// The blocks to search.
        blocks: BlockRange,
        /// The most stretches to return, at least 1. They may cover only the beginning of `blocks`.
        max: usize,
    },
    /// Extend the data object for a larger volume, durably. Completes with [`DiskResult::Extended`], after which the
    /// disk accepts blocks up to the new size.
    Extend {
        /// The current size in bytes. The volume has never written beyond it.
        from: u64,
        /// The new geometry of the volume.
        to: Geometry,
    },
    /// Make or extend the store and its metadata file, durably and with all space reserved. Completes with
    /// [`DiskResult::Extended`]. A new store waits until no operation on an earlier store is in flight.
    ProvideStore {
        /// The store that is extended. With `None`, any earlier store is discarded, with its metadata.
        from: Option<Store>,
        /// The store to provide.
        to: Store,
    },
    /// Remove the store and its metadata file, once no operation on them is in flight.
    RemoveStore,
    /// Flush the data object and the store.
    Flush,
    /// Write whole 4 KiB groups at a 4 KiB offset of the metadata file, to stable storage. The write may extend the
    /// file.
    MetaWrite {
        /// Byte offset in the metadata file; from [`STORE_META_START`](crate::meta::STORE_META_START) on, in the
        /// store's.
        offset: u64,
        /// The bytes to write.
        bytes: Vec<u8>,
    },
    /// An operation on a file of sums.
    Sums {
        /// Which of the two files.
        part: Part,
        /// The operation.
        op: SumsOp,
    },
}

/// An operation on a file of sums. Offsets and lengths are multiples of 4 KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SumsOp {
    /// Replace any earlier file, durably and with all space reserved. No other operation on the file is in flight.
    Create {
        /// The length of the file.
        len: u64,
        /// The first bytes of the file, to be written when the rest is stable.
        head: Vec<u8>,
        /// What the file holds from [`SUMS_START`](crate::meta::SUMS_START) on.
        fill: crate::meta::SumsFill,
    },
    /// Add groups, durably and with all space reserved.
    Extend {
        /// The offset of the first new group. The file may be longer already.
        from: u64,
        /// The least length of the file.
        len: u64,
        /// What the new groups hold.
        fill: crate::meta::SumsFill,
    },
    /// Remove the file. No other operation on the file is in flight.
    Remove,
    /// Read; completes with [`DiskResult::Bytes`].
    Read {
        /// The offset in the file.
        offset: u64,
        /// The number of bytes.
        len: usize,
    },
    /// Write.
    Write {
        /// The offset in the file.
        offset: u64,
        /// The bytes to write.
        bytes: Vec<u8>,
        /// The bytes must be on stable storage before the operation completes.
        durable: bool,
    },
    /// Make all completed writes to the file stable.
    Flush,
}

/// For each kind of sum that was wanted, in that order, the value of each of some blocks.
pub type SumValues = SmallVec<u32, 4>;

/// Why a disk operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// The device or file system reports an error.
    Io,
    /// No space left.
    NoSpace,
}

impl DiskErrorKind {
    /// The failure of a replica that could not write `what`, with what an operator has to do about it.
    pub(super) fn of_writing(self, what: &str) -> Failure {
        let remedy = match self {
            Self::Io => "mend the disk and restart the node, it will be resynced",
            Self::NoSpace => "free some space, and it will be resynced by itself",
        };
        self.failure(format!("writing {what} failed: {self}; {remedy}"))
    }

    /// A failure that this error has caused.
    pub(super) fn failure(self, text: String) -> Failure {
        let cause = match self {
            Self::Io => FailureCause::Disk,
            Self::NoSpace => FailureCause::NoSpace,
        };
        Failure { cause, text }
    }
}

/// Why a replica has failed, or ails.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) cause: FailureCause,
    /// For the operator, with the remedy.
    pub(crate) text: String,
}

impl Failure {
    pub(super) fn of_content(text: impl Into<String>) -> Self {
        Self { cause: FailureCause::Content, text: text.into() }
    }
}

impl fmt::Display for DiskErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Io => "I/O error",
            Self::NoSpace => "no space left",
        })
    }
}

/// A run of blocks that either are all holes, or are not known to be holes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// The number of blocks; never 0.
    pub count: u64,
    /// The blocks take no space and read as zeroes.
    pub hole: bool,
}

/// A finished disk operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskDone {
    /// The id of the operation.
    pub id: DiskOpId,
    /// The result of the operation.
    pub result: Result<DiskResult, DiskErrorKind>,
    /// If the request has succeeded: the sums of the blocks that were read or written. For `FillEdges`, those are the
    /// first block as the disk had it if `head` is not 0, and then the last block if `tail` is not 0.
    pub sums: SumValues,
}

impl DiskDone {
    /// A completion without sums.
    #[must_use]
    pub fn new(id: DiskOpId, result: Result<DiskResult, DiskErrorKind>) -> Self {
        Self { id, result, sums: SumValues::new() }
    }
}

/// Result of a disk operation that succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskResult {
    /// A write, zero, flush or metadata write has completed.
    Done,
    /// Content read into a new buffer that now belongs to the core.
    Read {
        /// The content.
        payload: Payload,
        /// Every byte of the content is zero.
        all_zero: bool,
        /// One hash per block for [`Digest::Hashes`], else empty.
        hashes: Vec<BlockHash>,
    },
    /// Where the holes are in the requested range: 1 to [`EXTENTS_MAX`] consecutive stretches, starting at its first
    /// block. They may cover only the beginning of the range.
    Extents(Vec<Stretch>),
    /// The data object was extended to the new size.
    Extended {
        /// The identity of the data object after the extension [R15].
        identity: DataIdentity,
        /// The new space reads as zeroes.
        zero: bool,
    },
    /// What was read from a file of sums.
    Bytes(Vec<u8>),
}

/// Input from peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerInput {
    /// A session to the replica on `node` is up. Any older session to that node has ended, and the driver delivers no
    /// further message from that session.
    Up {
        /// The new session.
        session: SessionId,
        /// The peer's node.
        node: NodeId,
        /// The peer's incarnation.
        incarnation: Incarnation,
        /// The protocol version of the session.
        version: u16,
    },
    /// The session is over.
    Down(SessionId),
    /// A complete message with valid checksums has arrived on the session.
    Msg(SessionId, PeerMsg),
}

/// The right to serve until a point in time, already confirmed by a quorum and applied here [R1].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Valid while `now` is before this.
    pub until: Nanos,
}

/// An action that the core asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Carry out a disk operation.
    Disk(DiskRequest),
    /// Send a message on a session. Messages of one session keep their order.
    Send(SessionId, PeerMsg),
    /// Answer a client. Dropped if the connection is gone.
    Reply {
        /// The connection.
        conn: ConnId,
        /// The request.
        cookie: Cookie,
        /// The answer.
        result: Result<ReplyData, ClientError>,
    },
    /// The core no longer needs the buffer.
    Release(BufId),
    /// Submit a proposal to the control plane. The driver returns the outcome through `handle_proposal`.
    Propose(Proposal),
    /// Close a session, for the given reason.
    CloseSession(SessionId, String),
    /// Close every client connection of the volume without answering, and drop the requests received on them [R23].
    CloseClients(String),
    /// Report an event to the log and to `blkrepl events`.
    Event(Event),
    /// The pass that `begin_verify` began has ended.
    Verified(Verified),
    /// The stop that `begin_stop` began has ended. The superblock is marked clean, unless the replica failed, writes
    /// were pending, or the superblock was doubtful.
    Stopped,
}

/// What happened, for logs, `blkrepl events` and the demo's timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// This replica has adopted a newer config.
    ConfigFollowed {
        /// The epoch of the new config.
        epoch: Epoch,
        /// The reign of the new config.
        reign: Reign,
    },
    /// This replica has become primary, and begins its takeover.
    TookOver {
        /// The reign.
        reign: Reign,
        /// The number of regions set in the new primary's intent map. They must be compared with the other members.
        regions: u64,
    },
    /// This replica serves clients.
    Serving {
        /// The reign.
        reign: Reign,
    },
    /// This replica no longer serves clients.
    StoppedServing(String),
    /// A peer's session came up or went down.
    Session {
        /// The peer.
        node: NodeId,
        /// True if the session came up, false if it went down.
        up: bool,
    },
    /// The primary has begun to remove a member from the in-sync set.
    Removing {
        /// The member's node.
        node: NodeId,
        /// Why the member is removed.
        reason: String,
    },
    /// A resync into a peer began.
    ResyncStarted {
        /// The target.
        node: NodeId,
        /// The bytes to compare or copy.
        bytes: u64,
        /// Why the resync covers these blocks, for example because the target's disk was replaced.
        reason: String,
    },
    /// A returning replica holds writes of another lineage. Its resync will discard these writes.
    Discarding {
        /// The replica.
        node: NodeId,
        /// An upper bound on the bytes that are discarded.
        bytes: u64,
    },
    /// A resync has ended, and the target has joined the in-sync set.
    ResyncFinished {
        /// The target.
        node: NodeId,
        /// The final byte counts of the resync.
        progress: ResyncProgress,
    },
    /// The resync of a peer is refused or delayed, or this replica has refused a config.
    Refused {
        /// The peer's node, or this node for a refused config.
        node: NodeId,
        /// The reason and the remedy, as text for operators.
        reason: String,
    },
    /// A block was read from a peer and rewritten here [R20].
    Repaired {
        /// The repaired blocks.
        blocks: BlockRange,
    },
    /// Blocks have failed their checksum on this replica.
    Mismatch {
        /// The blocks.
        blocks: BlockRange,
        /// What has become of them.
        outcome: Mismatch,
    },
    /// The volume has grown, and this replica with it.
    Grown {
        /// The new size of the volume in bytes.
        size: u64,
    },
    /// This replica failed.
    Failed(String),
    /// Damage was found in the metadata: a bad superblock copy, bitmap pages whose bits now count as set, or sums.
    MetadataDamaged(String),
    /// The replica repeats operations that have failed for this reason, because the volume needs it [R36].
    Ailing(String),
}

/// What has become of a block that failed its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The disk was at fault, and another replica has made the block or its sum right.
    Healed,
    /// The block was in doubt, and another replica has vouched for its content.
    Settled,
    /// The block was in doubt, and was kept although no replica could vouch for it [C3].
    Adopted,
    /// No replica could heal the block, so reading it is an error [C7].
    Bad,
    /// An operator has made the content of a bad block the volume's content.
    Accepted,
}

/// The interval at which the core needs `handle_tick`, unless it is [idle](super::Replica::is_idle).
pub const TICK: Duration = Duration::from_millis(50);

/// A primary abandons a handover if its requests do not drain and flush within this time.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The most extents in one block status reply.
pub const EXTENTS_MAX: usize = 256;

/// The input for starting a replica: its identity and the metadata read from disk.
#[derive(Debug)]
pub struct Boot {
    /// This node and its current incarnation.
    pub me: Member,
    /// Identifies the boot of the operating system (a hash of its boot id).
    pub os_boot: u128,
    /// The metadata as read from the disk.
    pub image: Image,
    /// The data object is not the one that the metadata belongs to: everything must be copied [R15].
    pub data_replaced: bool,
    /// Why this copy failed when the same incarnation had it open before. Unflushed data may be lost, but peers would
    /// see an unchanged incarnation and trust the copy. So the copy stays failed until the node restarts [R10].
    pub failed: Option<String>,
    /// The data object has no volatile cache, so a durable write costs no more than a plain write. The replica then
    /// makes every write durable. If this is wrong, writes are slower, but no promise is broken.
    pub writes_through: bool,
    /// For how long after the clients' last write the intent bits stay set, so that the next write need not wait.
    pub intent_keep: Duration,
    /// What checksums need from the node.
    pub sums: SumsContext,
    /// The present time.
    pub now: Nanos,
}

/// What a replica's checksums need from its node.
#[derive(Clone, Debug, Default)]
pub struct SumsContext {
    /// The node's limit on the sums in memory.
    pub cache: SumsCache,
    /// The memory for this replica's recent map. Without it, a crash of the process leaves as much in doubt as a
    /// power loss.
    pub recent: Option<RecentMemory>,
    /// The time at which the replica starts, in seconds since 1970.
    pub unix_time: u64,
}

/// What a verification pass does with blocks in which the replicas differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// The pass only reports the differing blocks. It writes nothing, except to heal what checksums show to be wrong.
    Look,
    /// The other members get the primary's content.
    Primary,
    /// Like `Primary`, except that a vote decides for blocks in which most replicas differ from the primary. With
    /// checksums, a tie changes nothing.
    Majority,
}

/// What is wrong with blocks of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// The blocks differ from the primary's. If the copy is the primary's, they differ from the majority's.
    Differs,
    /// The disk reports a read error for the blocks.
    Unreadable,
    /// The checksums show that this copy is the wrong one.
    Corrupt,
}

/// Adjacent blocks of one copy with the same flaw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlawedRange {
    /// The node that holds the copy.
    pub node: NodeId,
    /// The affected blocks.
    pub blocks: BlockRange,
    /// What was found.
    pub flaw: Flaw,
    /// The flaw was repaired, and the repair is on stable storage.
    pub repaired: bool,
}

/// The result of a verification pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// All requested blocks below this block number have been verified.
    pub until: u64,
    /// The findings, in no order. From `until` on, only repaired blocks are listed, since no later pass finds them
    /// again.
    pub findings: Vec<FlawedRange>,
    /// Why the pass was interrupted, if it was.
    pub interrupted: Option<String>,
}
