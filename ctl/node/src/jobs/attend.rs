//! Begins the job of a command, and tells the command how far its job is.
//!
//! A command repeats its request until the reply lacks `again`, as in every release. The job does not depend on that.
//! But once a command has reported an obstacle, its job ends, because its operator does not expect it to go on.
//!
//! Below the feature level of jobs, nothing is recorded: each request has a planner of its own take the next steps.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::jobs::{JUST_BEGUN, JobProgress};
use blkrepl_api::services::ServiceView;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::jobs::{Awaited, ENDED_MAX, End, Job, JobOp, Progress, Task};
use blkrepl_cluster::planner::{Decision, Planner, Step};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_host::sync::lock;
use tokio::time::timeout;

use super::JobRunner;
use crate::operations::order::{begin_job, process};
use crate::operations::outcome::done;
use crate::operations::status::partial_status;
use crate::operations::volume::replicas::how_far;

/// How long a request waits for news of its job.
const NEWS_TIMEOUT: Duration = Duration::from_millis(500);
/// A command that has not asked for so long has ended.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// A request that comes later than this after the last one is a new command, if its job is cancelled or held up.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// For so long, a request from the same process is no new command. That process may have been suspended.
const PROCESS_TIMEOUT: Duration = Duration::from_hours(24);

/// What a command has to do with its job.
enum Attendance {
    /// It watches the recorded job with this id. The last request came from this process.
    Watches(u64, Option<i32>),
    /// It takes the steps itself.
    Works(Box<Planner>, Progress),
}

/// The commands that ask this node, by their words, each with the time of its last reply.
#[derive(Default)]
pub(super) struct Commands(Mutex<BTreeMap<String, (Instant, Attendance)>>);

impl Commands {
    /// The job that a command has watched, and whether the present request is of that same run of the command.
    fn get_watched(&self, command: &str) -> Option<(u64, bool)> {
        match *lock(&self.0).get(command)? {
            (_, Attendance::Watches(id, Some(last))) if process() == Some(last) => Some((id, true)),
            (at, Attendance::Watches(id, _)) if at.elapsed() < COMMAND_TIMEOUT => {
                Some((id, at.elapsed() < REPEAT_TIMEOUT))
            }
            _ => None,
        }
    }

    fn put(&self, command: &str, attendance: Attendance) {
        let mut all = lock(&self.0);
        all.retain(|_, (at, attendance)| match attendance {
            Attendance::Watches(..) => at.elapsed() < PROCESS_TIMEOUT,
            Attendance::Works(..) => at.elapsed() < COMMAND_TIMEOUT,
        });
        all.insert(command.into(), (Instant::now(), attendance));
    }

    fn take(&self, command: &str) -> Option<Attendance> {
        lock(&self.0).remove(command).filter(|(at, _)| at.elapsed() < COMMAND_TIMEOUT).map(|(_, it)| it)
    }
}

/// How far a command is.
pub(super) enum Stage {
    /// It has to ask again.
    Going(Done),
    /// Its job is done.
    Finished,
}

impl JobRunner {
    /// Goes on with a command whose job is on record. `None` if the command has to begin one.
    pub(super) async fn resume(&self, command: &str) -> Result<Option<Stage>, Refusal> {
        let state = self.cluster.state();
        let watched =
            self.commands.get_watched(command).and_then(|(id, is_same)| Some((is_same, state.jobs.get(id)?)));
        let own = watched.filter(|(is_same, job)| match &job.end {
            None => job.progress.obstacle.is_none() || *is_same,
            // Anything else that is done may have been undone since, and costs little to look at again.
            Some(End::Done) => matches!(job.order.task, Task::Remove(_)),
            Some(_) => *is_same,
        });
        // A command that is typed again gets a new job, if the old one is held up. Its obstacle may be gone.
        let other = || {
            state.jobs.moving().find(|job| job.order.command == command && job.progress.obstacle.is_none())
        };
        match own.map(|(_, job)| job).or_else(other) {
            Some(job) => self.attend(command, job.id).await.map(Some),
            None => Ok(None),
        }
    }

    /// For a dry run: fails if another job would keep this one from beginning.
    pub(super) fn try_begin(&self, command: &str, task: Task) -> Result<(), Refusal> {
        if self.cluster.state().level < Level::JOBS {
            return Ok(());
        }
        // An emptied node is closed before its job begins.
        let close = match task {
            Task::EmptyNode { node, .. } => Some(ClusterOp::Job(JobOp::Close(node))),
            _ => None,
        };
        self.cluster.judge_together(close.into_iter().chain([begin_job(task, command.into())]).collect())
    }

