//! Services: what runs on one node at a time, beside its volumes (docs/services.md). Pure.
//!
//! - `spec`: what an operator describes; `record`: what cluster state holds; `op`: the commands;
//! - `relations`: what follows from `after`, `with`, `nodes` and failures;
//! - `placer`: the leader's part, which needs to know who is alive; `forgiving`: when failures stop counting.
//!
//! Why no two nodes run one service [R28]:
//!
//! 1. A node runs a service only for a [`Run`] that its applied state names, and only before [`lease_end`]. Within
//!    [`FENCE_TIME`] after that it has ended the service, or its watchdog has reset the machine.
//! 2. A run is assigned only while the service has none. A live migration alone adds a second one.
//! 3. A run leaves the state when its node reports its end. The node never starts that run again.
//! 4. Or the leader lets it lapse, when every lease of its node is over, with [`GRACE`] and [`FENCE_TIME`] on top.
//!    From that judgement until the run has left the state, the node gets no lease.
//!
//! A new incarnation of a node ends no run: the programs of a service outlive the node's process.

mod forgiving;
mod op;
mod placer;
mod record;
mod relations;
mod spec;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::types::Nanos;

use super::lease::LeaseSnapshot;

pub use op::{Progress, ServiceOp};
pub use placer::Placer;
pub(super) use record::short_line;
pub use record::{Failures, PastRun, Phase, Run, Service, Services};
pub use spec::{Address, Check, Probe, ServiceSpec, Step, VolumeUse};

/// A service lease outlasts the node's lease by this, so that an election or a restart of the node ends no service.
pub const GRACE: Duration = Duration::from_secs(2);
/// What a node has, after its service lease, to end its services or be reset.
pub const FENCE_TIME: Duration = Duration::from_secs(3);
/// Most services of a cluster.
pub const SERVICES_MAX: usize = 128;

/// The end of the service lease that comes with a node's lease; `None` before the first grant.
///
/// It covers the runs of a state that is read *after* `lease`.
#[must_use]
pub fn lease_end(lease: &LeaseSnapshot) -> Option<Nanos> {
    (lease.until > Nanos(0)).then(|| lease.until.after(GRACE))
}
