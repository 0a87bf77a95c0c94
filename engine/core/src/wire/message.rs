//! Messages between the replicas of one volume, as plain data.
//!
//! Bulk payload (block content) is not in here: a [`Payload`] names a buffer of the driver, its length
//! and its checksum. Every message that acts on content carries the reign that fences it.

use crate::rising_map::rising;
use crate::types::{
    BlockRange, BlockSums, ConfigView, Epoch, Incarnation, LineageId, LogIndex, Member, Reign, ReplicaSlot,
    SlotSet, Sum, SuperblockTrust,
};

/// Largest bulk payload of one frame in bytes: the largest client request (32 MiB) widened to whole blocks.
pub const PAYLOAD_BYTES_MAX: u32 = (32 << 20) + 8192;
/// Length of a block hash in bytes.
pub const BLOCK_HASH_LEN: usize = 16;

/// The reason in a [`PeerMsg::Failed`] that announces a clean stop instead of a failure. The replica keeps answering
/// until it is removed from the in-sync set. A version that does not know this text treats it as an ordinary failure.
pub const STOPPING: &str = "its node stops";

/// Set in the request number of a [`PeerMsg::Copy`] or [`PeerMsg::CopyZero`] that repairs a member. A version that does
/// not know this flag treats the message as an ordinary copy.
pub const REPAIR: u64 = 1 << 63;

/// Set in the request number of a [`PeerMsg::ReadRequest`] whose sender checks the content itself. The receiver then
/// also sends content that fails its own checksum [C5].
pub const UNCHECKED: u64 = 1 << 62;

/// Set in the request number of a [`PeerMsg::Compare`] that verifies. A receiver that cannot read the blocks answers
/// with a [`PeerMsg::ReadReply`] without content. A version that does not know this flag says that all blocks differ.
pub const VERIFYING: u64 = 1 << 61;

/// 128-bit hash of one block's content (BLAKE3 cut to 16 bytes).
pub type BlockHash = [u8; BLOCK_HASH_LEN];

/// The id of an I/O buffer that the driver owns. The core never sees the content: it only passes the id on, and
/// releases the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BufId(pub u32);

/// Block content held in a buffer of the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Payload {
    /// The buffer; content starts at its first byte.
    pub buf: BufId,
    /// Bytes of content: whole blocks.
    pub len: u32,
    /// The check value of the frame that carries the content. The driver computes it when it sends or receives the
    /// frame, and the replica ignores it.
    pub check: u32,
}

impl Payload {
    /// Content that is in no frame yet.
    #[must_use]
    pub const fn new(buf: BufId, len: u32) -> Self {
        Self { buf, len, check: 0 }
    }
}

/// The id that the driver gives one connection to a peer; never reused within an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Number of a write within a reign, from 1, in the order in which the primary started them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WriteSeq(pub u64);

rising!(WriteSeq);

/// The range `start .. start + count` of blocks or of regions, depending on the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// The first block or region.
    pub start: u64,
    /// The number of blocks or regions, at least 1.
    pub count: u64,
}

/// What a list of runs means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RunsKind {
    /// Regions set in the sender's intent map.
    Intent,
    /// Blocks set in any of the sender's dirty bitmaps. A replica with writes of an abandoned lineage sends these,
    /// because they cover the writes that the forcibly promoted replica lacked [R17].
    Foreign,
    /// Blocks set in the primary's dirty bitmap for the replica in this slot. The primary sends them to a joiner [R12].
    Dirty(ReplicaSlot),
    /// The blocks that replace the receiver's change map [P11]. The list is always one message.
    Changes,
}

/// What is known about the origin of a replica's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BaseContent {
    /// blkrepl created the replica with all zeroes, and the replica has not been a member yet.
    Zero,
    /// The content is unknown, so a resync must compare the whole volume before the replica can join.
    Unknown,
    /// The replica has been a member of the in-sync set.
    Member,
}

