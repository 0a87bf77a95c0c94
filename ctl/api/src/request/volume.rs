//! Requests about one volume.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use blkrepl_core::types::Durability;
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};

use crate::is_false;
use crate::labels::{LabelChange, Labels};
use crate::refusal::{Refusal, RefusalKind};
use crate::security::{Access, parse_grants};
use crate::settings::{SettingsChange, SharingWord};

/// Why a volume is served or not, and what would happen if a node died.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct Why {
    /// Name of the volume.
    pub volume: String,
    /// Explain only this node [default: all nodes].
    #[serde(default)]
    pub node: Option<String>,
}

/// Create a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeCreate {
    /// Name of the volume.
    pub volume: String,
    /// Bytes.
    pub size: u64,
    /// Names of nodes; empty: all data nodes.
    #[serde(default)]
    pub replicas: Vec<String>,
    /// `flush` or `always`.
    #[serde(default)]
    pub durability: Durability,
    /// Keep checksums at rest; `null`: the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// `exclusive` or `shared`.
    #[serde(default)]
    pub sharing: SharingWord,
    /// Names of nodes whose disks or files are overwritten, whatever they hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwrite: Vec<String>,
    /// Name of the pool for the replicas; `null`: each node's only pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Files or disks for the replicas of some nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<NodePath>,
    /// In place of `replicas`: how many nodes are chosen, by their free room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u8>,
    /// Labels of the volume.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// Adopt an existing file or disk: make it a volume in place, with its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeAdopt {
    /// Name of the volume.
    pub volume: String,
    /// The file or disk.
    pub adopt: NodePath,
    /// Paths of the replicas on other nodes. A node that is not named uses its node.toml, or else its pool.
    #[serde(default)]
    pub disks: Vec<NodePath>,
    /// Required size in bytes; 0: the size of the file or disk.
    #[serde(default)]
    pub size: u64,
    /// Names of nodes; empty: all data nodes.
    #[serde(default)]
    pub replicas: Vec<String>,
    /// `flush` or `always`.
    #[serde(default)]
    pub durability: Durability,
    /// Keep checksums at rest; `null`: the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// `exclusive` or `shared`.
    #[serde(default)]
    pub sharing: SharingWord,
    /// Names of other nodes whose disks or files are overwritten, whatever they hold.
    #[serde(default)]
    pub overwrite: Vec<String>,
    /// Name of the pool for the replicas without a path; `null`: each node's only pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Labels of the volume.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// Delete a volume whose disks go back to DRBD.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct VolumeRelease {
    /// Name of the volume.
    pub volume: String,
    /// Give the disks to DRBD, which will treat them as in sync. The command prints what to run next.
    #[arg(long, required = true)]
    pub to_drbd: bool,
}

/// Change settings of a volume; what is not named stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct VolumeSet {
    /// Name of the volume.
    pub volume: String,
    /// What changes.
    #[command(flatten)]
    #[serde(default)]
    pub change: SettingsChange,
    /// How many client hosts may be attached at once. `exclusive` is refused while several hosts that may write are
    /// connected. If only one is connected, it stays attached [initially: exclusive].
    #[arg(long, value_enum)]
    #[serde(default)]
    pub sharing: Option<SharingWord>,
    /// The complete list of the clients with a certificate that may use the volume, such as `db,backup:ro`, or `none`.
    /// `:ro` allows only reading. The node closes the connections of clients that are not in the list.
    #[arg(long, value_name = "CLIENTS", value_parser = parse_grants)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<BTreeMap<String, Access>>,
    /// Once a node with a replica has been away for this long, such as 30m, restore that copy on the data node with
    /// the most room [initially: never].
    #[arg(long = "restore-after", value_name = "TIME|never", value_parser = parse_restore_after)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_after_s: Option<u64>,
    /// The new value of each label that changes; `null` removes a label.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "LabelChange::is_empty")]
    pub labels: LabelChange,
}

impl VolumeSet {
    /// True if the request names any setting other than labels.
    pub fn changes_more_than_labels(&self) -> bool {
        let Self { volume: _, change, sharing, allow, restore_after_s, labels: _ } = self;
        *change != SettingsChange::default()
            || sharing.is_some()
            || allow.is_some()
            || restore_after_s.is_some()
    }
}

/// Parses a time with a unit as seconds, and `never` as 0.
///
/// # Errors
/// The text is neither, or the time is out of range.
pub fn parse_restore_after(text: &str) -> Result<u64, Refusal> {
    match text {
        "never" => Ok(0),
        _ if text.trim().parse::<u64>().is_ok() => {
            Err(RefusalKind::Invalid.with("give a time such as 30m, or never"))
        }
        _ => crate::time::seconds(blkrepl_cluster::pools::RESTORE_AFTER_S)(text),
    }
}

/// Reserve, enlarge or give up the snapshot space of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotSpace {
    /// Name of the volume.
    pub volume: String,
    /// Bytes on each replica, rounded up to whole MiB. 0 gives the space up, with all snapshots and bookmarks.
    pub size: u64,
    /// Only check the request, and report what would be done.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Limit the growth of a volume's snapshot space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotLimit {
    /// Name of the volume.
    pub volume: String,
    /// Bytes on each replica, rounded up to whole MiB. 0 lifts the limit.
    pub size: u64,
    /// Only check the request, and report what would be done.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Parses a size of snapshot space, and rounds it up to whole MiB. `none` is 0.
