//! The admin interface: requests and replies as JSON lines over a unix socket.
//!
//! One request per line, one reply line per request; `events` with `follow` answers with a stream of
//! lines until the client leaves. The types here are what `--json` prints, documented in docs/cli.md;
//! fields are only ever added. This module holds plain data; [`client`] and [`server`] move it.

pub mod access;
pub mod audit;
pub mod client;
pub mod events;
pub mod facts;
pub mod overview;
pub mod refusal;
pub mod render;
pub mod security;
pub mod server;
pub mod services;
pub mod settings;
pub mod verify;
pub mod why;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use blkrepl_engine::control::notice;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use blkrepl_engine::types::Durability;
pub use refusal::{Refusal, RefusalBody, RefusalKind};

/// Longest request line in bytes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// From here on a flush of a node's control store counts as slow: a failover takes several of them.
pub const SLOW_FLUSH_MS: u64 = 100;

/// What can be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Everything: [`StatusView`].
    Status {},
    /// The same, for whoever raises alarms: waits for nodes that are slow and for volumes that change their primary.
    PatientStatus {
        /// For so many milliseconds at most.
        wait_ms: u64,
    },
    /// All services. Answer: a list of [`services::ServiceView`].
    Services {},
    /// Why a volume is served or not, and what a death would do: [`why::WhyView`].
    Why {
        /// Name.
        volume: String,
        /// Only of this node.
        #[serde(default)]
        node: Option<String>,
    },
    /// Have every node examine itself: [`facts::Survey`].
    Doctor {},
    /// Change a service. The answer does not wait for a start or stop.
    Service {
        /// Its name.
        name: String,
        /// What to do.
        action: services::ServiceAction,
    },
    /// Say who is told of failures.
    NotifySet {
        /// Replaces all earlier ones.
        settings: Box<notice::Settings>,
    },
    /// The channels of notifications, without their secrets.
    NotifyShow {},
    /// Tell nobody.
    NotifyOff {},
    /// Send a message from the asked node.
    NotifyTest {},
    /// Events above `after`; with `follow` as they happen.
    Events {
        /// Sequence number to start after.
        #[serde(default)]
        after: u64,
        /// Go on.
        #[serde(default)]
        follow: bool,
    },
    /// Change what the asked node logs. Answer: [`crate::process::log::levels::LevelsView`].
    Log {
        /// `null`: as it is.
        #[serde(default)]
        levels: Option<String>,
        /// Seconds for which they hold; `null`: an hour.
        #[serde(default)]
        for_s: Option<u64>,
    },
    /// Create a volume.
    VolumeCreate {
        /// Name.
        volume: String,
        /// Bytes.
        size: u64,
        /// Names of nodes; empty: all data nodes.
        #[serde(default)]
        replicas: Vec<String>,
        /// `flush` or `always`.
        #[serde(default)]
        durability: Durability,
        /// `exclusive` or `shared`.
        #[serde(default)]
        sharing: SharingWord,
        /// Names of nodes whose disks or files are overwritten, whatever they hold.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        overwrite: Vec<String>,
    },
    /// Create a volume of a file or disk that has content.
    VolumeAdopt(Adoption),
    /// Delete a volume whose disks go back to DRBD.
    VolumeRelease {
        /// Name.
        volume: String,
        /// To whom else there is no way yet.
        to_drbd: bool,
    },
    /// Change settings of a volume; what is not named stays.
    VolumeSet {
        /// Name.
        volume: String,
        /// What changes.
        #[serde(default)]
        change: SettingsChange,
        /// `exclusive` or `shared`; `null`: as it is.
        #[serde(default)]
        sharing: Option<SharingWord>,
        /// All clients that may use it; `null`: as they are.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        allow: Option<BTreeMap<String, security::Access>>,
    },
    /// Change the cluster over to TLS.
    Secure {},
    /// The same, and serve only chosen users of a node's own machine without a certificate.
    CheckLocalUsers {},
    /// Replace the authority.
    Rotate {
        /// Although clients are shut out by that.
        #[serde(default)]
        force: bool,
    },
    /// Let a client in: [`security::ClientFiles`].
    ClientAdd(security::NewClient),
    /// All clients. Answer: a list of [`security::ClientView`].
    Clients {},
    /// Shut a client out.
    ClientRemove {
        /// Its name.
        client: String,
    },
    /// Grow a volume.
    VolumeResize {
        /// Name.
        volume: String,
        /// Bytes that it is to have.
        size: u64,
    },
    /// Compare the copies of a volume. The answer, a [`verify::VerifyView`], does not wait for that.
    Verify(verify::Wanted),
    /// Stop that. Same answer.
    VerifyStop {
        /// Name.
        volume: String,
    },
    /// How far that is, or what it has found. Same answer.
    VerifyShow {
        /// Name.
        volume: String,
    },
    /// Give a volume another name.
    VolumeRename {
        /// Name.
        volume: String,
        /// New name.
        to: String,
    },
    /// Make this node's replica anew.
    VolumeRecreate {
        /// Name.
        volume: String,
        /// Remove files that exist.
        #[serde(default)]
        discard_data: bool,
        /// Keep what is equal to the volume's content.
        #[serde(default, skip_serializing_if = "is_false")]
        compare: bool,
        /// Although a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
    },
    /// Make the asked node primary.
    Promote {
        /// Name.
        volume: String,
        /// Although it is not in sync.
        #[serde(default)]
        force: bool,
        /// Even if its resync did not end.
        #[serde(default)]
        discard_inconsistent: bool,
    },
    /// No primary until promoted.
    Demote {
        /// Name.
        volume: String,
    },
    /// Hand the role over.
    Move {
        /// Name.
        volume: String,
        /// Name of the node.
        to: String,
    },
    /// End the attachment of a client host.
    Detach {
        /// Name.
        volume: String,
        /// The client host.
        client: String,
    },
    /// Change the cluster's lease length.
    SetLease {
        /// Milliseconds.
        ms: u64,
    },
    /// Keep a place for a new node: [`Invited`].
    NodeAdd {
        /// Its name.
        node: String,
        /// It stores no data.
        #[serde(default)]
        witness: bool,
        /// It is a witness that has no right but its vote.
        #[serde(default, skip_serializing_if = "is_false")]
        vote_only: bool,
        /// Seconds for which the token is valid; `null`: an hour.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        valid_s: Option<u64>,
    },
    /// Let a node come back with a new store: [`Invited`].
    NodeRejoin {
        /// Its name.
        node: String,
        /// Seconds for which the token is valid; `null`: an hour.
        #[serde(default)]
        valid_s: Option<u64>,
    },
    /// The tokens that are valid. Answer: a list of [`security::TokenView`].
    Tokens {},
    /// End a token.
    TokenRevoke {
        /// The name of the node that it is for.
        node: String,
    },
    /// Take a node out of the cluster. This and what follows may have to be asked again: [`Done::again`].
    NodeRemove {
        /// Its name.
        node: String,
        /// It never comes back.
        #[serde(default)]
        lost: bool,
        /// Although a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// Only judge, and say what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
    /// Give a node's replicas and its vote to another one, and take it out.
    NodeReplace {
        /// Name of the old one.
        node: String,
        /// Name of the new one.
        by: String,
        /// The old one never comes back.
        #[serde(default)]
        lost: bool,
        /// Although a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// As a file in the node's directory, although other replicas are on disks.
        #[serde(default, skip_serializing_if = "is_false")]
        as_file: bool,
    },
    /// Move what is served on a node away, so that it can be serviced.
    NodeDrain {
        /// Its name.
        node: String,
    },
    /// Let a node do its full part again.
    NodeUndrain {
        /// Its name.
        node: String,
    },
    /// Add a replica to a volume, and wait until it is in sync.
    ReplicaAdd {
        /// Name of the volume.
        volume: String,
        /// Name of the node.
        on: String,
        /// Whatever its disk holds.
        #[serde(default)]
        overwrite: bool,
        /// As a file in the node's directory, although other replicas are on disks.
        #[serde(default, skip_serializing_if = "is_false")]
        as_file: bool,
        /// Although a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        copy_differing: bool,
    },
    /// Take a replica out of a volume.
    ReplicaRemove {
        /// Name of the volume.
        volume: String,
        /// Name of the node.
        on: String,
        /// Although a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// Only judge, and say what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
    /// Delete a volume and the files of its replicas.
    VolumeDelete {
        /// Its name.
        volume: String,
        /// The node with its last good copy never comes back.
        #[serde(default, skip_serializing_if = "is_false")]
        lost: bool,
        /// Only judge, and say what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
}

/// What makes a volume of a file or disk that has content, which stays as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Adoption {
    /// Name.
    pub volume: String,
    /// The file or disk.
    pub adopt: NodePath,
    /// Where other nodes have their replicas; those that are not named, as node.toml says.
    #[serde(default)]
    pub disks: Vec<NodePath>,
    /// Bytes that there have to be; 0: as many as there are.
    #[serde(default)]
    pub size: u64,
    /// Names of nodes; empty: all data nodes.
    #[serde(default)]
    pub replicas: Vec<String>,
    /// `flush` or `always`.
    #[serde(default)]
    pub durability: Durability,
    /// `exclusive` or `shared`.
    #[serde(default)]
    pub sharing: SharingWord,
    /// Names of other nodes whose disks or files are overwritten, whatever they hold.
    #[serde(default)]
    pub overwrite: Vec<String>,
}

/// A file or disk of one node, as `n1:/dev/sdb`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodePath {
    /// Name of the node.
    pub node: String,
    /// Its path there.
    pub path: PathBuf,
}

