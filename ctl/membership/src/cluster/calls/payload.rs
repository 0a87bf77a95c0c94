//! The values that calls and answers carry. Nodes of earlier releases read them, so their JSON must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use blkrepl_api::verify::{LastResult, Summary, VerifyRun, Version};
use blkrepl_core::types::{Fingerprint, Growth, Incarnation, Member, Reign, Store, StoreGrowth, VolumeId};
use blkrepl_disks::drbd::DiskOwner;
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::store::StoreRoom;
use blkrepl_snapshots::{NewPoint, Origin, PointId};
use serde::{Deserialize, Serialize};

use crate::cluster::reports::OwnReplicas;

/// A connection that carries heartbeats: the host's end of it, and the machine that the heartbeats name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BeatSender(pub SocketAddr, pub Option<u32>);

/// The senders that were heard, by the name of their host.
pub type SendersByHost = BTreeMap<String, BTreeSet<BeatSender>>;

/// The hosts whose heartbeats come from several machines, with the addresses of these.
pub type SharedHosts = BTreeMap<String, BTreeSet<IpAddr>>;

/// A node's report of its own incarnation, lease and replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStanding {
    /// The node's incarnation, which may not be registered yet; `None` if the node did not report it.
    pub run: Option<Incarnation>,
    /// Whether the node has a lease; `None` if the node did not report that.
    pub has_lease: Option<bool>,
    /// The node's replicas.
    pub own: OwnReplicas,
}

/// What a primary is to do with the points of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the comment of a step explains its fields")]
pub enum SnapshotStep {
    /// Empty the caches of the disks, before a point is made.
    Settle,
    /// Make a point in this volume alone.
    Create(NewPoint),
    /// Hold the writes for a point of a group. `attempt` is random, and the same for all volumes.
    Hold { point: NewPoint, attempt: u128 },
    /// Make the point for which this attempt holds the writes.
    Cut { id: PointId, attempt: u128 },
    /// End the hold of this attempt without a point.
    Release { id: PointId, attempt: u128 },
    /// Delete a point, or only its content.
    Delete { id: PointId, keep_bookmark: bool },
    /// The same, unless the point is no longer a mirror's.
    Discard { id: PointId, keep_bookmark: bool },
    /// Give a point another name and origin.
    Rename { id: PointId, name: String, origin: Origin },
    /// Pin a snapshot, or take its pin away.
    Pin { id: PointId, is_pinned: bool },
    /// Count these blocks as changed in the next point.
    Mark(Vec<std::ops::Range<u64>>),
    /// Heal bad blocks from this block on with this content, in base64, as far as it has their checksums.
    Offer { start: u64, content: String },
    /// Record a rollback to a mirror's recovery point, for the promotion or deletion in this era.
    Recover { id: PointId, era: u64 },
    /// Fail if a client stands in the way of a rollback.
    CheckUnused,
    /// Record a rollback to this snapshot.
    Rollback(PointId),
}

/// One reading of a node's wall clock and boot-time clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClockReading {
    /// Wall-clock time in microseconds since 1970.
    pub date_us: u64,
    /// The boot-time clock that leases use, in microseconds.
    pub boot_us: u64,
}

/// Where a replica of a new volume is to be on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    /// The volume.
    pub new: NewVolume,
    /// The file or disk that the operator named.
    pub data: Option<PathBuf>,
}

/// The state of a deleted volume's disk on one node, for its release to DRBD.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// The deleted volume.
    pub volume: VolumeId,
    /// Who owns the disk now.
    pub stage: DiskOwner,
    /// The reign in the superblock of the node's replica; `None` if that replica's metadata is gone or unreadable.
    pub reign: Option<Reign>,
}

/// The step of a resize that a node is asked to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResizeStep {
    /// Only check; change nothing.
    Look,
    /// Start preparing the new space, whatever became of an earlier try.
    Begin,
    /// Continue preparing, unless that has failed.
    GoOn,
    /// Abandon the last try. The size in the call is then the volume's current size.
    GiveUp,
}

/// Why a replica cannot grow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The disk is too small or too full to hold the larger volume. The text says what to do.
    Room(String),
    /// The replica cannot grow now for a reason other than space, such as unreadable metadata. It grows once it is
    /// repaired.
    State(String),
}

