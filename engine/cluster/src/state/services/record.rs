//! What the cluster state holds about services. Times are seconds since 1970, by the clock of the reporting node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use blkrepl_core::types::{LogIndex, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::FENCE_TIME;
use super::spec::{RESTARTS_MAX, ServiceSpec};
use crate::level::Level;
use crate::refused::Refused;
use crate::shared::Shared;

/// How many past runs are remembered per service.
pub const HISTORY_MAX: usize = 10;
/// Longest stored reason for the end of a run, in bytes.
pub(crate) const REASON_BYTES_MAX: usize = 300;
/// A failure counts against the service's `restarts` limit for this many seconds.
pub(crate) const FAILURE_WINDOW: u64 = 3600;
/// Longest pause before a restart.
const RESTART_PAUSE_MAX_MS: u64 = 30_000;

/// All services of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    /// The services that run on one node, including the instances of those in `every_node`.
    pub by_name: Shared<BTreeMap<String, Service>>,
    /// The nodes that offer to run services.
    pub hosts: BTreeSet<NodeId>,
    /// For nodes with a slow watchdog: the seconds by which it may fire later than [`FENCE_TIME`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slow_fences: BTreeMap<NodeId, u8>,
    /// The services that run on every node. They have no runs or failures themselves; their instances do.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub every_node: BTreeMap<String, Service>,
    /// When maintenance mode was turned on for the whole cluster; `None` while it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<u64>,
}

/// One service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's description.
    pub spec: ServiceSpec,
    /// The operator wants the service to run.
    pub enabled: bool,
    /// Maintenance mode: the cluster does not check, start or stop the service.
    pub paused: bool,
    /// The current run, if any.
    pub run: Option<Run>,
    /// The run on the target of a live migration. It becomes [`run`](Self::run) when the current run ends.
    pub incoming: Option<Run>,
    /// The volumes that were made shared for the live migration. They stop being shared when it ends.
    pub shared: Vec<VolumeId>,
    /// The node to which the service, or its group, was last assigned. The service starts there again if it can.
    pub home: Option<NodeId>,
    /// The node of the last run, if that run did not stop in an orderly way: the service's volumes may still be
    /// attached to that node.
    pub former: Option<NodeId>,
    /// The node to which the service is being moved.
    pub target: Option<NodeId>,
    /// The service stays down: it may not run on its group's node, and the leader found no live node to move the group
    /// to.
    pub stranded: bool,
    /// The service's failures on each node, until they are reset or age out.
    pub failures: BTreeMap<NodeId, Failures>,
    /// Node and time of the recent failures, which count against `restarts`; oldest first.
    pub recent: VecDeque<(NodeId, u64)>,
    /// How long the next run waits before it starts, if it is on the same node as the last run.
    pub pause_ms: u64,
    /// Past runs, newest first.
    pub history: VecDeque<PastRun>,
    /// For an instance of a service that runs on every node: the instance's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_on: Option<NodeId>,
}

/// One node's right to run a service, from one start to the next stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The log index of the command that assigned the run to its node.
    pub id: LogIndex,
    /// Its node.
    pub node: NodeId,
    /// The phase that the run has reached.
    pub phase: Phase,
    /// How long the node waits before the start.
    pub pause_ms: u64,
    /// When the run finished starting.
    pub started: Option<u64>,
    /// Why the run has to end. The run is stopped once the services that name its service in `after` have stopped.
    pub ending: Option<String>,
    /// Who has worded `ending`; `None` below [`Level::REASONS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
}

/// Who has worded the reason for the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Author {
    /// The cluster. Any user may read the reason.
    Cluster,
    /// The service's supervisor, which may quote a program, and so a password.
    Supervisor,
}

/// The lifecycle phase of a service's run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The run's node is to start the service.
    Starting,
    /// The target node of a live migration has attached the volumes, and is ready to receive the virtual machine.
    Prepared,
    /// The service has started, and has passed its first health check.
    Running,
    /// The run's node is to stop the service.
    Stopping,
}

/// The failures of a service on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// How often the service has failed on the node.
    pub count: u32,
    /// The service has failed more than `restarts` times in short succession. The node may not run it until an operator
    /// resets the failures or the leader forgives them.
    pub barred: bool,
}

/// A run that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PastRun {
    /// The name of its node.
    pub node: String,
    /// When the run finished starting; `None` if it never did.
    pub started: Option<u64>,
    /// When the run ended; `None` if its node was lost and could not report that.
    pub ended: Option<u64>,
    /// Why it ended.
    pub reason: String,
    /// The run was ended by force, without an orderly stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forced: bool,
    /// Who has worded `reason`; `None` below [`Level::REASONS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
}

