//! Requests about one volume.

use std::path::PathBuf;
use std::str::FromStr;

use blkrepl_cluster::fill::Fill;
use blkrepl_core::types::Durability;
use blkrepl_snapshots::PointId;
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::is_false;
use crate::refusal::{Refusal, RefusalKind};
use crate::spec::VolumeSpec;

/// Why a volume is served or not, and what would happen if a node died.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Why {
    /// Name of the volume.
    pub volume: String,
    /// Explain only this node [default: all nodes].
    #[serde(default)]
    pub node: Option<String>,
}

/// Create a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// The same as `checksums` in `change`, where released nodes do not look for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// Settings, sharing, clients and labels.
    #[serde(flatten, deserialize_with = "VolumeSpec::take")]
    pub spec: VolumeSpec,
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
    /// With `copies`: the volume may begin with as few replicas as this, and gets the others as soon as nodes can take
    /// them. Needs feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_copies: Option<u8>,
    /// With `copies`: the host whose node gets the first replica, if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
    /// `VOLUME` or `VOLUME@SNAPSHOT`, of which the nodes make a copy; `size` may then be 0. The reply does not wait for
    /// the copy, which the volume's `fill` shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Record that a driver may format the volume.
    #[serde(default, skip_serializing_if = "is_false")]
    pub blank: bool,
    /// Succeed if the volume exists and has all that the request names.
    #[serde(default, skip_serializing_if = "is_false")]
    pub if_missing: bool,
    /// Make all checks, and create nothing.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
    /// The content that the caller is going to write. It ends its work with [`VolumeFill`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill: Option<Fill>,
    /// The bytes of that content, for which each replica must have room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill_bytes: Option<u64>,
}

/// Adopt an existing file or disk: make it a volume in place, with its content. In JSON, `adopt` stands beside the
/// fields of [`VolumeCreate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(!try_from))]
#[serde(try_from = "Map<String, Value>")]
pub struct VolumeAdopt {
    /// The file or disk.
    pub adopt: NodePath,
    /// The volume. Its `disks` are those of the other nodes, and its `size` may be 0 for that of the file or disk.
    #[serde(flatten)]
    pub new: VolumeCreate,
}

impl TryFrom<Map<String, Value>> for VolumeAdopt {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, Self::Error> {
        let adopt = fields.remove("adopt").ok_or_else(|| serde::de::Error::missing_field("adopt"))?;
        fields.entry("size").or_insert(0.into());
        Ok(Self { adopt: serde_json::from_value(adopt)?, new: serde_json::from_value(fields.into())? })
    }
}

/// Begin to fill an empty volume, or finish or withdraw a fill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeFill {
    /// Name of the volume.
    pub volume: String,
    /// Its id, as the status shows it.
    pub id: String,
    /// The source of its unfinished fill; `null` if it has none.
    pub unfinished: Option<PointId>,
    /// Its fill from now on.
    pub fill: Option<Fill>,
    /// As in [`VolumeCreate`]. With the fill that is on record already, the request only claims this room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill_bytes: Option<u64>,
}

/// Give a volume that has lost all its copies blank replicas, and begin the fill that brings its content back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeRenew {
    /// Name of the volume.
    pub volume: String,
    /// Its id, as the status shows it.
    pub id: String,
    /// The unfinished fill, which keeps clients from the blank content.
    pub fill: Fill,
    /// Also give up the replicas whose nodes do not answer, and those that still have files.
    #[serde(default)]
    pub lost: bool,
    /// Only say what would be done.
    #[serde(default)]
    pub dry_run: bool,
}

/// Delete a volume whose disks go back to DRBD.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeSet {
    /// Name of the volume.
    pub volume: String,
    /// What changes.
    #[command(flatten)]
    #[serde(flatten, deserialize_with = "VolumeSpec::take")]
    pub spec: VolumeSpec,
    /// Only check the request. Needs feature level 13.
    #[serde(default, skip_serializing_if = "is_false")]
    #[arg(skip)]
    pub dry_run: bool,
}

