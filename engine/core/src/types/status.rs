//! What a replica publishes about itself: its status for operators, and its health and superblock report for the
//! failover controller.

use serde::{Deserialize, Serialize};

use super::{ChecksumStatus, Epoch, Incarnation, LineageId, NodeId, Reign, StoreGrowth};

/// What has made a replica fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// Its disk is full, which may pass.
    NoSpace,
    /// Its disk has reported another error.
    Disk,
    /// Its content cannot be trusted.
    Content,
}

/// A replica's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum Role {
    /// Serves clients (or is about to).
    Primary,
    /// Follows a primary.
    Secondary,
}

/// State of a replica as `blkrepl status` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// A committed member of the in-sync set, connected.
    InSync,
    /// Connected but not in sync: it is being resynced, or waits for its resync.
    Resyncing,
    /// There is no session to the replica.
    Disconnected,
    /// The replica has failed, for example by a disk error, or the primary refuses it because of an unknown lineage.
    Failed,
}

/// Whether a replica is fit to be primary. An unhealthy replica gets no lease for the volume and is never promoted by
/// the failover controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// The replica works.
    Healthy,
    /// The replica does not work; the text says why.
    Unhealthy(String),
}

/// How far the content of a superblock can be trusted [R16].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SuperblockTrust {
    /// Both copies are valid, and are either equal or one version apart, as after a crash between their two writes.
    Sound,
    /// One of the two superblock copies is invalid, or they disagree. The superblock is trusted only if it matches the
    /// committed config.
    Doubtful,
    /// There is no valid copy of this replica's superblock.
    None,
}

/// What one replica's superblock records. Lease renewals carry this report, so that the failover controller can choose
/// a primary after every member has restarted [R6].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// How far the other fields can be trusted.
    pub trust: SuperblockTrust,
    /// Epoch that the superblock last recorded.
    pub epoch: Epoch,
    /// Reign that the superblock last recorded.
    pub reign: Reign,
    /// Lineage of the content.
    pub lineage: LineageId,
    /// The incarnation under which this replica was last a member of the in-sync set; `None` if it never was a member,
    /// or if its content has been replaced since.
    pub member: Option<Incarnation>,
    /// A resync into this replica has begun, and the replica has not joined the in-sync set since.
    pub inconsistent: bool,
    /// The last stop was clean under the recorded epoch.
    pub clean: bool,
    /// The operating system has not rebooted since `member` was recorded (the hash of its boot id is unchanged). Later
    /// writes may still be in caches, but none was lost to a power failure.
    pub same_os_boot: bool,
}

impl ReplicaReport {
    /// The report for a replica without a usable superblock.
    #[must_use]
    pub fn of_nothing() -> Self {
        Self {
            trust: SuperblockTrust::None,
            epoch: Epoch(0),
            reign: Reign(0),
            lineage: LineageId(0),
            member: None,
            inconsistent: false,
            clean: false,
            same_os_boot: false,
        }
    }
}

/// A lower bound on how often a replica's metadata was written, kept outside the replica's disk to detect a rollback
/// [R15, R29]. The greater of two values is the newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Written {
    /// Boot counter of the node process that wrote the metadata.
    pub boot: u64,
    /// An upper bound on the epoch in every superblock that `writes` counts.
    pub epoch: Epoch,
    /// The number of durable writes of the superblock and the intent map.
    pub writes: u64,
}

/// Progress of one resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResyncProgress {
    /// Bytes compared or copied so far.
    pub done_bytes: u64,
    /// Total bytes to compare or copy.
    pub total_bytes: u64,
    /// Bytes of block content sent to the target. Blocks that were equal or all zeroes do not count.
    pub moved_bytes: u64,
    /// Recent speed in bytes per second (of `done_bytes`).
    pub bytes_per_s: u64,
}

/// Why the resync of a connected replica has not begun, or cannot finish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncWait {
    /// The reason, as text for operators.
    pub reason: String,
    /// Seconds until the resync begins, if it waits for a backoff.
    pub seconds_left: Option<u64>,
    /// If the resync waits for its turn: how many resyncs of the primary's node go first. The core says 0, and the node
    /// fills the number in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead: Option<u64>,
}