///
/// # Errors
/// The text is no size.
pub fn parse_snapshot_space(text: &str) -> Result<u64, Refusal> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic() || c == ' ');
    if text.eq_ignore_ascii_case("none") || number == "0" {
        return Ok(0);
    }
    let size = crate::size::parse_size(text)?;
    Ok(size.checked_next_multiple_of(1 << 20).unwrap_or(size))
}

/// Grow a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeResize {
    /// Name of the volume.
    pub volume: String,
    /// The volume's new size in bytes.
    pub size: u64,
}

/// Start comparing the copies of a volume. The answer does not wait for the result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Verify {
    /// Name of the volume.
    pub volume: String,
    /// Make the copies equal.
    #[serde(default)]
    pub repair: bool,
    /// Name of the node to repair from, which becomes primary for the repair. `null`: repair by majority, or from the
    /// primary where at least half of the replicas have its content.
    #[serde(default)]
    pub from: Option<String>,
    /// Begin at the first block, whatever an earlier run has done.
    #[serde(default)]
    pub restart: bool,
    /// If a run has ended within this many seconds, return its result and start none.
    #[serde(default)]
    pub max_age_s: Option<u64>,
}

/// Make the present content of the blocks that no copy can vouch for the volume's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyAccept {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node whose content is accepted, and which becomes primary for that. `null`: the primary.
    #[serde(default)]
    pub from: Option<String>,
}

/// Stop a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyStop {
    /// Name of the volume.
    pub volume: String,
}

/// Show the progress or result of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyShow {
    /// Name of the volume.
    pub volume: String,
}

/// Give a volume another name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct VolumeRename {
    /// Name of the volume.
    pub volume: String,
    /// New name. Files and sections of node.toml keep the old name.
    #[arg(long, value_name = "NAME")]
    pub to: String,
}

/// Recreate this node's replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecreate {
    /// Name of the volume.
    pub volume: String,
    /// Discard what the replica's files or disk hold.
    #[arg(long)]
    #[serde(default)]
    pub discard_data: bool,
    /// Compare the whole replica with the primary, and copy only what differs. Use this for a disk that was restored
    /// from a backup.
    #[arg(long, conflicts_with = "discard_data")]
    #[serde(default, skip_serializing_if = "is_false")]
    pub compare: bool,
    /// With --compare: proceed even if `volume verify` has found that the copies are not equal.
    #[arg(long, requires = "compare")]
    #[serde(default, skip_serializing_if = "is_false")]
    pub discard_differing: bool,
}

/// Make the asked node primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct Promote {
    /// Name of the volume.
    pub volume: String,
    /// Promote this node even if it is not in sync. This starts a new history of the volume's content, and discards
    /// data that only other nodes hold.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    /// With --force: promote even a replica whose resync did not finish.
    #[arg(long, requires = "force")]
    #[serde(default)]
    pub discard_inconsistent: bool,
}

/// Leave a volume without a primary until the next promotion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct Demote {
    /// Name of the volume.
    pub volume: String,
}

/// Move the primary role to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node that becomes primary.
    #[arg(long, value_name = "NODE")]
    pub to: String,
}

/// End the attachment of a client host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct Detach {
    /// Name of the volume.
    pub volume: String,
    /// The client host, as `blkrepl status` names it.
    #[arg(long, value_name = "CLIENT", value_hint = ValueHint::Hostname)]
    pub client: String,
}

/// Add a replica to a volume, and wait until it is in sync.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct ReplicaAdd {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node that gets the replica.
    #[arg(long, value_name = "NODE")]
    pub on: String,
    /// Overwrite the data that the node's disk or files already hold.
    #[arg(long)]
    #[serde(default)]
    pub overwrite: bool,
    /// Store the replica as a file in the node's directory, even if the volume's other replicas are on disks.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub as_file: bool,
    /// Copy the primary's content although `volume verify` has found that the copies are not equal.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub copy_differing: bool,
    /// The pool for the replica [default: the node's only pool, or the one that holds the other replicas].
    #[arg(long, conflicts_with = "as_file")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The file or disk for the replica.
    #[arg(long, value_name = "NODE:PATH", conflicts_with_all = ["as_file", "pool"])]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<NodePath>,
}

/// Take a replica out of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct ReplicaRemove {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node that loses its replica.
    #[arg(long, value_name = "NODE")]
    pub on: String,
    /// Discard the replica even if `volume verify` has found that the copies are not equal.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub discard_differing: bool,
    /// Only check the request, and report what would be done.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Delete a volume and the files of its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct VolumeDelete {
    /// Name of the volume.
    pub volume: String,
    /// Confirm that the node with the last good copy will never come back. The command is refused while that node still
    /// answers.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub lost: bool,
    /// Only check the request, and report what would be done.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// A file or disk of one node, as `n1:/dev/sdb`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodePath {
    /// Name of the node.
    pub node: String,
    /// The path on that node.
    pub path: PathBuf,
}

impl FromStr for NodePath {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        match text.split_once(':') {
            Some((node, path))
                if !node.is_empty() && path.starts_with('/') && !path.contains(char::is_control) =>
            {
                Ok(Self { node: node.into(), path: path.into() })
            }
            _ => Err(RefusalKind::Invalid
                .with("a file or disk is named with its node and whole path, such as n1:/dev/vg0/db")),
        }
    }
}

impl TryFrom<String> for NodePath {
    type Error = Refusal;

    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

impl From<NodePath> for String {
    fn from(NodePath { node, path }: NodePath) -> Self {
        format!("{node}:{}", path.display())
    }
}
