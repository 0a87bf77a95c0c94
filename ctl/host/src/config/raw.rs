//! The keys of `node.toml` as serde reads them, unchecked. Values keep their positions, so that errors can name a line.
//!
//! The comment on a key is its row in docs/reference/config.md; see CONTRIBUTING.md#how-to-rewrite-the-references.

use std::collections::BTreeMap;
use std::path::PathBuf;

use blkrepl_cluster::NodeKind;
use serde::Deserialize;
use toml::Spanned;

use super::admin::AdminConfig;
use super::services::ServicesConfig;
use super::tls::TlsConfig;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawConfig {
    pub(super) node: RawNode,
    pub(super) listen: RawListen,
    #[serde(default)]
    pub(super) admin: AdminConfig,
    pub(super) services: Option<ServicesConfig>,
    #[serde(default)]
    pub(super) log: RawLog,
    pub(super) tls: Option<TlsConfig>,
    #[serde(default)]
    pub(super) timing: RawTiming,
    #[serde(default)]
    pub(super) nbd: RawNbd,
    #[serde(default)]
    pub(super) cluster: Vec<RawFounder>,
    #[serde(default)]
    pub(super) volume: BTreeMap<String, RawVolume>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawVolume {
    /// The file or block device that holds this node's replica of the volume NAME.
    /// Values: path. Default: the path recorded in `DIR/NAME.place`, or else `DIR/NAME.data`.
    pub(super) data: Option<Spanned<PathBuf>>,
    /// The file that holds the replica's metadata. It cannot be a block device.
    /// Values: path. Default: `DIR/NAME.meta`.
    pub(super) meta: Option<Spanned<PathBuf>>,
    /// The file or block device that holds the replica's snapshot space. It must be blank.
    /// Values: path. Default: in the replica's pool, or else beside its data file, or else beside its metadata.
    pub(super) store: Option<Spanned<PathBuf>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawNode {
    /// The node's id, unique in the cluster. Never give the same id to another node.
    /// Values: integer from 1. Default: required.
    pub(super) id: Spanned<u64>,
    /// The node's name, unique in the cluster.
    /// Values: name. Default: required.
    pub(super) name: Spanned<String>,
    /// A data node can hold replicas. A witness stores no volume data.
    /// Values: `data`, `witness`. Default: required.
    pub(super) kind: Spanned<NodeKind>,
    /// Holds the node's copy of the cluster state, and the files of its volumes.
    /// Values: path. Default: the directory of this file.
    pub(super) dir: Option<Spanned<PathBuf>>,
    /// Memory for the [checksums](docs/how-to/checksums.md#what-it-costs) that the node has read, for all volumes.
    /// Values: size, such as `"1GiB"`. Default: a 32nd of the memory, at least 256 MiB.
    pub(super) sums_cache: Option<Spanned<toml::Value>>,
    /// Keeps the cluster's [feature level](docs/how-to/upgrading.md#the-way-back) from rising above this one.
    /// Values: integer from 0. Default: no limit.
    pub(super) feature_level_max: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawListen {
    /// Listener for Raft, leases and calls between nodes.
    /// Values: address. Default: required.
    pub(super) control: Spanned<String>,
    /// Listener for replication.
    /// Values: address. Default: required.
    pub(super) peer: Spanned<String>,
    /// Listener for NBD clients over TCP.
    /// Values: address. Default: none.
    pub(super) nbd_tcp: Option<Spanned<String>>,
    /// Socket for NBD clients on this machine.
    /// Values: path. Default: `DIR/nbd.sock`.
    pub(super) nbd_unix: Option<Spanned<PathBuf>>,
    /// Socket for `blkrepl` commands.
    /// Values: path. Default: `DIR/admin.sock`.
    pub(super) admin: Option<Spanned<PathBuf>>,
    /// HTTP listener, without authentication. It serves [which node runs each
    /// service](docs/how-to/services.md#for-programs), the [metrics](docs/how-to/monitoring.md) and the [status
    /// page](docs/how-to/monitoring.md#in-a-browser).
    /// Values: address. Default: none.
    pub(super) http: Option<Spanned<String>>,
    /// The host at which other machines reach the ports of `control`, `peer` and `nbd_tcp`, for example behind NAT.
    /// Only for a file without a `[[cluster]]` list.
    /// Values: host. Default: none.
    pub(super) advertise: Option<Spanned<String>>,
    /// This machine's address on a [second network](docs/how-to/second-path.md). Other nodes use it, with the same
    /// ports, while the path to `control`, `peer` or `nbd_tcp` is down.
    /// Values: host. Default: none.
    pub(super) second: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLog {
    /// The usual [levels](docs/reference/logs.md#levels) of the node's log. They replace those of `BLKREPL_LOG`.
    /// Values: levels, such as `info,blkrepl_raft=debug`. Default: `BLKREPL_LOG`, or else `info`.
    pub(super) levels: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct RawTiming {
    /// Length of the [lease](docs/reference/config.md#lease) in a new cluster. `blkrepl cluster lease` changes it
    /// later.
    /// Values: 100 to 60000. Default: 1500.
    pub(super) lease_ms: Option<Spanned<u64>>,
    /// Time between renewals of the lease.
    /// Values: ms, up to half of `lease_ms`. Default: 400.
    pub(super) renew_ms: Option<Spanned<u64>>,
    /// Time between Raft heartbeats.
    /// Values: ms, up to half of `election_min_ms`. Default: 100.
    pub(super) heartbeat_ms: Option<Spanned<u64>>,
    /// Shortest Raft election timeout.
    /// Values: ms, below `election_max_ms`. Default: 400.
    pub(super) election_min_ms: Option<Spanned<u64>>,
    /// Longest Raft election timeout.
    /// Values: ms. Default: 800.
    pub(super) election_max_ms: Option<Spanned<u64>>,
    /// For how long after a volume's last write its write-intent marks stay. A write to a marked region does not wait
    /// for a metadata write. After a crash, the marked regions are compared. A volume with checksums and only one
    /// replica in sync keeps its marks for at most 10 s.
    /// Values: 10 to 600000. Default: 60000.
    pub(super) intent_keep_ms: Option<Spanned<u64>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct RawNbd {
    /// Maximum number of NBD connections to this node.
    /// Values: 1 to 65536. Default: 16384.
    pub(super) connections_max: Option<Spanned<u64>>,
    /// Maximum number of NBD connections from one IP address. All clients on this machine count as one address.
    /// Values: 1 to `connections_max`. Default: 4096.
    pub(super) connections_per_client_max: Option<Spanned<u64>>,
    /// Seconds after which the node closes a connection that has not finished its handshake.
    /// Values: 1 to 600. Default: 10.
    pub(super) handshake_timeout_s: Option<Spanned<u64>>,
    /// Seconds after which the node closes an [idle connection](docs/reference/config.md#idle-connections).
    /// Values: 0, or 10 to 604800. Default: 0 (never).
    pub(super) idle_timeout_s: Option<Spanned<u64>>,
    /// Users of this machine who, like operators, [need no
    /// certificate](docs/how-to/security.md#users-of-a-nodes-own-machine) to use volumes.
    /// Values: user names or user ids. Default: none.
    #[serde(default)]
    pub(super) local_users: Vec<User>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "the name or the number of a user")]
pub(super) enum User {
    Name(String),
    Number(u32),
}

impl User {
    pub(super) fn text(&self) -> String {
        match self {
            Self::Name(name) => name.clone(),
            Self::Number(uid) => uid.to_string(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFounder {
    /// The founder's id.
    /// Values: as `node.id`. Default: required.
    pub(super) id: Spanned<u64>,
    /// The founder's name.
    /// Values: as `node.name`. Default: required.
    pub(super) name: Spanned<String>,
    /// The founder's kind.
    /// Values: as `node.kind`. Default: required.
    pub(super) kind: Spanned<NodeKind>,
    /// The address at which other nodes reach the founder's `listen.control`.
    /// Values: address. Default: required.
    pub(super) control: Spanned<String>,
    /// The address at which other nodes reach the founder's `listen.peer`.
    /// Values: address. Default: required.
    pub(super) peer: Spanned<String>,
    /// The address at which NBD clients reach the founder. A mistake in this address is only logged.
    /// Values: address; the port is optional. Default: none.
    pub(super) nbd: Option<String>,
}