/// A mark in the superblock: a resync into this replica has begun, and the replica has not joined since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InconsistentMark {
    /// Epoch under which the set of blocks to copy was determined.
    pub epoch: Epoch,
    /// The reign of the resync's source.
    pub reign: Reign,
    /// The primary that began the resync.
    pub source: Member,
}

/// What a replica tells the primary about itself when a session or a reign begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerReport {
    /// How far the sender's superblock can be trusted.
    pub trust: SuperblockTrust,
    /// The epoch in the sender's superblock.
    pub epoch: Epoch,
    /// The lineage of the sender's content.
    pub lineage: LineageId,
    /// The incarnation under which the sender was last a member, unless its content has been replaced since.
    pub member: Option<Incarnation>,
    /// What is known about the origin of the sender's content.
    pub base: BaseContent,
    /// Present if a resync into the sender has begun, and the sender has not joined since.
    pub inconsistent: Option<InconsistentMark>,
    /// The number of damaged pages in the sender's intent map and dirty bitmaps. Their bits count as set.
    pub damaged_pages: u32,
}

/// One message between two replicas of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMsg {
    /// The sender's committed config. It is sent when a session begins, and before the first message under a newer
    /// config. A receiver with an older config adopts this config [R12].
    Config(Box<ConfigView>),
    /// The primary of `reign` asks the receiver to follow it. The receiver then refuses older reigns, finishes its disk
    /// writes in flight, and answers with [`PeerMsg::Report`] and its intent regions [R11].
    Takeover {
        /// The new reign.
        reign: Reign,
    },
    /// The answer to `Takeover`. The sender's intent map follows, in `Runs` messages of kind `Intent`.
    Report {
        /// The reign that the sender now follows.
        reign: Reign,
        /// What the sender's superblock records.
        report: PeerReport,
    },
    /// A list of runs of blocks or regions. A long list is split over several messages.
    Runs {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// What the runs describe.
        kind: RunsKind,
        /// The runs, ascending.
        runs: Vec<Run>,
        /// True in the last message of the list.
        last: bool,
    },
    /// A client write, which the receiver writes to its disk and answers with `WriteAck`.
    Write {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The sequence number of the write in this reign.
        seq: WriteSeq,
        /// The range of blocks.
        blocks: BlockRange,
        /// The data must be on stable storage before the receiver acknowledges it.
        durable: bool,
        /// The replicas outside the in-sync set. The receiver marks the blocks as dirty for them [R12].
        missing: SlotSet,
        /// The Raft log index of the sender's config.
        config: LogIndex,
        /// The content of the blocks.
        payload: Payload,
    },
    /// Like `Write`, but the receiver zeroes the blocks, so no content is sent.
    Zero {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The sequence number of the write in this reign.
        seq: WriteSeq,
        /// The range of blocks.
        blocks: BlockRange,
        /// The zeroes must be on stable storage before the receiver acknowledges them.
        durable: bool,
        /// The replicas outside the in-sync set. The receiver marks the blocks as dirty for them [R12].
        missing: SlotSet,
        /// The Raft log index of the sender's config.
        config: LogIndex,
    },
    /// A write to these blocks will follow, so the receiver may as well set their intent bits now. It has no answer.
    Intend {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The blocks of the write.
        blocks: BlockRange,
    },
    /// The answer to `Write` or `Zero`: the sender has completed the write on its disk.
    WriteAck {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The sequence number of the acknowledged write.
        seq: WriteSeq,
        /// The same holds for so many writes after that one. Always 0 before protocol version 6.
        more: u8,
        /// The write is on the sender's stable storage. Never set on a session of protocol version 1 or 2.
        stable: bool,
    },
    /// Asks the receiver to flush all its completed writes to stable storage, and to answer with `FlushAck`.
    Flush {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
    },
    /// The answer to `Flush`: every write that the sender had completed when the `Flush` arrived is on stable storage.
    FlushAck {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
    },
    /// Every write up to `through` is stable on the whole ack set, so the receiver may clear their intent bits [R5].
    Stable {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The sequence number up to which all writes are stable.
        through: WriteSeq,
        /// A handover is about to be proposed, so the receiver clears its intent bits at once, even of recently written
        /// regions.
        drain: bool,
    },
    /// Begins a resync: the receiver makes its inconsistent mark durable, and answers with `ResyncReady`.
    ResyncStart {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// The epoch under which the primary determined the blocks to resync.
        epoch: Epoch,
        /// The receiver has writes of an abandoned lineage, and must send the union of its dirty bitmaps.
        send_foreign: bool,
        /// The whole volume will be compared or copied, so the receiver must erase its former membership from its
        /// superblock.
        everything: bool,
    },
    /// The answer to `ResyncStart`: the sender's inconsistent mark is durable. If `send_foreign` was set, the `Runs` of
    /// kind `Foreign` precede this message.
    ResyncReady {
        /// The sender's reign, as the fencing token.
        reign: Reign,
    },
    /// Asks the receiver to compare its blocks with these hashes of the primary's blocks.
    Compare {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
        /// One hash per block.
        hashes: Vec<BlockHash>,
    },
    /// The answer to `Compare`: which blocks differ.
    CompareResult {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// One flag per block of the request, in order; true if the block differs.
        differ: Vec<bool>,
    },
    /// Blocks of a resync or repair, which the receiver writes to its disk and answers with `CopyAck`.
    Copy {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
        /// The content of the blocks.
        payload: Payload,
    },
    /// Like `Copy`, but the blocks are all zeroes, so no content is sent.
    CopyZero {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
    },
    /// The answer to `Copy` or `CopyZero`: the sender has written the blocks.
    CopyAck {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
    },
    /// Asks a joiner to flush its data, to save the dirty bitmaps that it was sent, and to answer with `JoinFlushAck`.
    JoinFlush {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The last write that the primary had started. What the joiner received during the resync is no newer, so its
        /// intent bits may be cleared once the writes up to this number are stable [R5].
        through: WriteSeq,
    },
    /// The answer to `JoinFlush`: data and bitmaps are durable, so the primary may propose the join.
    JoinFlushAck {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
    },
    /// Asks the receiver for the content of blocks, for a read repair [R20] or a verification.
    ReadRequest {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
    },
    /// The answer to `ReadRequest`.
    ReadReply {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The content of the blocks; `None` if the sender cannot supply them.
        payload: Option<Payload>,
    },
    /// Asks the receiver to read blocks and check them, and to answer with `SumsReply`.
    SumsRequest {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
    },
    /// The answer to `SumsRequest`.
    SumsReply {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The sender's machine has not rebooted between the sender's last membership and its start.
        same_boot: bool,
        /// The result for each block; empty if the sender cannot read them all.
        sums: Vec<BlockSums>,
    },
    /// Like `Copy`, for blocks that the primary cannot supply. The receiver takes these sums for its own, so that any
    /// other content fails there too [C9].
    CopyBad {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// Request number.
        id: u64,
        /// The range of blocks.
        blocks: BlockRange,
        /// The sum that each block should have.
        sums: Vec<Sum>,
    },
    /// The sender's replica failed, or is about to stop ([`STOPPING`]). The primary should propose to remove that
    /// replica from the in-sync set.
    Failed {
        /// The sender's reign, as the fencing token.
        reign: Reign,
        /// What happened, as text for operators (at most 1024 bytes).
        reason: String,
    },
    /// A keepalive, which the receiver answers with [`PeerMsg::Pong`].
    Ping,
    /// Answer to a ping.
    Pong,
}

impl WriteSeq {
    /// This number, and so many `more` after it.
    pub fn and(self, more: u8) -> impl Iterator<Item = Self> {
        (0..u64::from(more) + 1).map(move |n| Self(self.0.saturating_add(n)))
    }
}

impl PeerMsg {
    /// The block content of the message, if it has any.
    pub fn content_mut(&mut self) -> Option<&mut Payload> {
        match self {
            Self::Write { payload, .. } | Self::Copy { payload, .. } => Some(payload),
            Self::ReadReply { payload, .. } => payload.as_mut(),
            _ => None,
        }
    }
}
