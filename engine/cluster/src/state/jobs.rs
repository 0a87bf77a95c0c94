//! Jobs: the records of long work that an operator has asked for.

use std::collections::BTreeSet;

use blkrepl_core::types::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::pools::Location;
use super::{ClusterState, VolumeRecord};
use crate::refusal::Refusal;
use crate::refused::Refused;
use crate::shared::Shared;
use crate::shared_map::SharedMap;

/// The most jobs that the leader carries out at one time. Commands may work on as many again.
pub const RUNNING_MAX: usize = 64;
/// So many jobs that have ended stay on record, and as many again that have filled volumes.
pub const ENDED_MAX: usize = 32;

/// For so many seconds after its drain, a node may be stopped at any moment. Later, it is taken to stay drained.
const STOP_WINDOW_S: u64 = 3600;

/// What a job is to achieve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// This drained node has no service and no primary.
    Drain(NodeId),
    /// A node has no replica, and each volume keeps its number of copies.
    EmptyNode {
        /// The node.
        node: NodeId,
        /// The pool that takes the replicas; `None`: the one with the same name.
        into: Option<String>,
    },
    /// The same for a pool.
    EmptyPool {
        /// The pool's name.
        pool: String,
        /// The nodes whose pool is meant; all if empty.
        nodes: BTreeSet<NodeId>,
        /// The pool that takes the replicas; `None`: the one with the same name.
        into: Option<String>,
    },
    /// The replicas spread over the zones, and the nodes are even.
    Rebalance {
        /// No replica moves.
        only_primaries: bool,
    },
    /// A node is no longer part of the cluster.
    Remove(Removal),
    /// This new volume holds its copy. Its primary does the work.
    Clone(VolumeId),
    /// Volumes hold what a command copies into them. If the command ends early, the leader tidies up.
    Import(Import),
}

/// The work of a command that fills volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The names of the volumes, which need not exist yet.
    pub volumes: Vec<String>,
    /// The services that are stopped meanwhile. A service leaves the set when anything else stops or starts it.
    pub stopped: BTreeSet<String>,
    /// The snapshot that the command makes, of which the volumes are clones. It goes when the job ends.
    pub snapshot: Option<OwnSnapshot>,
    /// The node on whose machine the command runs; `None` for another machine.
    #[serde(default)]
    pub node: Option<NodeId>,
}

/// A snapshot that only a job needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnSnapshot {
    /// The volumes that have it.
    pub volumes: Vec<VolumeId>,
    /// Its name.
    pub name: String,
}

/// How a node leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The node.
    pub node: NodeId,
    /// The operator says that the node will never come back.
    pub is_lost: bool,
    /// Its replicas go even if one may be the only right copy.
    pub discards_differing: bool,
    /// The node that gets its replicas; `None`: each volume loses a copy.
    pub heir: Option<Heir>,
}

/// The node that replaces another one, and where its new replicas lie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heir {
    /// The node.
    pub node: NodeId,
    /// The replicas may be files in the node's directory.
    pub as_file: bool,
    /// The pool that the operator has named.
    pub pool: Option<String>,
    /// The files or disks that the operator has named.
    pub disks: Vec<(VolumeId, String)>,
}

impl Task {
    /// The one node that the task is about.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Drain(node) | Self::EmptyNode { node, .. } | Self::Remove(Removal { node, .. }) => {
                Some(*node)
            }
            Self::EmptyPool { .. } | Self::Rebalance { .. } | Self::Clone(_) | Self::Import(_) => None,
        }
    }

    /// True if the task fills volumes. The others move replicas, primaries and services.
    #[must_use]
    pub fn fills(&self) -> bool {
        matches!(self, Self::Clone(_) | Self::Import(_))
    }

    /// What a command does in this task, if anything.
    #[must_use]
    pub fn import(&self) -> Option<&Import> {
        match self {
            Self::Import(import) => Some(import),
            _ => None,
        }
    }

    /// True if the task takes all replicas out of this pool of a node. Without a pool, the rest of the node is meant.
    #[must_use]
    pub fn empties(&self, node: NodeId, pool: Option<&str>) -> bool {
        match self {
            Self::EmptyNode { .. } | Self::Remove(_) => self.node() == Some(node),
            Self::EmptyPool { pool: name, nodes, .. } => {
                pool == Some(name) && (nodes.is_empty() || nodes.contains(&node))
            }
            Self::Drain(_) | Self::Rebalance { .. } | Self::Clone(_) | Self::Import(_) => false,
        }
    }
}

