//! The checked config of a node, and the defaults of its timing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use blkrepl_cluster::{NodeAddrs, NodeKind};
use blkrepl_core::types::NodeId;
use blkrepl_nbd::ConnectionLimits;

use super::address::Address;
use super::admin::AdminConfig;
use super::services::ServicesConfig;
use super::tls::TlsConfig;

/// Lease length of a new cluster, in milliseconds.
pub const LEASE_MS_DEFAULT: u64 = 1500;
/// Time between two lease renewals, in milliseconds.
pub const RENEW_MS_DEFAULT: u64 = 400;
/// Time between two Raft heartbeats, in milliseconds.
pub const HEARTBEAT_MS_DEFAULT: u64 = 100;
/// Shortest election timeout, in milliseconds.
pub const ELECTION_MIN_MS_DEFAULT: u64 = 400;
/// Longest election timeout, in milliseconds.
pub(super) const ELECTION_MAX_MS_DEFAULT: u64 = 800;
pub(super) const INTENT_KEEP_MS_DEFAULT: u64 = 60_000;

/// A founder: one of the nodes that form a new cluster, as listed under `[[cluster]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FounderConfig {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// The address at which other nodes reach this node's control plane.
    pub control: Address,
    /// The address at which other nodes reach this node for replication.
    pub peer: Address,
    /// The node's NBD address, to which other nodes refer clients while this node is primary. May be empty.
    pub nbd: String,
}

/// Paths of one volume's files, where they differ from `DIR/NAME.data` and `DIR/NAME.meta`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredPaths {
    /// Data file or block device.
    pub data: Option<PathBuf>,
    /// Metadata file.
    pub meta: Option<PathBuf>,
    /// File or block device of the snapshot space.
    pub store: Option<PathBuf>,
}

/// The timing of leases and of Raft: the section `[timing]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Lease length of a new cluster.
    pub lease: Duration,
    /// Time between renewals.
    pub renew: Duration,
    /// Time between Raft heartbeats.
    pub heartbeat: Duration,
    /// Shortest and longest election timeout.
    pub election: (Duration, Duration),
    /// For how long intent bits outlast the last write.
    pub intent_keep: Duration,
}

/// Limits on NBD clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NbdLimits {
    /// The maximum number of connections, in total and per client.
    pub connections: ConnectionLimits,
    /// Timeout for the NBD handshake.
    pub handshake_timeout: Duration,
    /// Timeout for an idle connection; `None`: no timeout.
    pub idle_timeout: Option<Duration>,
}

/// The whole of `node.toml`, checked, with absolute paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The path of the config file.
    pub file: PathBuf,
    /// This node's id.
    pub id: NodeId,
    /// This node's name.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// The node's directory, which holds its state.
    pub dir: PathBuf,
    /// The bytes of checksums that the node keeps in memory.
    pub sums_cache: Option<u64>,
    /// The feature level above which this node does not let the cluster rise.
    pub feature_level_max: Option<u32>,
    /// The listen address of the control plane.
    pub control: Address,
    /// The listen address for replication.
    pub peer: Address,
    /// The host of the second address, an IPv6 address in brackets; `None`: the node has one address.
    pub second: Option<String>,
    /// NBD over TCP; `None`: not served.
    pub nbd_tcp: Option<Address>,
    /// NBD over a unix socket.
    pub nbd_unix: PathBuf,
    /// Admin socket.
    pub admin: PathBuf,
    /// Who may use the admin socket.
    pub admin_access: AdminConfig,
    /// The address of the HTTP server (metrics, status page, health checks); `None`: no HTTP server.
    pub http: Option<Address>,
    /// The section `[services]`; `None`: this node runs no services.
    pub services: Option<ServicesConfig>,
    /// The usual levels of the node's log; `None`: those of `BLKREPL_LOG`.
    pub log_levels: Option<String>,
    /// The timing of leases and of Raft.
    pub timing: Timing,
    /// Limits on NBD clients.
    pub nbd: NbdLimits,
    /// Local users, by name or uid, who may use NBD without a certificate even though they are not operators.
    pub local_users: Vec<String>,
    /// The section `[tls]`.
    pub tls: TlsConfig,
    /// The nodes that form a new cluster, sorted by id. Without a `[[cluster]]` list, only this node.
    pub founders: Vec<FounderConfig>,
    /// Whether the file has a `[[cluster]]` list. A file written by `init --listen` or `join` has none.
    pub has_list: bool,
    /// The `[volume.NAME]` sections, by name.
    pub volumes: BTreeMap<String, ConfiguredPaths>,
}

impl NodeConfig {
    /// Where other machines reach this node.
    pub fn addrs(&self) -> NodeAddrs {
        self.founders.iter().find(|f| f.id == self.id).map(|me| self.addrs_of(me)).unwrap_or_default()
    }

    /// Where a founder is reached. Only a node's own file names its second address.
    pub fn addrs_of(&self, founder: &FounderConfig) -> NodeAddrs {
        NodeAddrs {
            control: founder.control.to_string(),
            peer: founder.peer.to_string(),
            nbd: founder.nbd.clone(),
            second: if founder.id == self.id {
                self.second.clone().unwrap_or_default()
            } else {
                Default::default()
            },
        }
    }

    /// Paths of a volume's data and metadata on this node.
    pub fn volume_paths(&self, volume: &str) -> (PathBuf, PathBuf) {
        let given = self.volumes.get(volume);
        let path = |given: Option<&PathBuf>, ending: &str| {
            given.cloned().unwrap_or_else(|| self.dir.join(format!("{volume}.{ending}")))
        };
        (path(given.and_then(|v| v.data.as_ref()), "data"), path(given.and_then(|v| v.meta.as_ref()), "meta"))
    }

    /// Warnings about `nbd` addresses in the `[[cluster]]` list that are missing or malformed. These are not errors, so
    /// that existing config files stay valid.
    pub fn doubts(&self) -> Vec<String> {
        let file = self.file.display();
        let doubt = |founder: &FounderConfig| {
            let name = &founder.name;
            let nbd = &founder.nbd;
            if nbd.is_empty() {
                let is_served = founder.id == self.id && self.nbd_tcp.is_some();
                return is_served
                    .then(|| format!("{file}: the [[cluster]] entry of {name} has no `nbd` address"));
            }
            // Clients accept an address without a port, so this check does too.
            let read = nbd.parse::<Address>().or_else(|why| format!("{nbd}:10809").parse().map_err(|_| why));
            read.err().map(|why| format!("{file}: `nbd` in the [[cluster]] entry of {name}: {why}"))
        };
        self.founders.iter().filter_map(doubt).collect()
    }
}
