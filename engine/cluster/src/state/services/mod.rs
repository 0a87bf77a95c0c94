//! What the cluster state holds about services.
//!
//! `spec`: what an operator describes, with `ocf` for the steps that are resource agents, and `hooks` for what happens
//! around a snapshot; `record`: runs and failures; `every_node`: the services that run on every node; `op`: the
//! commands that change them.

pub(crate) mod every_node;
pub(crate) mod hooks;
pub(crate) mod ocf;
pub(crate) mod op;
pub(crate) mod record;
pub(crate) mod spec;

use std::time::Duration;

/// A node may run services for this long after its lease has ended, so that an election or a restart of the node's
/// process stops no service. This extended lease is the service lease.
pub const GRACE: Duration = Duration::from_secs(2);
/// The time that a node has, after its service lease has expired, to stop its services or be reset by its watchdog.
pub const FENCE_TIME: Duration = Duration::from_secs(3);
/// Maximum number of services in a cluster. A service that runs on every node counts once, and once more for each node.
pub const SERVICES_MAX: usize = 1024;
/// The same below [`Level::MANY_VOLUMES`](crate::Level::MANY_VOLUMES).
pub(crate) const FIRST_SERVICES_MAX: usize = 128;
