//! `job list`, `job watch` and `job cancel`.

use blkrepl_api::jobs::{JobProgress, JobView};
use blkrepl_api::request::JobCancel;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::jobs::{End, JobOp, Task};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty};

use super::attend::{find, outcome};
use super::{JobRunner, drain};
use crate::operations::clone;
use crate::operations::order::user;

pub(crate) fn list(state: &ClusterState) -> Vec<JobView> {
    state.jobs.listed().into_iter().map(|job| JobView::of(state, job)).collect()
}

/// Waits a moment for a job. A job that is held up goes on, because its command is not the one that watches.
pub(crate) async fn watch(runner: &JobRunner, id: u64) -> Result<Done, Refusal> {
    if runner.cluster.state().jobs.last_id < id {
        runner.cluster.catch_up().await?;
    }
    let job = runner.news(id).await?;
    let done = match &job.end {
        Some(end) => outcome(id, end)
            .map(|()| Done::of_cluster(format!("job {id}, `{}`, is done", job.order.command)))?,
        None => Done::of_cluster(runner.words(&job.progress, false).await).going(),
    };
    let state = runner.cluster.state();
    // Like `node drain`, this succeeds only if the node can be stopped.
    if let (Task::Drain(node), Some(End::Done)) = (&job.order.task, &job.end)
        && state.duties.get(node) == Some(&Duty::Drained)
    {
        drain::conclude(runner, &state.node_label(*node), false).await?;
    }
    Ok(Done { job: Some(JobProgress::of(&job)), ..done })
}

pub(crate) async fn cancel(runner: &JobRunner, request: &JobCancel) -> Result<Done, Refusal> {
    let id = request.job;
    let cluster = &runner.cluster;
    if find(&cluster.state(), id)?.end.is_none() {
        cluster.submit(ClusterOp::Job(JobOp::End(id, End::Cancelled(format!("by {}", user()))))).await?;
    }
    let state = cluster.state();
    let job = find(&state, id)?;
    if request.own {
        runner.forget(job);
    }
    if !matches!(job.end, Some(End::Cancelled(_))) {
        return Err(RefusalKind::NotFound.with(format!("job {id} has ended already; see `blkrepl job list`")));
    }
    let mut text = format!("job {id} is cancelled");
    let moves = state.moves_left_by(&job.order.task).len();
    match &job.order.task {
        Task::Clone(id) => {
            if let Some(volume) = state.volumes.get(id).filter(|volume| volume.unfinished().is_some()) {
                clone::job::tidy(&runner.ops, *id).await;
                text += &format!("; `blkrepl volume delete {}` removes the unfinished volume", volume.name);
            }
        }
        Task::Import(import) => {
            text += "; if its command still runs, that ends within seconds, and tells what is left";
            if let Some(snapshot) = &import.snapshot
                && let Err(why) = runner.delete_snapshot(snapshot).await
            {
                text += &format!(". Its snapshot {} stays: {why}", snapshot.name);
            }
        }
        _ if moves == 0 => {}
        // Whoever types Ctrl-C may only want the terminal back, and must not lose hours of copying.
        _ if request.own => {
            text += &format!(
                "; the moves of replicas that have begun ({moves}) go on, unless you type `blkrepl job cancel {id}`"
            );
        }
        _ => {
            cluster.submit(ClusterOp::Job(JobOp::CallOff(id))).await?;
            text += &format!("; the moves of replicas that have begun ({moves}) are given up");
        }
    }
    if let Some(node) = job.order.task.node().filter(|node| !state.does_full_part(*node)) {
        text += &format!("; {0} serves nothing new until `blkrepl node undrain {0}`", state.node_label(node));
    }
    Ok(Done { job: Some(JobProgress::of(job)), ..Done::of_cluster(text) })
}