    /// Begins the job of a command.
    pub(super) async fn begin(self: &Arc<Self>, command: &str, task: Task) -> Result<Stage, Refusal> {
        if self.cluster.state().level < Level::JOBS {
            return self.work(command, task).await;
        }
        self.cluster.submit(begin_job(task, command.into())).await?;
        let state = self.cluster.state();
        let job = state.jobs.listed().into_iter().rfind(|job| job.order.command == command);
        let job =
            job.ok_or_else(|| RefusalKind::Overtaken.with("its job has ended already; repeat the command"))?;
        // At once, so that Ctrl-C can cancel it.
        self.commands.put(command, Attendance::Watches(job.id, process()));
        let text = format!(
            "job {0} has begun; it goes on without this command, until `blkrepl job cancel {0}`",
            job.id
        );
        Ok(Stage::Going(Done { job: Some(JobProgress::of(job)), ..Done::of_cluster(text).going() }))
    }

    /// True if an earlier request of this command has taken steps, in a cluster that cannot record jobs.
    pub(super) fn is_working_on(&self, command: &str) -> bool {
        let commands = lock(&self.commands.0);
        matches!(commands.get(command), Some((at, Attendance::Works(..))) if at.elapsed() < COMMAND_TIMEOUT)
    }

    /// The command of a job will not ask again.
    pub(super) fn forget(&self, job: &Job) {
        self.commands.take(&job.order.command);
    }

    /// Waits a moment for a change of a job, and returns its record.
    pub(super) async fn news(&self, id: u64) -> Result<Job, Refusal> {
        let mut states = self.cluster.control.cluster_state();
        let before = states.borrow().jobs.get(id).cloned();
        let is_news = |state: &Arc<ClusterState>| {
            state.jobs.get(id).is_none_or(|job| job.end.is_some() || Some(job) != before.as_ref())
        };
        let _in_time = timeout(NEWS_TIMEOUT, states.wait_for(is_news)).await.is_ok();
        let job = find(&self.cluster.state(), id)?.clone();
        if job.end.is_none() {
            let goes_on = |why| format!("{why}. Job {id} goes on when the cluster has a leader again");
            self.cluster.check_current().await.map_err(|why| why.reworded(goes_on))?;
        }
        Ok(job)
    }

    async fn attend(&self, command: &str, id: u64) -> Result<Stage, Refusal> {
        // Only a request that comes after the obstacle shows that the command is still there to report it.
        let held = self.cluster.state().jobs.get(id).filter(|job| job.progress.obstacle.is_some()).cloned();
        let obstacle = held.as_ref().and_then(|job| job.progress.obstacle.clone());
        let job = match held {
            Some(job) => job,
            None => self.news(id).await?,
        };
        if job.end.is_some() || obstacle.is_some() {
            self.forget(&job);
        }
        if let Some(end) = &job.end {
            return outcome(id, end).map(|()| Stage::Finished);
        }
        if let Some(obstacle) = obstacle {
            self.cluster.submit(ClusterOp::Job(JobOp::End(id, End::Failed(obstacle.clone())))).await?;
            return Err(obstacle);
        }
        let text = match job.progress.obstacle {
            Some(_) => format!("job {id} cannot go on"),
            None => self.words(&job.progress, true).await,
        };
        self.commands.put(command, Attendance::Watches(id, process()));
        Ok(Stage::Going(Done { job: Some(JobProgress::of(&job)), ..Done::of_cluster(text).going() }))
    }

    /// What a job does, with the present figures of what it waits for. The sentence about a service may quote its
    /// programs, so it needs `may_quote`.
    pub(super) async fn words(&self, progress: &Progress, may_quote: bool) -> String {
        let state = self.cluster.state();
        match &progress.awaited {
            Some(Awaited::Replica(volume, node)) => {
                let status = partial_status(&self.ops, &[*volume]).await;
                let node = state.node_label(*node);
                // The planner's text tells of a node that does not answer.
                let answers = status.nodes.iter().any(|it| it.name == node && it.reachable);
                let mut replicas = status.volumes.iter().flat_map(|view| &view.replicas);
                let replica = replicas.find(|it| answers && it.node == node);
                progress.text.clone() + &replica.map(|replica| how_far(&status, replica)).unwrap_or_default()
            }
            Some(Awaited::Service(name)) if may_quote => {
                let service = state.services.by_name.get(name);
                service.map_or(progress.text.clone(), |service| {
                    ServiceView::of(&state, name, service).sentence()
                })
            }
            _ if progress.text.is_empty() => JUST_BEGUN.into(),
            _ => progress.text.clone(),
        }
    }