/// What a job waits for. The node that shows the job can ask how far that is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Awaited {
    /// This replica has to get in sync.
    Replica(VolumeId, NodeId),
    /// This service has to stop or to start.
    Service(String),
    /// The copy into this volume has to end.
    Clone(VolumeId),
}

/// How far a job is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The replicas, primaries and services that still have to move; or the percentage that is still to be copied.
    pub left: usize,
    /// What the job does or waits for.
    pub text: String,
    /// The subject of that text.
    pub awaited: Option<Awaited>,
    /// The job has not advanced for a long time.
    pub is_stalled: bool,
    /// Why the job cannot go on. It keeps trying.
    pub obstacle: Option<Refusal>,
}

/// How a job has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// Its task is achieved.
    Done,
    /// Its command has reported this obstacle, so its operator does not expect it to go on.
    Failed(Refusal),
    /// It was cancelled. The text completes "was cancelled".
    Cancelled(String),
}

/// The record of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its number, which is never reused.
    pub id: u64,
    /// What was asked, by whom, and when.
    pub order: Order,
    /// The most parts that were left at any time.
    pub parts: usize,
    /// How far it is.
    pub progress: Progress,
    /// `None` while it runs.
    pub end: Option<End>,
    /// In an import: how often its command has reported.
    #[serde(default)]
    pub reports: u64,
    /// In a rebalance: the volumes that were not in sync when it began, and for which it does not wait.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left_out: BTreeSet<VolumeId>,
}

/// What an operator has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The task.
    pub task: Task,
    /// The command, as one would type it.
    pub command: String,
    /// The user or client.
    pub by: String,
    /// The time, in seconds since 1970.
    pub time: u64,
}

impl Job {
    /// A job that begins in `state`.
    pub(crate) fn new(state: &ClusterState, id: u64, order: Order) -> Self {
        let mut left_out = BTreeSet::new();
        if matches!(order.task, Task::Rebalance { .. }) {
            left_out.extend(state.volumes.values().filter(|it| !state.is_settled(it)).map(|it| it.id));
        }
        Self { id, order, parts: 0, progress: Progress::default(), end: None, reports: 0, left_out }
    }

    pub(crate) fn advance(&mut self, progress: Progress) {
        self.parts = if self.order.task.fills() { 100 } else { self.parts.max(progress.left) };
        self.progress = progress;
    }
}

/// The jobs of a cluster, and what lasts of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Jobs {
    /// The jobs that run, apart from clones, and the last ones that have ended.
    pub all: Shared<Vec<Job>>,
    /// The clones that are being made. There may be thousands, and the planner has nothing to decide about them.
    pub clones: SharedMap<VolumeId, Job>,
    /// The id of the newest job.
    pub last_id: u64,
    /// The drained nodes that get no replica, even if a command names them.
    pub emptied: BTreeSet<NodeId>,
    /// The pools that a job has emptied, each with its node. The cluster's own work keeps out until the next
    /// `pool add`.
    pub emptied_pools: BTreeSet<(NodeId, String)>,
    /// The nodes that have not restarted since their drain, in the order of the drains, each with the drain's time.
    pub drained: Vec<(NodeId, u64)>,
    /// For how many seconds, at least, the replicas on a node have been away or failed. A new leader counts on from
    /// there. A node leaves this list when one of its replicas gets in sync.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outages: Vec<(NodeId, u64)>,
}

impl Jobs {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The seconds of a node's outage that are on record.
    pub(crate) fn outage(&self, node: NodeId) -> u64 {
        self.outages.iter().find(|(other, _)| *other == node).map_or(0, |(_, seconds)| *seconds)
    }

    /// The jobs that have not ended, apart from clones.
    pub fn running(&self) -> impl Iterator<Item = &Job> {
        self.all.iter().filter(|job| job.end.is_none())
    }