/// A turn grants a resync some shares of its volume's resync window. A whole window has this many.
pub const WINDOW_SHARES: u8 = 16;

/// What the queue of a node needs to know of a resync that has blocks left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncClaim {
    /// The number of the volume's replicas that are in sync.
    pub copies: usize,
    /// Bytes left to compare or copy; an estimate until the resync has begun.
    pub bytes_left: u64,
    /// The shares that the volume's own latency budget lets the resync use, from 1 to [`WINDOW_SHARES`].
    pub usable_shares: u8,
    /// Rises whenever the resync has copied or compared blocks.
    pub steps: u64,
}

/// What a replica knows of one other replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The node of the other replica.
    pub node: NodeId,
    /// A session to the other replica is up.
    pub connected: bool,
    /// The state of the other replica, as the reporting replica sees it.
    pub state: ReplicaState,
    /// Bytes that the other replica lacks, according to the local dirty bitmap.
    pub dirty_bytes: u64,
    /// The progress, while the reporting replica resyncs the other replica.
    pub resync: Option<ResyncProgress>,
    /// Why the resync of the other replica has to wait, if it does. The first release does not report this.
    #[serde(default)]
    pub resync_waits: Option<ResyncWait>,
    /// The resync of the other replica needs a turn, or uses one. Only for the node of the reporting replica.
    #[serde(skip)]
    pub resync_claim: Option<ResyncClaim>,
}

/// A replica's current volume size, and the size that it is ready to grow to [R25]. The first release does not report
/// this.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Growth {
    /// The volume's size in bytes as the replica knows it; 0 if not reported.
    pub size: u64,
    /// The volume size in bytes that the replica's data object and metadata are prepared for.
    pub ready: u64,
    /// While the replica prepares for a larger size: the bytes written so far.
    pub done: u64,
    /// The total bytes to write for that preparation, as far as known.
    pub total: u64,
    /// Why the preparation for a larger size failed.
    pub failure: Option<String>,
}

/// A snapshot of the state of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The node of the replica.
    pub node: NodeId,
    /// The epoch of the config that the replica follows.
    pub epoch: Epoch,
    /// The reign of the config that the replica follows.
    pub reign: Reign,
    /// Whether the replica is primary or secondary.
    pub role: Role,
    /// The state of this replica.
    pub state: ReplicaState,
    /// Whether the replica is fit to be primary.
    pub health: Health,
    /// The replica is a primary that has finished its takeover [R11], is not handing over, and holds a valid lease.
    /// This stays true while requests wait for the superblock of a newer config [R16], so that clients do not look for
    /// another primary.
    pub serving: bool,
    /// Client writes acknowledged since start.
    pub writes_acked: u64,
    /// The number of regions that are set in the intent map.
    pub intent_regions: u64,
    /// How often a write found its region's intent bit already set. The first release does not report this.
    #[serde(default)]
    pub intent_hits: u64,
    /// How often a write found its region's intent bit clear, and had to wait until the bit was set durably.
    #[serde(default)]
    pub intent_misses: u64,
    /// The other replicas.
    pub peers: Vec<PeerStatus>,
    /// What the superblock records.
    pub report: ReplicaReport,
    /// The replica's volume size, and its progress towards a larger size.
    #[serde(default)]
    pub growth: Growth,
    /// The replica's progress towards a new or larger store.
    #[serde(default, skip_serializing_if = "StoreGrowth::is_unused")]
    pub store_growth: StoreGrowth,
    /// What `failure` comes from. Only the replica's own node knows it.
    #[serde(skip)]
    pub failure_cause: Option<FailureCause>,
    /// The replica is primary and is still comparing other members with itself, so their content may differ [R11].
    #[serde(default)]
    pub comparing: bool,
    /// The replica's files are new, and have got no data yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blank: bool,
    /// Why this primary has lately refused a write, or makes writes wait, as the only member [R36].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_trouble: Option<String>,
    /// What the replica's checksums cover and have found; `None` for a volume without checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<ChecksumStatus>,
    /// Why the replica failed, if it did.
    pub failure: Option<String>,
}
