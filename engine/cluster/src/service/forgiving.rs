//! Decides when the failures of a service stop counting against a node. The cluster state has no clock, so the leader
//! measures the age of failures from when it first sees them.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::types::{Nanos, NodeId};

use crate::level::Level;
use crate::state::ClusterState;
use crate::state::services::op::ServiceOp;
use crate::state::services::record::{FAILURE_WINDOW, Service};

/// First pause before retrying a service that has no node left to run on. It doubles with each further failure.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Longest pause before retrying a service that has no node left to run on.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The leader's timers for forgiving the failures of services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Forgiving {
    /// For each service with failures: their total count, and when the leader first saw that count.
    seen: BTreeMap<String, (u32, Nanos)>,
}

impl Forgiving {
    /// The `Forgive` commands that are due: for failures that have aged out, and for services that wait for a retry.
    pub(super) fn decide(
        &mut self,
        state: &ClusterState,
        is_alive: impl Fn(NodeId) -> bool,
        now: Nanos,
    ) -> Vec<ServiceOp> {
        let before = std::mem::take(&mut self.seen);
        let counts = |service: &Service| state.level >= Level::REJOINING && !service.failures.is_empty();
        let mut ops = Vec::new();
        for (name, service) in state.services.by_name.iter().filter(|(_, service)| counts(service)) {
            let sum =
                service.failures.values().fold(0, |sum: u32, failures| sum.wrapping_add(failures.count));
            let since = before.get(name).filter(|(seen, _)| *seen == sum).map_or(now, |(_, since)| *since);
            self.seen.insert(name.clone(), (sum, since));
            let aged = now.since(since).as_secs() >= FAILURE_WINDOW;
            let has_node = || state.services.hosts.iter().any(|n| state.may_run(service, *n) && is_alive(*n));
            let waits = service.enabled && !state.services.leaves_alone(service) && service.run.is_none();
            let retries = waits && now.since(since) >= pause(service) && (service.stranded || !has_node());
            let due = service.failures.iter().filter(|(_, failures)| aged || retries && failures.barred);
            let nodes: Vec<_> = due.map(|(node, failures)| (*node, failures.count)).collect();
            if !nodes.is_empty() {
                ops.push(ServiceOp::Forgive { name: name.clone(), nodes, aged });
            }
        }
        ops
    }
}

/// How long a service that no node may run waits for its next try.
fn pause(service: &Service) -> Duration {
    let most = service.failures.values().map(|failures| failures.count).max().unwrap_or(0);
    let retried = most.saturating_sub(service.spec.restarts + 1);
    (RETRY_INTERVAL_MIN * (1 << retried.min(5))).min(RETRY_INTERVAL_MAX)
}