/// A node's report on its replica during a resize.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Growing {
    /// The node and its incarnation.
    pub member: Member,
    /// Why the replica cannot grow.
    pub obstacle: Option<Obstacle>,
    /// A warning for the operator.
    pub warning: Option<String>,
    /// The replica's progress; `None` if the replica does not run.
    pub growth: Option<Growth>,
}

/// The step of a reservation of snapshot space that a node is asked to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceStep {
    /// Check the place of the store, and measure its room; change nothing.
    Look,
    /// Start preparing this store, whatever became of an earlier try.
    Begin(Store),
    /// Continue preparing this store, unless that has failed, or another size is being prepared.
    GoOn(Store),
    /// Abandon the preparation of a store of this size.
    Cancel(u64),
}

/// A node's report on its replica during a reservation of snapshot space.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The node and its incarnation.
    pub member: Member,
    /// Why the replica cannot have a store.
    pub obstacle: Option<Obstacle>,
    /// The place and the room of the store, after the step `Look`.
    pub room: Option<StoreRoom>,
    /// The size of the store that a command is having prepared here.
    pub pending: Option<u64>,
    /// The replica's progress; `None` if the replica does not run.
    pub growth: Option<StoreGrowth>,
}

/// The state of a volume's verifications, which nodes keep and exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyRecord {
    /// The verified volume.
    pub volume: VolumeId,
    /// Orders the records of a volume: a record with a higher version replaces a record with a lower version.
    pub version: Version,
    /// The newest run.
    pub run: VerifyRun,
    /// The result of the last run that finished.
    pub last: Option<LastResult>,
}

impl VerifyRecord {
    /// The summary of this record that `status` shows.
    pub fn summary(&self) -> Summary {
        let VerifyRun { state, done_bytes, found, .. } = self.run;
        Summary { state, done_bytes, found, last: self.last }
    }
}

/// The allocated block ranges of one replica, as far as one scan reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The data ranges: first block, and the block after the last.
    pub data: Vec<(u64, u64)>,
    /// The scan ended at this block; nothing is known from here on.
    pub until: u64,
}

/// The kind of a replica's backing storage, and the time of its last write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The replica is on a block device.
    pub on_device: bool,
    /// Time of the last write, in seconds since 1970; `None` if the replica is empty.
    pub written: Option<u64>,
}

/// The fingerprints of a node's own key and of the authorities that it holds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Keys {
    /// The node's key.
    pub own: Fingerprint,
    /// The present authority.
    pub authority: Option<Fingerprint>,
    /// The authority that a rotation brings.
    #[serde(default)]
    pub next: Option<Fingerprint>,
}

/// A creation that asks for its turn.
#[derive(Clone, Serialize, Deserialize)]
pub struct TurnWish {
    /// The operator's request.
    pub wanted: blkrepl_api::request::VolumeCreate,
    /// The node that leads the creation.
    pub by: Member,
    /// Stands for the turn when it ends.
    pub ticket: u128,
    /// The creation has had a turn, and has paused.
    pub resumes: bool,
}

/// The turn of a creation.
#[derive(Serialize, Deserialize)]
pub struct Granted {
    /// The names of the volume's nodes; empty: all data nodes.
    pub replicas: Vec<String>,
    /// Up to this index, the log has what earlier turns have done.
    pub known: blkrepl_core::types::LogIndex,
}

/// How far a node's newest job for a backup plan is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// The node has had none since it started.
    Unknown,
    /// The job has begun, and has not ended.
    Running,
    /// How the job has ended.
    Ended(blkrepl_api::request::JobEnd),
}

/// What a node does for a volume that has lost all its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Renewal {
    /// It says whether its replica may be made blank.
    Check,
    /// It makes its replica blank, and becomes the primary by force.
    Lead,
    /// It makes its replica blank, for a resync from that primary.
    Follow,
}

/// The client hosts that are connected to a volume's primary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadingHosts {
    /// The names of all connected hosts.
    pub all: BTreeSet<String>,
    /// Those that read the snapshots in question.
    pub of_snapshots: BTreeSet<String>,
    /// Those that are connected to the volume itself. An older release does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_volume: Option<BTreeSet<String>>,
    /// Every device has had the time to reconnect.
    pub is_complete: bool,
}
