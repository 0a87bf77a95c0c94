//! What cluster state holds of services. Times are seconds since 1970, as the reporting node had them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{LogIndex, NodeId, VolumeId};

use super::FENCE_TIME;
use super::spec::{RESTARTS_MAX, ServiceSpec};

/// Past runs that are remembered of a service.
pub(super) const HISTORY_MAX: usize = 10;
/// Longest reason that is remembered, in bytes.
pub(super) const REASON_BYTES_MAX: usize = 300;
/// Failures count against `restarts` for so many seconds.
pub(super) const FAILURE_WINDOW: u64 = 3600;
/// Longest pause before a restart.
const RESTART_PAUSE_MAX_MS: u64 = 30_000;

/// All services of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    /// The services.
    pub by_name: BTreeMap<String, Service>,
    /// The nodes that offer to run services.
    pub hosts: BTreeSet<NodeId>,
    /// The seconds that the watchdogs of some nodes may be late.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slow_fences: BTreeMap<NodeId, u8>,
}

/// One service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// What it is.
    pub spec: ServiceSpec,
    /// The operator wants it to run.
    pub enabled: bool,
    /// Nothing checks, starts or stops it.
    pub paused: bool,
    /// Who runs it.
    pub run: Option<Run>,
    /// The target of a live migration. It becomes [`run`](Self::run) when that ends.
    pub incoming: Option<Run>,
    /// Volumes that are shared only for that migration.
    pub shared: Vec<VolumeId>,
    /// Where it, or its group, was assigned last. It starts there again if it can.
    pub home: Option<NodeId>,
    /// The node of its last run, if that did not stop in order: its volumes may still be attached there.
    pub former: Option<NodeId>,
    /// Where an operator moves it.
    pub target: Option<NodeId>,
    /// It may not run where its group is, and the group does not move for it.
    pub stranded: bool,
    /// Failures since the last reset.
    pub failures: BTreeMap<NodeId, Failures>,
    /// The failures of the last hour: where and when, oldest first.
    pub recent: VecDeque<(NodeId, u64)>,
    /// The pause before the next run, if that is on the same node.
    pub pause_ms: u64,
    /// Past runs, newest first.
    pub history: VecDeque<PastRun>,
}

/// One node's right to run a service, from one start to the next stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Log index of its assignment.
    pub id: LogIndex,
    /// Its node.
    pub node: NodeId,
    /// How far it is.
    pub phase: Phase,
    /// How long the node waits before the start.
    pub pause_ms: u64,
    /// When it had started.
    pub started: Option<u64>,
    /// Why it has to end. It is stopped once the services after it have ended.
    pub ending: Option<String>,
}

/// How far a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Its node is to start it.
    Starting,
    /// The target of a live migration has its volumes.
    Prepared,
    /// It has passed its first check.
    Running,
    /// Its node is to stop it.
    Stopping,
}

/// The failures of a service on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// How many.
    pub count: u32,
    /// There were too many within an hour: the node does not get the service until they are forgiven.
    pub barred: bool,
}

/// A run that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRun {
    /// The name of its node.
    pub node: String,
    /// When it had started, if it got so far.
    pub started: Option<u64>,
    /// When it ended, if its node could say so.
    pub ended: Option<u64>,
    /// Why it ended.
    pub reason: String,
    /// It was ended by force, and not stopped in order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forced: bool,
}

impl Services {
    /// All runs, each with its service and that one's name.
    pub fn runs(&self) -> impl Iterator<Item = (&String, &Service, &Run)> {
        self.by_name.iter().flat_map(|(name, service)| service.runs().map(move |run| (name, service, run)))
    }

    /// The runs of one node.
    pub fn runs_on(&self, node: NodeId) -> impl Iterator<Item = (&String, &Service, &Run)> {
        self.runs().filter(move |(_, _, run)| run.node == node)
    }

    /// What a node has, after its service lease, to end its services or be reset.
    #[must_use]
    pub fn fence_time(&self, node: NodeId) -> Duration {
        FENCE_TIME + Duration::from_secs(self.slow_fences.get(&node).copied().unwrap_or(0).into())
    }

    /// Why a volume has to stay as it is called: a service has it.
    #[must_use]
    pub fn refusal(&self, volume: &str) -> Option<String> {
        let uses = |service: &Service| service.spec.volumes.iter().any(|used| used.name == volume);
        let (name, _) = self.by_name.iter().find(|(_, service)| uses(service))?;
        Some(format!("service {name} uses volume {volume}; delete or update the service first"))
    }

    /// Forgets a node that has no run and leaves the cluster.
    pub(in super::super) fn forget(&mut self, node: NodeId, name: &str) {
        self.hosts.remove(&node);
        self.slow_fences.remove(&node);
        for service in self.by_name.values_mut() {
            service.failures.remove(&node);
            // An empty list would allow all.
            if service.spec.nodes.iter().any(|other| other != name) {
                service.spec.nodes.retain(|other| other != name);
            }
        }
    }
}

impl Service {
    /// Its run, then that of a migration's target.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.run.iter().chain(&self.incoming)
    }

    pub(in super::super) fn runs_mut(&mut self) -> impl Iterator<Item = &mut Run> {
        self.run.iter_mut().chain(&mut self.incoming)
    }

    /// It runs, and is to go on. A domain that has just migrated does, too.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.started.is_some() && run.ending.is_none())
    }

    /// It failed too often on this node.
    #[must_use]
    pub fn is_barred(&self, node: NodeId) -> bool {
        self.failures.get(&node).is_some_and(|failures| failures.barred)
    }

    pub(in super::super) fn count_failure(&mut self, node: NodeId, time: u64) {
        // Slow starts that fail in a row are no time of health.
        let fails_again = self.run.as_ref().is_some_and(|run| run.started.is_none() && run.pause_ms > 0);
        // Another node's clock says nothing here.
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

    pub(in super::super) fn remember(&mut self, run: PastRun) {
        self.history.push_front(run);
        self.history.truncate(HISTORY_MAX);
    }
}

impl Run {
    pub(in super::super) fn new(id: LogIndex, node: NodeId, pause_ms: u64) -> Self {
        Self { id, node, phase: Phase::Starting, pause_ms, started: None, ending: None }
    }

    /// It has to end. The first reason stays, as one short line.
    pub(in super::super) fn end(&mut self, reason: &str) {
        self.ending.get_or_insert_with(|| short_line(reason));
    }
}

/// A reason as it is remembered.
pub(in super::super) fn short_line(reason: &str) -> String {
    reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ")
}
