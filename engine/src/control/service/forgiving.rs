//! When failures stop counting against a node. Cluster state has no clock, so the leader times them from when it first
//! sees them.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{Nanos, NodeId};

use super::super::level::Level;
use super::super::state::ClusterState;
use super::op::ServiceOp;
use super::record::{FAILURE_WINDOW, Service};

/// First pause before a service is tried again for which no node is left. It doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_secs(30);
/// Longest such pause.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// See the module's head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Forgiving {
    /// For each service with failures: their sum, and since when that stands.
    seen: BTreeMap<String, (u32, Nanos)>,
}

impl Forgiving {
    /// What to propose now.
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
            let waits = service.enabled && !service.paused && service.run.is_none();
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
    (RETRY_MIN * (1 << retried.min(5))).min(RETRY_MAX)
}