    /// The running jobs that move replicas, primaries or services.
    pub fn moving(&self) -> impl Iterator<Item = &Job> {
        self.running().filter(|job| !job.order.task.fills())
    }

    /// The jobs that `node undrain` cancels. A removal that began before the drain goes on, because that drain and its
    /// end are those of a reboot.
    pub fn ended_by_undrain(&self, node: NodeId) -> impl Iterator<Item = &Job> {
        let drains = self.all.iter().filter(move |job| job.order.task == Task::Drain(node));
        let drain = drains.map(|job| job.id).max();
        self.running().filter(move |job| {
            job.order.task.node() == Some(node)
                && !(matches!(job.order.task, Task::Remove(_)) && Some(job.id) < drain)
        })
    }

    /// All jobs on record, oldest first.
    #[must_use]
    pub fn listed(&self) -> Vec<&Job> {
        let mut all = Vec::from_iter(self.all.iter().chain(self.clones.values()));
        all.sort_by_key(|job| job.id);
        all
    }

    /// The job with this id, while it is on record.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Job> {
        self.all.iter().chain(self.clones.values()).find(|job| job.id == id)
    }

    /// True if this pool of a node is among the [emptied ones](Self::emptied_pools).
    #[must_use]
    pub fn has_emptied(&self, node: NodeId, pool: &str) -> bool {
        self.emptied_pools.contains(&(node, pool.into()))
    }

    /// The nodes that were drained shortly before `node`, and may be stopped at any moment. `now`: seconds since 1970.
    #[must_use]
    pub fn about_to_stop(&self, node: NodeId, now: u64) -> Vec<NodeId> {
        let earlier = self.drained.iter().take_while(|(other, _)| *other != node);
        earlier
            .filter(|(_, time)| now.saturating_sub(*time) < STOP_WINDOW_S)
            .map(|(other, _)| *other)
            .collect()
    }

    /// A node has restarted, or is no longer drained.
    pub(crate) fn forget_drain(&mut self, node: NodeId) {
        self.drained.retain(|(other, _)| *other != node);
    }

    /// True if a job has stopped this service, and starts it again when it ends.
    #[must_use]
    pub fn has_stopped(&self, service: &str) -> bool {
        self.running()
            .filter_map(|job| job.order.task.import())
            .any(|import| import.stopped.contains(service))
    }

    /// An operator or another job has stopped, started or deleted a service. So no earlier job starts it any more.
    pub(crate) fn release_service(&mut self, name: &str) {
        if !self.has_stopped(name) {
            return;
        }
        for job in self.all.iter_mut() {
            if let Task::Import(import) = &mut job.order.task {
                import.stopped.remove(name);
            }
        }
    }

    /// The removals of nodes that are under way.
    pub fn removals(&self) -> impl Iterator<Item = (&Job, &Removal)> {
        self.running().filter_map(|job| match &job.order.task {
            Task::Remove(removal) => Some((job, removal)),
            _ => None,
        })
    }

    /// True if a job was to remove this node, and none runs any more.
    pub(crate) fn has_given_up_removal(&self, node: NodeId) -> bool {
        let removes = |job: &Job| matches!(&job.order.task, Task::Remove(removal) if removal.node == node);
        self.all.iter().any(removes) && !self.running().any(removes)
    }

    /// Ends the [running](Self::running) jobs that `which` selects.
    pub fn end(&mut self, which: impl Fn(&Job) -> bool, end: &End) {
        for job in Vec::from_iter(self.running().filter(|job| which(job)).cloned()) {
            self.all.retain(|other| other.id != job.id);
            self.file(job, end.clone());
        }
    }

    /// Keeps the record of a job that has ended. A hundred clones must not push out the end of a node's removal.
    pub(crate) fn file(&mut self, job: Job, end: End) {
        let is_alike =
            |other: &Job| other.end.is_some() && other.order.task.fills() == job.order.task.fills();
        if self.all.iter().filter(|other| is_alike(other)).count() >= ENDED_MAX
            && let Some(oldest) = self.all.iter().position(is_alike)
        {
            self.all.remove(oldest);
        }
        self.all.push(Job { end: Some(end), ..job });
    }
}

