//! Jobs, and the wishes of volumes, as a status shows them.

use blkrepl_cluster::jobs::{End, Job, Task};
use blkrepl_cluster::{ClusterState, VolumeRecord};
use serde::{Deserialize, Serialize};

use crate::Refusal;
use crate::table::{table, word};
use crate::verify::date;

/// What a job does that has not reported yet.
pub const JUST_BEGUN: &str = "has just begun";

/// The state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It advances, or waits for something that is under way.
    Running,
    /// It cannot go on, or has not advanced for a long time. It keeps trying.
    Stuck,
    /// It has achieved its task.
    Done,
    /// It has ended with the error that its command has reported.
    Failed,
    /// It was cancelled.
    Cancelled,
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobProgress {
    /// The job's number.
    pub id: u64,
    /// The replicas, primaries and services that have to move; 0 until the leader has counted them. A job that
    /// fills volumes has 100 parts.
    pub parts: usize,
    /// Those of them that are done.
    pub parts_done: usize,
}

/// A job, as `job list --json` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobView {
    /// Its number, and how far it is.
    #[serde(flatten)]
    pub progress: JobProgress,
    /// The command that has begun it.
    pub command: String,
    /// The user or client who has given that command.
    pub by: String,
    /// When it began, in seconds since 1970.
    pub begun: u64,
    /// The node that it drains, empties or removes, while that node exists.
    pub node: Option<String>,
    /// True if it takes that node out of the cluster.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub removes_node: bool,
    /// The node on whose machine its command runs, if the job needs that command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs_on: Option<String>,
    /// The volumes that it fills.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The services that it has stopped, and starts again when it ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<String>,
    /// `running`, `stuck`, `done`, `failed` or `cancelled`.
    pub state: JobState,
    /// What it does, what it waits for, or how it has ended.
    pub text: String,
    /// Why it cannot go on, or has failed.
    pub error: Option<Refusal>,
}

impl JobProgress {
    /// The figures of a job.
    pub fn of(job: &Job) -> Self {
        let left = if job.end == Some(End::Done) { 0 } else { job.progress.left };
        Self { id: job.id, parts: job.parts, parts_done: job.parts.saturating_sub(left) }
    }
}

impl JobView {
    /// The view of a job.
    pub fn of(state: &ClusterState, job: &Job) -> Self {
        let progress = &job.progress;
        let is_stuck = progress.obstacle.is_some() || progress.is_stalled;
        let (word, text, error) = match &job.end {
            None if progress.text.is_empty() => (JobState::Running, JUST_BEGUN.into(), None),
            None if is_stuck => (JobState::Stuck, progress.text.clone(), progress.obstacle.clone()),
            None => (JobState::Running, progress.text.clone(), None),
            Some(End::Done) => (JobState::Done, "is done".into(), None),
            Some(End::Failed(why)) => (JobState::Failed, why.text.clone(), Some(why.clone())),
            Some(End::Cancelled(why)) => (JobState::Cancelled, format!("was cancelled {why}"), None),
        };
        let (volumes, stopped) = match &job.order.task {
            Task::Clone(id) => (Vec::from_iter(state.volumes.get(id).map(|it| it.name.clone())), Vec::new()),
            Task::Import(import) if job.end.is_none() => {
                (import.volumes.clone(), import.stopped.iter().cloned().collect())
            }
            Task::Import(import) => (import.volumes.clone(), Vec::new()),
            _ => Default::default(),
        };
        let name = |node| Some(state.nodes.get(&node)?.name.clone());
        Self {
            progress: JobProgress::of(job),
            command: job.order.command.clone(),
            by: job.order.by.clone(),
            begun: job.order.time,
            node: job.order.task.node().and_then(name),
            removes_node: matches!(job.order.task, Task::Remove(_)),
            runs_on: job.order.task.import().and_then(|import| name(import.node?)),
            volumes,
            stopped,
            state: word,
            text,
            error,
        }
    }

    /// The job in a sentence, such as ``job 3, `rebalance` ``.
    pub fn title(&self) -> String {
        format!("job {}, `{}`", self.progress.id, self.command)
    }
}

/// `blkrepl job list`.
pub fn list(jobs: &[JobView]) -> String {
    let row = |job: &JobView| {
        let JobProgress { id, parts, parts_done } = job.progress;
        let done = format!("{parts_done}/{parts}");
        vec![id.to_string(), word(job.state), done, date(job.begun), job.by.clone(), job.command.clone()]
    };
    let mut out =
        table(&["JOB", "STATE", "DONE", "BEGUN", "BY", "COMMAND"], &Vec::from_iter(jobs.iter().map(row)));
    let told = jobs.iter().filter(|job| !matches!(job.state, JobState::Done | JobState::Cancelled));
    out.extend(told.map(|job| format!("  job {}: {}\n", job.progress.id, job.text)));
    for job in jobs.iter().filter(|job| !job.stopped.is_empty()) {
        out += &format!("  job {} has stopped these services: {}\n", job.progress.id, job.stopped.join(", "));
    }
    out
}

/// What an operator wants of a volume's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WishView {
    /// The number of replicas.
    pub copies: usize,
    /// The only pool in which the cluster may put a replica; `null`: any.
    pub pool: Option<String>,
    /// The nodes that an operator has named. The cluster chooses the others, and replaces one whose replica is lost.
    pub nodes: Vec<String>,
    /// The volume is from an earlier release, so its `nodes` are those that it had, whoever has chosen them.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub inferred: bool,
}

impl WishView {
    /// `None` while the cluster records no wishes.
    pub fn of(state: &ClusterState, volume: &VolumeRecord) -> Option<Self> {
        let wish = volume.wish.as_ref()?;
        let nodes = wish.nodes.iter().map(|node| state.node_label(*node)).collect();
        Some(Self { copies: wish.copies, pool: wish.pool.clone(), nodes, inferred: wish.is_inferred })
    }

    /// True if it names exactly these nodes, one for each copy.
    pub fn names(&self, nodes: &[String]) -> bool {
        nodes.len() == self.copies
            && self.nodes.len() == self.copies
            && self.nodes.iter().all(|it| nodes.contains(it))
    }

    /// The wish in words.
    pub fn words(&self) -> String {
        let mut text = copies_text(self.copies);
        text.extend(self.pool.as_ref().map(|pool| format!(" in pool {pool}")));
        text.extend((!self.nodes.is_empty()).then(|| format!(", on {}", self.nodes.join(", "))));
        text
    }
}

/// A number of copies in words.
pub fn copies_text(copies: usize) -> String {
    if copies == 1 { "1 copy".into() } else { format!("{copies} copies") }
}