/// Reserve, enlarge or give up the snapshot space of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    if crate::keywords::is_off(text) || number == "0" {
        return Ok(0);
    }
    let size = crate::size::parse_size(text)?;
    Ok(size.checked_next_multiple_of(1 << 20).unwrap_or(size))
}

/// Grow a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeResize {
    /// Name of the volume.
    pub volume: String,
    /// The volume's new size in bytes.
    pub size: u64,
    /// The source of an unfinished fill, if the command that fills the volume asks. Needs feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<PointId>,
}

/// Start comparing the copies of a volume. The answer does not wait for the result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VerifyStop {
    /// Name of the volume.
    pub volume: String,
}

/// Show the progress or result of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VerifyShow {
    /// Name of the volume.
    pub volume: String,
}

/// Record that a blank volume is in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeFormatted {
    /// Name of the volume.
    pub volume: String,
}

/// Stream the present volumes, and then their changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeWatch {
    /// Only the volumes whose labels meet these conditions, as in `volume list`. May be repeated.
    #[arg(long = "label", short = 'l', value_name = "SELECTOR")]
    #[serde(default)]
    pub labels: Vec<String>,
    /// Only the volumes with these names or ids; all if empty. Needs feature level 13.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// Give a volume another name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Demote {
    /// Name of the volume.
    pub volume: String,
}

/// Move the primary role to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Detach {
    /// Name of the volume.
    pub volume: String,
    /// The client host, as `blkrepl status` names it.
    #[arg(long, value_name = "CLIENT", value_hint = ValueHint::Hostname)]
    pub client: String,
}

/// Change which client hosts may use a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[command(group = clap::ArgGroup::new("change").required(true))]
pub struct VolumeGrant {
    /// Name of the volume.
    pub volume: String,
    /// Let only this host write.
    #[arg(long, group = "change", value_name = "HOST", value_hint = ValueHint::Hostname)]
    pub to: Option<String>,
    /// With --to: the host that loses the volume. The command fails if that host does not have it.
    #[arg(long, conflicts_with_all = ["also", "release", "off"], value_name = "HOST", value_hint = ValueHint::Hostname)]
    pub from: Option<String>,
    /// With --to: let the host only read. Many hosts can have such a grant, while no host may write.
    #[arg(long, conflicts_with_all = ["from", "also", "release", "off"])]
    #[serde(default)]
    pub read_only: bool,
    /// Let this second host write too, for a live migration. That ends when either host is released, or has had no
    /// connection for a minute.
    #[arg(long, group = "change", value_name = "HOST", value_hint = ValueHint::Hostname)]
    pub also: Option<String>,
    /// End the grant of this host.
    #[arg(long, group = "change", value_name = "HOST", value_hint = ValueHint::Hostname)]
    pub release: Option<String>,
    /// Stop using grants for this volume, so that any host may attach again.
    #[arg(long, group = "change")]
    #[serde(default)]
    pub off: bool,
}

/// Take a volume from a node's machine that no longer uses it: its device is idle, or the machine is silent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeVacate {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node.
    pub node: String,
}

/// Add a replica to a volume, and wait until it is in sync.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// Only check that the node can take the replica. Needs feature level 13.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Take a replica out of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeDelete {
    /// Name of the volume.
    pub volume: String,
    /// Confirm that the node with the last good copy will never come back. The command is refused while that node still
    /// answers.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub lost: bool,
    /// Keep the pinned snapshots, under another name of the volume. The volume goes with the last of them.
    #[arg(long, conflicts_with = "lost")]
    #[serde(default, skip_serializing_if = "is_false")]
    pub keep_pinned: bool,
    /// Only check the request, and report what would be done.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// A file or disk of one node, as `n1:/dev/sdb`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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

/// Change how many copies a volume is to have. The cluster adds the missing ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeCopies {
    /// Name of the volume.
    pub volume: String,
    /// The number, which cannot be below that of its present replicas.
    pub copies: u8,
    /// The nodes that are to keep their replicas. The cluster chooses the nodes of the other copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The only pool in which the cluster may put a replica from now on; absent: as before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Only check the request, and report what would be done.
    #[serde(default)]
    pub dry_run: bool,
}
