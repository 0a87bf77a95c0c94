//! Requests about the nodes of the cluster: joining, draining, replacing and removing.

use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};

use super::NodePath;
use crate::is_false;
use crate::time::parse_period;

/// Invite a new node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeAdd {
    /// Name of the new node.
    #[arg(value_hint = ValueHint::Other)]
    pub node: String,
    /// Add a witness, which votes and stores no data.
    #[arg(long)]
    #[serde(default)]
    pub witness: bool,
    /// Add a witness that can only vote: it gets no key of the certificate authority, no access to volumes, and cannot
    /// run commands that change anything.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub vote_only: bool,
    /// How long the token is valid, up to 7d [default: 1h].
    #[arg(long = "valid", value_name = "TIME", value_parser = parse_period)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_s: Option<u64>,
    /// Admit only the machine with this public key in PEM form.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// Let a node come back with a new store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeRejoin {
    /// Name of the node.
    pub node: String,
    /// How long the token is valid, up to 7d [default: 1h].
    #[arg(long = "valid", value_name = "TIME", value_parser = parse_period)]
    #[serde(default)]
    pub valid_s: Option<u64>,
    /// Admit only the machine with this public key in PEM form.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// List the join tokens that are still valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Tokens {}

/// Revoke a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenRevoke {
    /// Name of the node.
    #[arg(value_hint = ValueHint::Other)]
    pub node: String,
}

/// Remove a node from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeRemove {
    /// Name of the node.
    pub node: String,
    /// Confirm that the node will never come back. The command is refused while the node still answers.
    #[arg(long)]
    #[serde(default)]
    pub lost: bool,
    /// Discard the node's replicas even if `volume verify` has found that the copies are not equal.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub discard_differing: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Give a node's replicas and its vote to another node, and remove the old node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeReplace {
    /// Name of the node to replace.
    pub node: String,
    /// Name of the node that takes its place.
    #[arg(long, value_name = "NODE")]
    pub by: String,
    /// Confirm that the old node will never come back. The command is refused while that node still answers.
    #[arg(long)]
    #[serde(default)]
    pub lost: bool,
    /// Discard the old node's replicas even if `volume verify` has found that the copies are not equal.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub discard_differing: bool,
    /// Store each new replica as a file in the new node's directory, even if the volume's other replicas are on disks.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub as_file: bool,
    /// The pool for the new replicas [default: the new node's only pool, or the one that holds the other replicas].
    #[arg(long, conflicts_with = "as_file")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The file or disk for a new replica. If the old node has several volumes, write VOLUME=NODE:PATH. May be
    /// repeated.
    #[arg(long = "disk", value_name = "NODE:PATH")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<NodePath>,
    /// Go on although the new node's pool seems too small, as on a disk that compresses.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub no_room_check: bool,
    /// Only say what the command would do.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Move what is served on a node away, so that it can be serviced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeDrain {
    /// Name of the node.
    pub node: String,
    /// Drain the node even if stopping it afterwards would stop volumes or services.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub force: bool,
    /// Only say what the command would do.
    #[arg(long)]
    #[serde(default, skip_serializing_if = "is_false")]
    pub dry_run: bool,
}

/// Change the zone of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeSet {
    /// Names of the nodes, separated by commas.
    #[arg(required = true, value_name = "NODE", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// The room, rack or building whose nodes can fail together [initially: none].
    #[arg(long, value_name = "ZONE|none", value_hint = ValueHint::Other)]
    pub zone: String,
}

/// End a drain, so that the node may serve again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeUndrain {
    /// Name of the node.
    pub node: String,
}

/// Turn this connection into one to the NBD port of a node, past the greeting and with the asked node's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NbdRelay {
    /// Name of that node.
    pub node: String,
    /// Use its second address.
    #[serde(default)]
    pub second: bool,
}
