//! Services: programs, mounts, addresses or virtual machines that run on one node at a time (docs/how-to/services.md).
//! Pure.
//!
//! - `state/services` has what the cluster state holds, and the commands;
//! - `relations`: what follows from `after`, `with`, `nodes` and failures;
//! - `placer`: the leader's part, which needs to know who is alive; `forgiving`: when failures stop counting.
//!
//! Why no two nodes run one service [R28]:
//!
//! 1. A node runs a service only for a [`Run`] that its applied state names, and only before [`lease_end`]. Within
//!    [`FENCE_TIME`] after that it has ended the service, or its watchdog has reset the machine.
//! 2. A run is assigned only while the service has none. Only a live migration adds a second run.
//! 3. A run leaves the state when its node reports its end. The node never starts that run again.
//! 4. Or the leader lets the run lapse, when every lease of its node is over, plus [`GRACE`] and [`FENCE_TIME`].
//!    From that decision until the run has left the state, the node gets no lease.
//!
//! A service that runs on every node is one such service for each node (`state/services/every_node.rs`). Maintenance
//! mode only withholds starts and stops; it changes none of the four points.
//!
//! A new incarnation of a node ends no run: the programs of a service outlive the node's process.

mod forgiving;
mod placer;
mod relations;
#[cfg(test)]
mod tests;

use blkrepl_core::types::Nanos;

use crate::lease::LeaseSnapshot;
pub use crate::state::services::every_node::base_name;
pub use crate::state::services::hooks::SnapshotHooks;
pub use crate::state::services::ocf::OcfAgent;
pub use crate::state::services::op::{Progress, ServiceOp};
pub use crate::state::services::record::{
    Author, Failures, HISTORY_MAX, PastRun, Phase, Run, Service, Services, short_line,
};
pub use crate::state::services::spec::{HealthCheck, Probe, ServiceAddress, ServiceSpec, Step, VolumeUse};
pub use crate::state::services::{FENCE_TIME, GRACE, SERVICES_MAX};
pub use placer::Placer;

/// When the node's right to run services ends: [`GRACE`] after the end of its lease. `None` before the first grant.
///
/// Read the cluster state *after* `lease`: the result is valid only for the runs that such a state assigns to the node.
#[must_use]
pub fn lease_end(lease: &LeaseSnapshot) -> Option<Nanos> {
    (lease.until > Nanos(0)).then(|| lease.until.after(GRACE))
}
