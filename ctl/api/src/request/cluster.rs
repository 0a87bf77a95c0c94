//! Requests about the whole cluster, its services, clients and notifications, and about the log.

use std::collections::BTreeMap;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::security::{Access, ClientRole};
use crate::services::ServiceAction;
use crate::time::parse_period;

/// The state of the cluster, its nodes, volumes and services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Status {}

/// Like `Status`, for monitoring: waits for slow nodes and for volumes that are changing their primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PatientStatus {
    /// Longest wait, in milliseconds.
    pub wait_ms: u64,
}

/// Like `Status`, but with only some volumes, and without the health. Its cost does not grow with the other volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PartialStatus {
    /// Names of volumes. Those that do not exist are left out.
    #[serde(default)]
    pub volumes: Vec<String>,
}

/// Which node answers, and which other nodes a client with a role can ask.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Hello {}

/// The reply to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Greeting {
    /// Name of the node.
    pub node: String,
    /// It holds a lease.
    pub has_quorum: bool,
    /// The control address of each node that takes requests, by name.
    pub nodes: BTreeMap<String, String>,
    /// The name of the sender, if it is a client with a role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

/// A host says that it runs. The reply is false if the node has no quorum, so that the host should ask another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Heartbeat {
    /// A number that is the same for all senders on one machine, and differs between machines; `null`: the sender's IP
    /// address tells the machines apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<u32>,
}

/// Which hosts the asked node misses. It calls no other node, so a driver may ask several times a second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuietHosts {}

/// The reply to [`QuietHosts`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HeardHosts {
    /// The asked node holds a lease.
    pub has_quorum: bool,
    /// It is the Raft leader.
    pub leads: bool,
    /// The milliseconds since each host's last heartbeat has reached the leader. Empty on other nodes.
    pub quiet_ms: BTreeMap<String, u64>,
}

/// All services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Services {}

/// Have every node examine itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Doctor {}

/// Change a service. The answer does not wait for a start or stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// Name of the service.
    pub name: String,
    /// What to do.
    pub action: ServiceAction,
}

/// Turn maintenance mode on or off for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Maintenance {
    /// Whether the mode is to be on.
    pub on: bool,
}

/// Configure where notifications of failures are sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NotifySet {
    /// The new settings, which replace all earlier settings.
    pub settings: Box<blkrepl_cluster::notify::Settings>,
}

/// The channels of notifications, without their secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NotifyShow {}

/// What operators have asked for and the status does not show, with the secrets of the notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Intent {}

/// Waits until the node knows every change that was answered before, by whichever node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CatchUp {}

/// The reply to [`CatchUp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaughtUp {
    /// Why the node's view may be out of date all the same; `null` if it is current.
    pub outdated: Option<String>,
    /// The cluster's feature level; 0 from a node that does not know level 13.
    #[serde(default)]
    pub feature_level: u32,
}

/// The last events of any node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EventsOf {
    /// Name of the node.
    pub node: String,
}

/// Turn notifications off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NotifyOff {}

/// Send a test notification from the asked node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NotifyTest {}

/// The asked node's events with a sequence number above `after`. With `follow`, new events are streamed too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Events {
    /// Sequence number to start after.
    #[serde(default)]
    pub after: u64,
    /// Keep streaming new events.
    #[serde(default)]
    pub follow: bool,
}

/// The entries of the cluster's history with a sequence number above `after`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct History {
    /// Sequence number to start after.
    #[serde(default)]
    pub after: u64,
}

/// Change what the asked node logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Log {
    /// A level (off, error, warn, info, debug, trace), or levels of modules, such as `blkrepl_nbd=debug`.
    #[serde(default)]
    pub levels: Option<String>,
    /// How long the new levels apply, up to 30d [default: 1h].
    #[arg(long = "for", value_name = "TIME", requires = "levels", value_parser = parse_period)]
    #[serde(default)]
    pub for_s: Option<u64>,
}

/// Have the asked node read its config file again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ConfigReload {}

/// The path of the asked node's config file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {}

/// Change the cluster over to TLS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Secure {}

/// Like `Secure`, and also restrict access without a certificate to chosen users of a node's own machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CheckLocalUsers {}

/// Replace the cluster's certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rotate {
    /// Proceed even if that locks out clients with a certificate of the old authority.
    #[serde(default)]
    pub force: bool,
}

/// Add a client and issue its certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClientAdd {
    /// Name of the client.
    pub client: String,
    /// The client's access rights, by volume name.
    #[serde(default)]
    pub volumes: BTreeMap<String, Access>,
    /// Seconds for which the client's certificate is valid; `null`: no expiry.
    #[serde(default)]
    pub valid_s: Option<u64>,
    /// An existing client of this name gets a new key, and keeps its volumes.
    #[serde(default)]
    pub replace: bool,
    /// Which requests the client may send; `null`: none, or with `replace` those that it might before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ClientRole>,
    /// The client's public key in PEM form; `null`: the node makes a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// All clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Clients {}

/// Give a client a role with only some of its present rights. It keeps its certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClientSet {
    /// Name of the client.
    pub client: String,
    /// The role.
    pub role: ClientRole,
}

/// Remove a client, which ends its access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClientRemove {
    /// Name of the client.
    pub client: String,
}

/// Change the cluster's lease length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetLease {
    /// Milliseconds.
    pub ms: u64,
}