impl FromStr for NodePath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((node, path))
                if !node.is_empty() && path.starts_with('/') && !path.contains(char::is_control) =>
            {
                Ok(Self { node: node.into(), path: path.into() })
            }
            _ => Err("a file or disk is named with its node and whole path, such as n1:/dev/vg0/db".into()),
        }
    }
}

impl TryFrom<String> for NodePath {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<NodePath> for String {
    fn from(NodePath { node, path }: NodePath) -> Self {
        format!("{node}:{}", path.display())
    }
}

/// A field that an earlier release does not know is sent only where it says something.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_false(value: &bool) -> bool {
    !*value
}

/// How many client hosts may be attached to a volume at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum SharingWord {
    /// One, with any number of connections.
    #[default]
    Exclusive,
    /// Any number: for cluster file systems only, others are destroyed by that.
    Shared,
}

/// Settings of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsView {
    /// A member that answers nothing for so many milliseconds is taken out of the in-sync set.
    pub peer_timeout_ms: u64,
    /// A disk request that takes more milliseconds makes its replica unhealthy.
    pub disk_timeout_ms: u64,
    /// Most intent regions set at once.
    pub intent_regions_max: u32,
    /// Bytes of resync copies in flight per target.
    pub resync_window_bytes: u32,
    /// Milliseconds that, because of a resync, at most one client request in a hundred should exceed.
    pub resync_latency_ms: u64,
}

