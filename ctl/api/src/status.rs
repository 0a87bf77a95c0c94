//! The reply to `status`: the cluster, its nodes, its volumes and their replicas.

use std::collections::BTreeMap;

use blkrepl_cluster::{Duty, NodeKind};
use blkrepl_core::types::{Durability, ReplicaState, Role};
use serde::{Deserialize, Serialize};

use crate::backups::BackupStatus;
use crate::checksums::ChecksumView;
use crate::findings::HealthView;
use crate::jobs::{JobView, WishView};
use crate::labels::Labels;
use crate::mirrors::MirrorView;
use crate::protection::{ScheduleStatus, SnapshotStatus};
use crate::settings::{OptionsView, SettingsView};
use crate::storage::{PlaceView, StorageView};
use crate::{security, services, verify};

/// A flush of a node's control store counts as slow from this duration on, because a failover needs several flushes.
pub const SLOW_FLUSH_MS: u64 = 100;

/// The status of the cluster, as `status --json` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StatusView {
    /// Id of the cluster; `null` while it is not formed.
    pub cluster: Option<String>,
    /// Name of the node that answered.
    pub asked: String,
    /// Name of the Raft leader, as the asked node sees it.
    pub leader: Option<String>,
    /// The cluster's feature level. It rises once every node runs a release that supports a higher level.
    #[serde(default)]
    pub feature_level: u32,
    /// The cluster's lease length; `null` while the cluster is not formed, and from a node of an earlier release.
    #[serde(default)]
    pub lease_ms: Option<u64>,
    /// Whether the nodes use TLS.
    #[serde(default)]
    pub tls: security::TlsView,
    /// Nodes by id.
    pub nodes: Vec<NodeView>,
    /// The clients with the role `host`, by name; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<crate::hosts::HostView>,
    /// Volumes by name.
    pub volumes: Vec<VolumeView>,
    /// Services, by name.
    #[serde(default)]
    pub services: Vec<services::ServiceView>,
    /// Mirrors, by name; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<MirrorView>,
    /// The jobs that run, oldest first; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobView>,
    /// A volume without regular backups is a finding; absent if not.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub requires_backups: bool,
    /// The backup plans whose labels no volume has, each with those labels; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub empty_plans: BTreeMap<String, Labels>,
    /// When maintenance mode was turned on, in seconds since 1970; `null` while it is off.
    #[serde(default)]
    pub maintenance: Option<u64>,
    /// While the cluster is not formed: founders that the asked node cannot find. If the asked node has joined a
    /// cluster that has not reached it yet: that node itself.
    #[serde(default)]
    pub missing: Vec<MissingView>,
    /// The cluster's health; `null` from a node of an earlier release. Read it through [`Self::judged`].
    #[serde(default)]
    pub health: Option<HealthView>,
}

impl StatusView {
    /// The volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeView> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// The asked node, if it has joined a cluster that has not reached it yet.
    pub fn unreached(&self) -> Option<&MissingView> {
        self.missing.iter().find(|missing| missing.node == self.asked)
    }
}

/// A node that has not been reached: a founder, or a node that has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MissingView {
    /// Its name.
    pub node: String,
    /// The control address at which it is expected.
    pub control: String,
    /// The result of the attempt to reach that address.
    pub why: String,
}

impl MissingView {
    /// What to do about a node that has joined, and that its cluster does not reach.
    pub const UNREACHED_FIX: &str = "open its ports in the firewall (docs/how-to/firewall.md), and check that the \
                                     other nodes run and can use that address";

    /// What is wrong, if this is the node of [`StatusView::unreached`].
    pub fn unreached(&self) -> String {
        format!("{} has joined, but the cluster has not reached it at {} yet", self.node, self.control)
    }
}