impl ClusterState {
    /// Fails if a node, or this pool of it, must get no new replica.
    ///
    /// # Errors
    /// [`Refused::Busy`], with the way out.
    pub fn check_open(&self, node: NodeId, pool: Option<&str>) -> Result<(), Refused> {
        if let Some(job) = self.jobs.running().find(|job| job.order.task.empties(node, pool)) {
            let Job { id, order: Order { command, .. }, .. } = job;
            let name = self.node_label(node);
            let place = pool.map_or_else(|| name.clone(), |pool| format!("pool {pool} of {name}"));
            return Err(Refused::Busy(format!(
                "{place} gets no replica during job {id}, `{command}`; choose another place, or cancel that job"
            )));
        }
        if self.jobs.emptied.contains(&node) {
            let name = self.node_label(node);
            return Err(Refused::Busy(format!(
                "{name} was emptied, and gets no replica until `blkrepl node undrain {name}`"
            )));
        }
        Ok(())
    }

    /// As [`Self::check_open`], for the location of a new replica.
    ///
    /// # Errors
    /// [`Refused::Busy`], with the way out.
    pub fn check_open_at(&self, node: NodeId, location: Option<&Location>) -> Result<(), Refused> {
        self.check_open(node, location.and_then(Location::pool))
    }

    /// True if the replica on `node` has to move whatever else is called off: it is out of sync, its file is lost, or
    /// a job that runs empties its place.
    pub(crate) fn has_to_move(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        volume.member(node).is_none()
            || self.has_lost_file(volume.id, node)
            || self.jobs.running().any(|job| job.order.task.empties(node, self.pool_of(volume, node)))
    }

    /// The volumes whose moves only a job with this task has wanted. That job has ended.
    #[must_use]
    pub fn moves_left_by(&self, task: &Task) -> Vec<VolumeId> {
        let rebalances = |task: &Task| *task == Task::Rebalance { only_primaries: false };
        let takes_all = rebalances(task) && !self.jobs.running().any(|job| rebalances(&job.order.task));
        let is_left = |volume: &&VolumeRecord| {
            volume.relocation.is_some_and(|it| {
                (takes_all || task.empties(it.from, self.pool_of(volume, it.from)))
                    && !self.has_to_move(volume, it.from)
            })
        };
        self.volumes.values().filter(is_left).map(|volume| volume.id).collect()
    }

    /// The pools that count as [emptied](Jobs::emptied_pools) when a job with this task is done.
    #[must_use]
    pub fn pools_emptied_by(&self, task: &Task) -> BTreeSet<(NodeId, String)> {
        let Task::EmptyPool { pool, .. } = task else { return BTreeSet::new() };
        let nodes = self.pools.by_node.iter().filter(|(_, pools)| pools.contains_key(pool));
        nodes
            .filter(|(node, _)| task.empties(**node, Some(pool)))
            .map(|(node, _)| (*node, pool.clone()))
            .collect()
    }

    /// A copy of the state in which a job with this task runs too, under the id 0. For a dry run, and for a cluster
    /// that cannot record jobs yet.
    #[must_use]
    pub fn with_job(&self, task: Task) -> Self {
        let mut copy = self.clone();
        let order = Order { task, command: String::new(), by: String::new(), time: 0 };
        copy.jobs.all.push(Job::new(self, 0, order));
        copy
    }
}

/// A change of the jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobOp {
    /// Begins a job. It takes the place of an earlier job with the same aim.
    Begin(Box<Order>),
    /// Records how far a job is. Has no effect on a job that has ended.
    Report(u64, Box<Progress>),
    /// As [`Self::Report`], from the command of an import, which so shows that it still runs.
    Beat(u64, Box<Progress>),
    /// Ends a job, and starts the services that it has stopped. Has no effect on a job that has ended.
    End(u64, End),
    /// Calls off the [moves that a cancelled job has left](ClusterState::moves_left_by).
    CallOff(u64),
    /// Drains a node, and keeps new replicas away from it.
    Close(NodeId),
    /// Replaces [`Jobs::outages`].
    Outages(Vec<(NodeId, u64)>),
}