/// A change of settings; the fields mean what those of [`SettingsView`] do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettingsChange {
    /// Milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_timeout_ms: Option<u64>,
    /// Milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_timeout_ms: Option<u64>,
    /// Regions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent_regions_max: Option<u32>,
    /// Bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_window_bytes: Option<u32>,
    /// Milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_latency_ms: Option<u64>,
}

/// The answer to one request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Done.
    Ok(Value),
    /// Refused or failed. The kind is there for whoever asks for it.
    Error(RefusalBody),
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Self {
        Self::Error(refusal.into())
    }
}

/// What a command that changes something reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// The volume, if it concerns one.
    pub volume: Option<String>,
    /// Its epoch afterwards, if known.
    pub epoch: Option<u64>,
    /// Its primary afterwards.
    pub primary: Option<String>,
    /// Bytes of the volume, after `volume resize`, and after a dry run that would delete a copy of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// For people.
    pub text: String,
    /// More is to be done: the same request goes on with it, as often as it is asked.
    #[serde(default, skip_serializing_if = "is_false")]
    pub again: bool,
}

impl Done {
    /// Of something that concerns no volume.
    pub fn of_cluster(text: String) -> Self {
        Self { volume: None, epoch: None, primary: None, size: None, text, again: false }
    }

    /// Of a step that others follow.
    pub fn going(self) -> Self {
        Self { again: true, ..self }
    }
}

/// What `node add` gives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The new node's name.
    pub node: String,
    /// Its id.
    pub id: u64,
    /// What `blkrepl join` needs.
    pub token: String,
    /// Seconds until it ends.
    pub expires_s: u64,
}

