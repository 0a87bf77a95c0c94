//! The requests of the admin socket, and the values that they carry.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use blkrepl_core::types::Durability;
use serde::{Deserialize, Serialize};

use crate::refusal::{Refusal, RefusalKind};
use crate::settings::{SettingsChange, SharingWord};
use crate::{is_false, security, services, verify};

/// Longest request line in bytes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// A request to a node's admin socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Everything: [`crate::StatusView`].
    Status {},
    /// Like `Status`, for monitoring: waits for slow nodes and for volumes that are changing their primary.
    PatientStatus {
        /// Longest wait, in milliseconds.
        wait_ms: u64,
    },
    /// All services. Answer: a list of [`services::ServiceView`].
    Services {},
    /// Why a volume is served or not, and what would happen if a node died: [`crate::why::WhyView`].
    Why {
        /// Name.
        volume: String,
        /// Explain only this node.
        #[serde(default)]
        node: Option<String>,
    },
    /// Have every node examine itself: [`crate::facts::Survey`].
    Doctor {},
    /// Change a service. The answer does not wait for a start or stop.
    Service {
        /// Its name.
        name: String,
        /// What to do.
        action: services::ServiceAction,
    },
    /// Configure where notifications of failures are sent.
    NotifySet {
        /// The new settings, which replace all earlier settings.
        settings: Box<blkrepl_cluster::notify::Settings>,
    },
    /// The channels of notifications, without their secrets.
    NotifyShow {},
    /// Turn notifications off.
    NotifyOff {},
    /// Send a message from the asked node.
    NotifyTest {},
    /// Events above `after`; with `follow` as they happen.
    Events {
        /// Sequence number to start after.
        #[serde(default)]
        after: u64,
        /// Keep streaming new events.
        #[serde(default)]
        follow: bool,
    },
    /// Change what the asked node logs. Answer: [`crate::LevelsView`].
    Log {
        /// The new log levels; `null`: leave them unchanged.
        #[serde(default)]
        levels: Option<String>,
        /// Seconds for which the new levels apply; `null`: an hour.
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
        /// Confirms the handover to DRBD, which is the only supported target.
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
    /// Like `Secure`, and also restrict access without a certificate to chosen users of a node's own machine.
    CheckLocalUsers {},
    /// Replace the cluster's certificate authority.
    Rotate {
        /// Proceed even if that locks out clients with a certificate of the old authority.
        #[serde(default)]
        force: bool,
    },
    /// Add a client and issue its certificate. Answer: [`security::ClientFiles`].
    ClientAdd(security::NewClient),
    /// All clients. Answer: a list of [`security::ClientView`].
    Clients {},
    /// Remove a client, which ends its access.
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
    /// Start comparing the copies of a volume. The answer, a [`verify::VerifyView`], does not wait for the result.
    Verify(verify::VerifyRequest),
    /// Stop a verification. Answer: [`verify::VerifyView`].
    VerifyStop {
        /// Name.
        volume: String,
    },
    /// Show the progress or result of a verification. Answer: [`verify::VerifyView`].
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
    /// Recreate this node's replica.
    VolumeRecreate {
        /// Name.
        volume: String,
        /// Remove files that exist.
        #[serde(default)]
        discard_data: bool,
        /// Compare the replica with the primary, and copy only the blocks that differ.
        #[serde(default, skip_serializing_if = "is_false")]
        compare: bool,
        /// Proceed even if a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
    },
    /// Make the asked node primary.
    Promote {
        /// Name.
        volume: String,
        /// Promote the node even if its replica is not in sync.
        #[serde(default)]
        force: bool,
        /// Promote the node even if its resync did not finish.
        #[serde(default)]
        discard_inconsistent: bool,
    },
    /// Leave a volume without a primary until the next promotion.
    Demote {
        /// Name.
        volume: String,
    },
    /// Move the primary role to another node.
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
    /// Invite a new node. Answer: [`crate::Invited`].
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
    /// Let a node come back with a new store: [`crate::Invited`].
    NodeRejoin {
        /// Its name.
        node: String,
        /// Seconds for which the token is valid; `null`: an hour.
        #[serde(default)]
        valid_s: Option<u64>,
    },
    /// The tokens that are valid. Answer: a list of [`security::TokenView`].
    Tokens {},
    /// Revoke a join token.
    TokenRevoke {
        /// The name of the node that it is for.
        node: String,
    },
    /// Remove a node from the cluster. This request and the following ones may take several steps, and are then sent
    /// again: see [`crate::Done::again`].
    NodeRemove {
        /// Its name.
        node: String,
        /// Confirms that the node is gone for good.
        #[serde(default)]
        lost: bool,
        /// Proceed even if a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// Only check the request, and report what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
    /// Give a node's replicas and its vote to another node, and remove the old node.
    NodeReplace {
        /// Name of the old one.
        node: String,
        /// Name of the new one.
        by: String,
        /// Confirms that the old node is gone for good.
        #[serde(default)]
        lost: bool,
        /// Proceed even if a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// Create the replica as a file in the node's directory, although other replicas are on disks.
        #[serde(default, skip_serializing_if = "is_false")]
        as_file: bool,
    },
    /// Move what is served on a node away, so that it can be serviced.
    NodeDrain {
        /// Its name.
        node: String,
    },
    /// End a drain, so that the node may serve again.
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
        /// Overwrite the node's disk, whatever it holds.
        #[serde(default)]
        overwrite: bool,
        /// Create the replica as a file in the node's directory, although other replicas are on disks.
        #[serde(default, skip_serializing_if = "is_false")]
        as_file: bool,
        /// Proceed even if a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        copy_differing: bool,
    },
    /// Take a replica out of a volume.
    ReplicaRemove {
        /// Name of the volume.
        volume: String,
        /// Name of the node.
        on: String,
        /// Proceed even if a verification has found that the copies differ.
        #[serde(default, skip_serializing_if = "is_false")]
        discard_differing: bool,
        /// Only check the request, and report what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
    /// Delete a volume and the files of its replicas.
    VolumeDelete {
        /// Its name.
        volume: String,
        /// Confirms that the node with the last good copy is gone for good.
        #[serde(default, skip_serializing_if = "is_false")]
        lost: bool,
        /// Only check the request, and report what would be done.
        #[serde(default, skip_serializing_if = "is_false")]
        dry_run: bool,
    },
}

/// Who may send a request, and whether it leaves an audit line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Changes nothing. Users who may look can send it, and get the reply without the secrets named here.
    Look(Secrets),
    /// Changes nothing, but needs an operator.
    Inspect,
    /// Needs an operator, and leaves an audit line.
    Change,
}