/// The status of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeView {
    /// Id.
    pub id: u64,
    /// Name.
    pub name: String,
    /// `data` or `witness`.
    pub kind: NodeKind,
    /// It answered the asked node just now.
    pub reachable: bool,
    /// The asked node sees it as Raft leader.
    pub leader: bool,
    /// The boot counter of the node's newest registered incarnation; 0 if the node has never registered.
    pub boot: u64,
    /// Its pools, and its other file systems that hold replicas.
    #[serde(default)]
    pub storage: Vec<StorageView>,
    /// Control address.
    pub control: String,
    /// Peer address.
    pub peer: String,
    /// NBD address.
    pub nbd: String,
    /// The host of its second address; absent if it has one address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<String>,
    /// Its paths to the nodes that have a second address; absent if there are none, or it did not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<crate::paths::RouteView>,
    /// Counters of its clients' activity since its process started, by counter name; `null` on a witness, and if the
    /// node did not answer.
    #[serde(default)]
    pub clients: Option<BTreeMap<String, u64>>,
    /// Milliseconds that the disk of its control store takes for a flush; `null`: not known.
    #[serde(default)]
    pub control_flush_ms: Option<u64>,
    /// Why it cannot write to its directory, and so cannot vote; absent if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir_fault: Option<String>,
    /// Why the node is refused: its release is too old or too new for the cluster.
    #[serde(default)]
    pub refused: Option<String>,
    /// `drained` or `leaving`; `null`: it is in normal operation.
    #[serde(default)]
    pub duty: Option<Duty>,
    /// It was emptied, or a job takes its replicas away, so it gets no new one; absent if not.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub closed: bool,
    /// It votes, as far as the asked node knows.
    #[serde(default)]
    pub votes: bool,
    /// The node is a vote-only witness.
    #[serde(default)]
    pub vote_only: bool,
    /// Its certificate, and what it serves without TLS; `null` if it did not say.
    #[serde(default)]
    pub tls: Option<security::NodeTlsView>,
    /// Its sentry ends again and again, or cannot be started; absent if not.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub lacks_sentry: bool,
    /// The devices of its machine that need an operator; absent if none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub troubled_devices: Vec<crate::devices::DeviceTrouble>,
    /// Its zone; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Refusals since its process started, counted by reason.
    #[serde(default)]
    pub refusals: BTreeMap<String, u64>,
}

/// The status of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeView {
    /// Name.
    pub name: String,
    /// Id.
    pub id: String,
    /// Bytes.
    pub size: u64,
    /// Bytes.
    pub block_size: u32,
    /// `flush` or `always`.
    pub durability: Durability,
    /// Its replicas keep checksums at rest.
    #[serde(default)]
    pub checksums: bool,
    /// Its settings; `null` from a node of an earlier release.
    #[serde(default)]
    pub settings: Option<SettingsView>,
    /// Its options, which stand beside the other fields in JSON.
    #[serde(flatten)]
    pub options: OptionsView,
    /// With grants: the host that was attached last, and numbers that rise with each other writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenure: Option<blkrepl_cluster::Tenure>,
    /// What an operator wants of its replicas; absent below feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wish: Option<WishView>,
    /// What the cluster waits for, to bring the volume to its wish; absent if nothing, or if the leader did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// While a replica moves: the node that it leaves, and the node that gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relocation: Option<[String; 2]>,
    /// The client host that it is attached to; `null`: none, or the volume is shared.
    #[serde(default)]
    pub attached: Option<String>,
    /// The hosts that it is granted to; absent if any host may attach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<blkrepl_cluster::grants::Grants>,
    /// The clients with a certificate that may use it.
    #[serde(default)]
    pub allow: BTreeMap<String, security::Access>,
    /// The version of its config: each committed change adds one.
    pub epoch: u64,
    /// Epoch at which the primary took over.
    pub reign: u64,
    /// Lineage of the content.
    pub lineage: String,
    /// Name of the primary's node; `null` after a demote.
    pub primary: Option<String>,
    /// An operator demoted it.
    pub demoted: bool,
    /// The primary serves clients at the moment, as far as is known.
    pub serving: bool,
    /// The in-sync set is smaller than the replica set.
    pub degraded: bool,
    /// Names of the nodes in the in-sync set.
    pub in_sync: Vec<String>,
    /// Why it is not served, and what to do; `null` if it is.
    pub note: Option<String>,
    /// The summary of the volume's verifications; `null` if no verification was ever started.
    #[serde(default)]
    pub verify: Option<verify::Summary>,
    /// Its snapshots; absent if it has no snapshot space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<SnapshotStatus>,
    /// Its snapshot schedule; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleStatus>,
    /// Its backups; absent if none is on record or planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// What has protected its predecessor, or the far site's volume, and does not protect it; absent if nothing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lost_protection: crate::backups::Guards,
    /// Its labels.
    #[serde(default)]
    pub labels: Labels,
    /// The command that gives or gave it its content, such as a restore; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill: Option<blkrepl_cluster::fill::Fill>,
    /// What a driver has recorded.
    #[serde(flatten)]
    pub life: blkrepl_cluster::life::Life,
    /// Replicas by node id.
    pub replicas: Vec<ReplicaView>,
}