/// `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusView {
    /// Id of the cluster; `null` while it is not formed.
    pub cluster: Option<String>,
    /// Name of the node that answered.
    pub asked: String,
    /// Name of the Raft leader, as the asked node sees it.
    pub leader: Option<String>,
    /// What the cluster uses of what releases know: it rises once every node knows more.
    #[serde(default)]
    pub feature_level: u32,
    /// Whether the nodes use TLS.
    #[serde(default)]
    pub tls: security::TlsView,
    /// Nodes by id.
    pub nodes: Vec<NodeView>,
    /// Volumes by name.
    pub volumes: Vec<VolumeView>,
    /// Services, by name.
    #[serde(default)]
    pub services: Vec<services::ServiceView>,
    /// While the cluster is not formed: founders that the asked node does not find.
    #[serde(default)]
    pub missing: Vec<MissingView>,
}

/// A founder that is not found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingView {
    /// Its name.
    pub node: String,
    /// Where it is looked for.
    pub control: String,
    /// What is found there.
    pub why: String,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// Id.
    pub id: u64,
    /// Name.
    pub name: String,
    /// `data` or `witness`.
    pub kind: String,
    /// It answered the asked node just now.
    pub reachable: bool,
    /// The asked node sees it as Raft leader.
    pub leader: bool,
    /// Number of its newest registered start; 0 before the first.
    pub boot: u64,
    /// Control address.
    pub control: String,
    /// Peer address.
    pub peer: String,
    /// NBD address.
    pub nbd: String,
    /// What its clients did since its process started, by name; `null` on a witness, and if it did not answer.
    #[serde(default)]
    pub clients: Option<BTreeMap<String, u64>>,
    /// Milliseconds that the disk of its control store takes for a flush; `null`: not known.
    #[serde(default)]
    pub control_flush_ms: Option<u64>,
    /// Why it takes no part: its release is too old or too new for the cluster.
    #[serde(default)]
    pub refused: Option<String>,
    /// `drained` or `leaving`; `null`: it does its full part.
    #[serde(default)]
    pub duty: Option<String>,
    /// It votes, as far as the asked node knows.
    #[serde(default)]
    pub votes: bool,
    /// It has no right but its vote.
    #[serde(default)]
    pub vote_only: bool,
    /// Its certificate, and what it serves without TLS; `null` if it did not say.
    #[serde(default)]
    pub tls: Option<security::NodeTlsView>,
    /// How often it has turned somebody away since its process started, by reason.
    #[serde(default)]
    pub refusals: BTreeMap<String, u64>,
}

/// One volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Its settings; `null` from a node of an earlier release.
    #[serde(default)]
    pub settings: Option<SettingsView>,
    /// `exclusive` or `shared`.
    #[serde(default)]
    pub sharing: SharingWord,
    /// The client host that it is attached to; `null`: nobody, or it is shared.
    #[serde(default)]
    pub attached: Option<String>,
    /// The clients with a certificate that may use it.
    #[serde(default)]
    pub allow: BTreeMap<String, security::Access>,
    /// Committed changes.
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
    /// Its verifications; `null`: there never was one.
    #[serde(default)]
    pub verify: Option<verify::Summary>,
    /// Replicas by node id.
    pub replicas: Vec<ReplicaView>,
}

/// One replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// Name of its node.
    pub node: String,
    /// `primary` or `secondary`.
    pub role: String,
    /// `in_sync`, `resyncing`, `disconnected` or `failed`.
    pub state: String,
    /// Bytes that it lacks, as the primary counts them; without a primary, as the best informed other
    /// replica counts them. `null`: nobody asked knows.
    pub dirty_bytes: Option<u64>,
    /// While it is being resynced, or compared after a change of primary.
    pub resync: Option<ResyncView>,
    /// Why its resync has not begun yet, or cannot end.
    #[serde(default)]
    pub resync_waits: Option<ResyncWaitView>,
    /// While it gets ready for a larger volume.
    #[serde(default)]
    pub growth: Option<GrowthView>,
    /// Epoch that its node follows; `null` if its node did not answer.
    pub epoch: Option<u64>,
    /// Client writes that it acknowledged as primary since its process started.
    pub writes_acked: Option<u64>,
    /// Intent regions set at the moment.
    pub intent_regions: Option<u64>,
    /// Writes that found the intent of their region set, since its process started.
    #[serde(default)]
    pub intent_hits: Option<u64>,
    /// Writes that waited until it was.
    #[serde(default)]
    pub intent_misses: Option<u64>,
    /// What clients asked of it as primary, since its process started.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// Why it failed.
    pub failure: Option<String>,
}