/// Where a reply holds the commands of services, which may contain passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// Nowhere.
    None,
    /// The reply is a [`crate::StatusView`].
    InStatus,
    /// The reply is a list of [`services::ServiceView`].
    InServices,
}

impl Request {
    /// Who may send this request, and whether it leaves an audit line.
    pub fn policy(&self) -> Policy {
        match self {
            Self::Status {} | Self::PatientStatus { .. } => Policy::Look(Secrets::InStatus),
            Self::Services {} => Policy::Look(Secrets::InServices),
            Self::Why { .. } | Self::Events { .. } | Self::Clients {} | Self::VerifyShow { .. } => {
                Policy::Look(Secrets::None)
            }
            Self::NotifyShow {} | Self::Tokens {} | Self::Doctor {} | Self::Log { levels: None, .. } => {
                Policy::Inspect
            }
            Self::Log { levels: Some(_), .. }
            | Self::Service { .. }
            | Self::NotifySet { .. }
            | Self::NotifyOff {}
            | Self::NotifyTest {}
            | Self::VolumeCreate { .. }
            | Self::VolumeAdopt(_)
            | Self::VolumeRelease { .. }
            | Self::VolumeSet { .. }
            | Self::Secure {}
            | Self::CheckLocalUsers {}
            | Self::Rotate { .. }
            | Self::ClientAdd(_)
            | Self::ClientRemove { .. }
            | Self::VolumeResize { .. }
            | Self::Verify(_)
            | Self::VerifyStop { .. }
            | Self::VolumeRename { .. }
            | Self::VolumeRecreate { .. }
            | Self::Promote { .. }
            | Self::Demote { .. }
            | Self::Move { .. }
            | Self::Detach { .. }
            | Self::SetLease { .. }
            | Self::NodeAdd { .. }
            | Self::NodeRejoin { .. }
            | Self::TokenRevoke { .. }
            | Self::NodeRemove { .. }
            | Self::NodeReplace { .. }
            | Self::NodeDrain { .. }
            | Self::NodeUndrain { .. }
            | Self::ReplicaAdd { .. }
            | Self::ReplicaRemove { .. }
            | Self::VolumeDelete { .. } => Policy::Change,
        }
    }
}

/// A request to create a volume from an existing file or disk, keeping its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Adoption {
    /// Name.
    pub volume: String,
    /// The file or disk.
    pub adopt: NodePath,
    /// Paths of the replicas on other nodes. A node that is not named uses the path from its node.toml.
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
}
