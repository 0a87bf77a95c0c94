//! Records the work of the commands that fill volumes themselves, such as `restore`.

use blkrepl_api::events::EventKind;
use blkrepl_api::jobs::{JobState, JobView};
use blkrepl_api::request::{JobBegin, JobReport, SnapshotDelete};
use blkrepl_api::snapshots::PointName;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::jobs::{End, Import, JobOp, OwnSnapshot, Progress, Task};
use blkrepl_cluster::service::short_line;
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::NewEvent;
use tokio::sync::Mutex;

use super::JobRunner;
use super::attend::find;
use crate::operations::order::begin_job;
use crate::operations::snapshot;

pub(crate) async fn begin(runner: &JobRunner, request: &JobBegin) -> Result<JobView, Refusal> {
    /// Two equal requests must not take the same job for theirs.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let cluster = &runner.cluster;
    let state = cluster.state();
    check_level(&state, Level::JOBS, "record a job")?;
    let task = Task::Import(Import {
        volumes: request.fills.clone(),
        stopped: request.stops.iter().cloned().collect(),
        snapshot: request.snapshot.as_deref().map(|name| own_snapshot(&state, name)).transpose()?,
        node: request.is_local.then_some(cluster.config.id),
    });
    let _turn = ONE_AT_A_TIME.lock().await;
    cluster.submit(begin_job(task.clone(), request.command.clone())).await?;
    for name in &request.stops {
        runner
            .events
            .record(None, NewEvent::new(EventKind::ServiceChanged, format!("service {name} is to stop")));
    }
    let state = cluster.state();
    let own = state.jobs.running().filter(|job| job.order.task == task).last();
    let own =
        own.ok_or_else(|| RefusalKind::Overtaken.with("another command has taken its services over"))?;
    Ok(JobView::of(&state, own))
}

fn own_snapshot(state: &ClusterState, name: &str) -> Result<OwnSnapshot, Refusal> {
    let PointName { volumes, name } = name.parse()?;
    let ids = volumes.iter().map(|volume| Ok(find_volume(state, volume)?.id));
    Ok(OwnSnapshot { volumes: ids.collect::<Result<_, Refusal>>()?, name })
}

pub(crate) async fn report(runner: &JobRunner, request: &JobReport) -> Result<JobView, Refusal> {
    let cluster = &runner.cluster;
    let id = request.job;
    if cluster.state().jobs.last_id < id {
        cluster.catch_up().await?;
    }
    if find(&cluster.state(), id)?.order.task.import().is_none() {
        return Err(Refusal::invalid(format!("job {id} is the cluster's work, and takes no reports")));
    }
    let text = short_line(&request.text);
    let op = match request.state {
        JobState::Running | JobState::Stuck => {
            let left = 100 - usize::from(request.percent.min(100));
            let is_stalled = request.state == JobState::Stuck;
            JobOp::Beat(id, Box::new(Progress { left, text, is_stalled, ..Progress::default() }))
        }
        JobState::Done => JobOp::End(id, End::Done),
        JobState::Failed => JobOp::End(id, End::Failed(Refusal::failed(text))),
        JobState::Cancelled => JobOp::End(id, End::Cancelled("in its command".into())),
    };
    cluster.submit(ClusterOp::Job(op)).await?;
    let state = cluster.state();
    Ok(JobView::of(&state, find(&state, id)?))
}

impl JobRunner {
    /// Succeeds also if the snapshot is gone already.
    pub(super) async fn delete_snapshot(&self, own: &OwnSnapshot) -> Result<(), Refusal> {
        let state = self.cluster.state();
        let volumes =
            Vec::from_iter(own.volumes.iter().filter_map(|id| Some(state.volumes.get(id)?.name.clone())));
        if volumes.is_empty() {
            return Ok(());
        }
        let request = SnapshotDelete { volumes, name: own.name.clone(), ..SnapshotDelete::default() };
        match snapshot::delete(&self.ops, &request).await {
            Err(why) if why.kind != RefusalKind::NotFound => Err(why),
            _ => Ok(()),
        }
    }
}