    /// One decision about a task that no job has on record, as if a job had it. Returns the state with that job, too.
    async fn decide_alone(&self, planner: &mut Planner, task: &Task) -> (Arc<ClusterState>, Arc<Decision>) {
        let state = Arc::new(self.cluster.state().with_job(task.clone()));
        let needs = planner.needs(&state).unwrap_or_default();
        let decision = self.decide(planner, &state, &needs).await;
        (state, Arc::new(decision))
    }

    /// What the planner says of a task now: `true` if it is achieved. Fails for an obstacle that does not pass.
    pub(super) async fn is_achieved(&self, task: &Task) -> Result<bool, Refusal> {
        let (_, decision) = self.decide_alone(&mut Planner::for_one_job(), task).await;
        match decision.reports.first() {
            Some(JobOp::Report(_, progress)) => progress.obstacle.clone().map_or(Ok(false), Err),
            other => Ok(matches!(other, Some(JobOp::End(..)))),
        }
    }

    /// Takes the next steps of a task in a cluster that cannot record jobs.
    async fn work(self: &Arc<Self>, command: &str, task: Task) -> Result<Stage, Refusal> {
        self.cluster.check_current().await?;
        let (mut planner, mut progress) = match self.commands.take(command) {
            Some(Attendance::Works(planner, progress)) => (planner, progress),
            _ => (Box::new(Planner::for_one_job()), Progress::default()),
        };
        let (state, decision) = self.decide_alone(&mut planner, &task).await;
        match decision.reports.first() {
            Some(JobOp::End(..)) => return Ok(Stage::Finished),
            Some(JobOp::Report(_, reported)) => progress = (**reported).clone(),
            _ => {}
        }
        if let Some(obstacle) = progress.obstacle {
            return Err(obstacle);
        }
        self.act(&mut planner, &state, &decision).await;
        if task.node().is_some_and(|node| !self.cluster.state().nodes.contains_key(&node)) {
            return Ok(Stage::Finished);
        }
        let text = self.words(&progress, true).await;
        self.commands.put(command, Attendance::Works(planner, progress));
        // A reply that names another epoch than the last one has the caller ask again at once.
        let going = match decision.steps.iter().find_map(Step::volume) {
            Some(volume) => done(&self.cluster, volume, text),
            None => Done::of_cluster(text),
        };
        Ok(Stage::Going(going.going()))
    }
}

/// Fails unless a job has achieved its task.
pub(super) fn outcome(id: u64, end: &End) -> Result<(), Refusal> {
    match end {
        End::Done => Ok(()),
        End::Failed(why) => Err(why.clone()),
        End::Cancelled(why) => Err(Refusal::failed(format!("job {id} was cancelled {why}"))),
    }
}

/// The job with this id.
pub(super) fn find(state: &ClusterState, id: u64) -> Result<&Job, Refusal> {
    state.jobs.get(id).ok_or_else(|| {
        let why = if (1..=state.jobs.last_id).contains(&id) {
            format!("job {id} has ended, and only the last {ENDED_MAX} such jobs stay on record")
        } else {
            format!("no job {id} is on record")
        };
        RefusalKind::NotFound.with(format!("{why}; see `blkrepl job list`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::order::ordered_by;

    #[test]
    fn a_job_that_is_forgotten_is_not_called_unknown() {
        let mut state = ClusterState::default();
        state.jobs.last_id = 40;
        assert!(find(&state, 40).unwrap_err().text.starts_with("job 40 has ended"));
        assert!(find(&state, 41).unwrap_err().text.starts_with("no job 41"));
    }

    #[tokio::test]
    async fn a_command_that_was_suspended_is_no_new_command() {
        let commands = Commands::default();
        let earlier = Instant::now().checked_sub(REPEAT_TIMEOUT).unwrap();
        lock(&commands.0).insert("rebalance".into(), (earlier, Attendance::Watches(4, Some(7))));
        for (process, is_same) in [(Some(7), true), (Some(8), false), (None, false)] {
            let watched = ordered_by(String::new(), process, async { commands.get_watched("rebalance") });
            assert_eq!(watched.await, Some((4, is_same)), "{process:?}");
        }
    }
}