impl Services {
    /// All runs, each with its service and the service's name.
    pub fn runs(&self) -> impl Iterator<Item = (&String, &Service, &Run)> {
        self.by_name.iter().flat_map(|(name, service)| service.runs().map(move |run| (name, service, run)))
    }

    /// The runs of one node.
    pub fn runs_on(&self, node: NodeId) -> impl Iterator<Item = (&String, &Service, &Run)> {
        self.runs().filter(move |(_, _, run)| run.node == node)
    }

    /// True if the cluster does not check, start or stop `service`: it is paused, or maintenance mode is on.
    #[must_use]
    pub fn leaves_alone(&self, service: &Service) -> bool {
        service.paused || self.maintenance.is_some()
    }

    /// Fails while no service may start, stop or move.
    ///
    /// # Errors
    /// [`Refused::Maintenance`].
    pub fn check_no_maintenance(&self) -> Result<(), Refused> {
        self.maintenance.map_or(Ok(()), |_| Err(Refused::Maintenance))
    }

    /// The time that a node has, after its service lease has expired, to stop its services or be reset by its watchdog.
    #[must_use]
    pub fn fence_time(&self, node: NodeId) -> Duration {
        FENCE_TIME + Duration::from_secs(self.slow_fences.get(&node).copied().unwrap_or(0).into())
    }

    /// Removes all references to a node that leaves the cluster. The node must have no run.
    pub(crate) fn forget(&mut self, node: NodeId, name: &str) {
        self.hosts.remove(&node);
        self.slow_fences.remove(&node);
        self.by_name.retain(|_, service| service.only_on != Some(node));
        for service in self.by_name.values_mut().chain(self.every_node.values_mut()) {
            service.failures.remove(&node);
            // Keep the node's name if it is the only entry of `nodes`, because an empty list would allow every node.
            if service.spec.nodes.iter().any(|other| other != name) {
                service.spec.nodes.retain(|other| other != name);
            }
        }
    }
}

impl Service {
    /// The service's current run, then the run on the target of a live migration.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.run.iter().chain(&self.incoming)
    }

    pub(crate) fn runs_mut(&mut self) -> impl Iterator<Item = &mut Run> {
        self.run.iter_mut().chain(&mut self.incoming)
    }

    /// True if the service has started and is not ending. Also true for a virtual machine that has just migrated.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.started.is_some() && run.ending.is_none())
    }

    /// True if the service has failed too often on this node.
    #[must_use]
    pub fn is_barred(&self, node: NodeId) -> bool {
        self.failures.get(&node).is_some_and(|failures| failures.barred)
    }

    pub(crate) fn count_failure(&mut self, node: NodeId, time: u64) {
        // If a restart fails before the service is up, earlier failures do not age out: the service was not healthy in
        // between, however long the start took.
        let fails_again = self.run.as_ref().is_some_and(|run| run.started.is_none() && run.pause_ms > 0);
        // Age out only this node's failures, because the times of other nodes come from other clocks.
        self.recent.retain(|(on, at)| fails_again || *on != node || time.abs_diff(*at) < FAILURE_WINDOW);
        if self.recent.len() > RESTARTS_MAX as usize {
            self.recent.pop_front();
        }
        let before = self.recent.iter().filter(|(on, _)| *on == node).count();
        self.recent.push_back((node, time));
        self.pause_ms = (1000 << before.min(5)).min(RESTART_PAUSE_MAX_MS);
        let failures = self.failures.entry(node).or_default();
        failures.count = failures.count.saturating_add(1);
        failures.barred |= before >= self.spec.restarts as usize;
    }

    /// Forgets the failures on `node`, or on all nodes.
    pub(crate) fn reset(&mut self, node: Option<NodeId>) {
        let stays = |on: NodeId| node.is_some_and(|node| node != on);
        self.failures.retain(|on, _| stays(*on));
        self.recent.retain(|(on, _)| stays(*on));
        if !self.home.is_some_and(stays) {
            self.pause_ms = 0;
        }
        self.stranded = false;
    }

    pub(crate) fn remember(&mut self, run: PastRun) {
        self.history.push_front(run);
        self.history.truncate(HISTORY_MAX);
    }
}

impl Run {
    pub(crate) fn new(id: LogIndex, node: NodeId, pause_ms: u64) -> Self {
        Self { id, node, phase: Phase::Starting, pause_ms, started: None, ending: None, author: None }
    }

    /// Marks the run as ending. Only the first reason is kept, as one short line.
    pub(crate) fn end(&mut self, level: Level, author: Author, reason: &str) {
        if self.ending.is_none() {
            self.ending = Some(short_line(reason));
            self.author = (level >= Level::REASONS).then_some(author);
        }
    }
}

/// Truncates a reason and replaces its control characters, for storing in the cluster state.
#[must_use]
pub fn short_line(reason: &str) -> String {
    reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ")
}