/// The status of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaView {
    /// Name of its node.
    pub node: String,
    /// `primary` or `secondary`.
    pub role: Role,
    /// `in_sync`, `resyncing`, `disconnected` or `failed`.
    pub state: ReplicaState,
    /// Bytes that it lacks, as the primary counts them; without a primary, as the best informed other replica counts
    /// them. `null`: none of the nodes that answered knows.
    pub dirty_bytes: Option<u64>,
    /// Progress while the replica is being resynced, or compared after a change of primary.
    pub resync: Option<ResyncView>,
    /// Why its resync has not begun yet, or cannot end.
    #[serde(default)]
    pub resync_waits: Option<ResyncWaitView>,
    /// Progress while the replica prepares the new space of a growing volume.
    #[serde(default)]
    pub growth: Option<GrowthView>,
    /// Epoch that its node follows; `null` if its node did not answer.
    pub epoch: Option<u64>,
    /// Client writes that it acknowledged as primary since its process started.
    pub writes_acked: Option<u64>,
    /// The number of regions that are currently marked in the replica's intent map.
    pub intent_regions: Option<u64>,
    /// Writes that found their region's intent bit already set, since its process started.
    #[serde(default)]
    pub intent_hits: Option<u64>,
    /// Writes that had to wait for their region's intent bit to be set.
    #[serde(default)]
    pub intent_misses: Option<u64>,
    /// Client requests that it answered as primary, since its process started.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// Where it lies, and what it takes there; `null` if its node did not say.
    #[serde(default)]
    pub place: Option<PlaceView>,
    /// What its checksums cover and have found; absent without checksums, and if its node did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<ChecksumView>,
    /// The disk error for which this primary has refused a write within the last 15 s, or makes writes wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_trouble: Option<String>,
    /// Its files are new, and have got no data yet.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub is_blank: bool,
    /// Why it failed.
    pub failure: Option<String>,
}

/// Cumulative counters of completed client requests. Two samples give rates and mean latencies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Traffic {
    /// Reads.
    pub reads: u64,
    /// The number of write requests, including write-zeroes and trims.
    pub writes: u64,
    /// Flushes.
    pub flushes: u64,
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Payload bytes of the client writes. Write-zeroes and trims are not counted.
    pub written_bytes: u64,
    /// Microseconds that the reads took.
    pub read_us: u64,
    /// Microseconds that the writes took.
    pub write_us: u64,
    /// Microseconds that the flushes took.
    pub flush_us: u64,
}

/// Why a resync has not begun yet, or cannot end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ResyncWaitView {
    /// Why, in words.
    pub reason: String,
    /// Seconds until the resync begins; `null` if the resync waits for something other than a timer.
    pub seconds_left: Option<u64>,
    /// Only while the resync waits for its turn: how many resyncs from the primary's node go first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead: Option<u64>,
}

/// A replica's progress in preparing the new space of a growing volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GrowthView {
    /// Bytes written.
    pub done_bytes: u64,
    /// Bytes to be written.
    pub total_bytes: u64,
}

/// Progress of a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ResyncView {
    /// Bytes compared or copied.
    pub done_bytes: u64,
    /// Bytes to compare or copy in total.
    pub total_bytes: u64,
    /// Bytes that were actually transferred.
    pub moved_bytes: u64,
    /// Recent speed.
    pub bytes_per_s: u64,
    /// Seconds left at that speed; `null` while the speed is zero.
    pub eta_s: Option<u64>,
}

impl VolumeView {
    /// The directories that have backups of it, or are to get some.
    pub fn targets(&self) -> &[crate::backups::TargetStatus] {
        self.backup.as_ref().map_or(&[], |backup| &backup.targets)
    }

    /// True if a plan or a timer backs it up.
    pub fn has_regular_backups(&self) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.runs.interval_s.is_some())
    }

    /// Why the volume admits no client yet, if its fill is not finished.
    pub fn unfinished(&self) -> Option<crate::Refusal> {
        self.fill.as_ref()?.check_finished(&self.name).err().map(Into::into)
    }

    /// Its last finished verification left differing, unreadable or corrupt blocks.
    pub fn copies_differ(&self) -> bool {
        self.verify.is_some_and(|verify| verify.copies_differ())
    }

    /// One of its replicas has blocks that fail their checksum.
    pub fn has_bad_blocks(&self) -> bool {
        self.replicas.iter().flat_map(|it| &it.checksums).any(|sums| sums.bad_blocks > 0)
    }
}