/// Answered requests of clients, added up. Two readings give rates and mean latencies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Reads.
    pub reads: u64,
    /// Writes, also of zeroes, and trims.
    pub writes: u64,
    /// Flushes.
    pub flushes: u64,
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes of content that were written.
    pub written_bytes: u64,
    /// Microseconds that the reads took.
    pub read_us: u64,
    /// Microseconds that the writes took.
    pub write_us: u64,
    /// Microseconds that the flushes took.
    pub flush_us: u64,
}

/// A resync that has not begun yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncWaitView {
    /// Why, in words.
    pub reason: String,
    /// Seconds until it begins; `null` where time does not decide.
    pub seconds_left: Option<u64>,
}

/// How far a replica is with getting ready for a larger volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrowthView {
    /// Bytes written.
    pub done_bytes: u64,
    /// Bytes to be written.
    pub total_bytes: u64,
}

/// Progress of a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncView {
    /// Bytes compared or copied.
    pub done_bytes: u64,
    /// Bytes in the set.
    pub total_bytes: u64,
    /// Bytes that really travelled.
    pub moved_bytes: u64,
    /// Recent speed.
    pub bytes_per_s: u64,
    /// Seconds left at that speed; `null` while it is zero.
    pub eta_s: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_stable_lines() {
        let cases = [
            (Request::Status {}, r#"{"op":"status"}"#),
            (
                Request::Promote { volume: "v".into(), force: true, discard_inconsistent: false },
                r#"{"op":"promote","volume":"v","force":true,"discard_inconsistent":false}"#,
            ),
        ];
        for (request, line) in cases {
            assert_eq!(serde_json::to_string(&request).unwrap(), line);
            assert_eq!(serde_json::from_str::<Request>(line).unwrap(), request);
        }
        assert!(serde_json::from_str::<Request>(r#"{"op":"status","x":1}"#).is_err());
        assert!(serde_json::from_str::<Request>(r#"{"op":"promote","volume":"v"}"#).is_ok());
    }

    #[test]
    fn a_disk_is_named_with_its_node() {
        let line = r#"{"op":"volume_adopt","volume":"v","adopt":"n1:/dev/a:b"}"#;
        let Request::VolumeAdopt(wanted) = serde_json::from_str(line).unwrap() else {
            panic!("wrong request")
        };
        assert_eq!(wanted.adopt, NodePath { node: "n1".into(), path: "/dev/a:b".into() });
        let again = serde_json::to_string(&Request::VolumeAdopt(wanted)).unwrap();
        assert!(
            again.starts_with(r#"{"op":"volume_adopt","volume":"v","adopt":"n1:/dev/a:b","disks":[]"#),
            "{again}"
        );
        for wrong in ["n1", "/dev/a", ":/dev/a", "n1:dev/a", "n1:/a\nb"] {
            assert!(wrong.parse::<NodePath>().is_err(), "{wrong}");
        }
        let unknown = line.replace("volume\":\"v", "volume\":\"v\",\"x\":\"v");
        assert!(serde_json::from_str::<Request>(&unknown).is_err(), "{unknown}");
    }

    #[test]
    fn replies_are_ok_or_error() {
        let refusal = RefusalBody::from(RefusalKind::NotFound.with("no"));
        let text = refusal.clone().without_kind();
        let cases = [
            (refusal, r#"{"error":{"kind":"not_found","text":"no"}}"#),
            // As the first release has it.
            (text, r#"{"error":"no"}"#),
        ];
        for (body, line) in cases {
            let reply = Reply::Error(body);
            assert_eq!(serde_json::to_string(&reply).unwrap(), line);
            assert_eq!(serde_json::from_str::<Reply>(line).unwrap(), reply);
        }
        let later = serde_json::from_str::<RefusalKind>(r#""of_a_later_release""#).unwrap();
        assert_eq!(later, RefusalKind::Failed);
        assert_eq!(
            serde_json::from_str::<Reply>(r#"{"ok":{"a":1}}"#).unwrap(),
            Reply::Ok(serde_json::json!({"a":1}))
        );
    }
}

#[cfg(test)]
mod property_tests;
