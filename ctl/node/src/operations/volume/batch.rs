//! One step of a command that works through all volumes of a node, such as `node drain`.

use std::time::Duration;

use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::ClusterState;
use blkrepl_replicas::crowd;
use tokio::time::Instant;

/// A cluster with many volumes works on at least so many in each step.
const BATCH_MIN: usize = 64;
/// It works through all its volumes in so many steps, unless these take too long.
const STEPS_MAX: usize = 8;
/// A step begins no job after this time, so that its answer comes before the command line gives up.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// How many volumes one step works on. Each step asks all nodes for their status, which is too dear to do for each of a
/// thousand volumes. A small cluster takes one volume at a time, so that the progress names each.
pub(crate) fn size(state: &ClusterState) -> usize {
    if state.has_many_volumes() { BATCH_MIN.max(state.volumes.len().div_ceil(STEPS_MAX)) } else { 1 }
}

/// Runs the jobs of a step that has `begun` at that time. Returns the results of the first jobs, as many as there was
/// time for, but at least one if the step has just begun.
pub(crate) async fn run<T, F>(begun: Instant, jobs: Vec<F>) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let in_time = |job: F| async move { if begun.elapsed() < STEP_TIMEOUT { Some(job.await) } else { None } };
    crowd::run(jobs.into_iter().map(in_time).collect()).await.into_iter().map_while(|result| result).collect()
}

/// The result of a step: the first refusal, else the first volume's result. `None` if there was nothing to do.
pub(crate) fn sum_up(results: Vec<Result<Done, Refusal>>) -> Result<Option<Done>, Refusal> {
    let mut all = results.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter();
    Ok(all.next().map(|first| match all.len() {
        0 => first,
        more => Done { text: format!("{}; and {more} more like that", first.text), ..first },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_with_slow_jobs_leaves_the_rest_to_the_next_step() {
        let job = |number| async move {
            tokio::time::sleep(STEP_TIMEOUT * 3 / 5).await;
            number
        };
        let done = run(Instant::now(), (0..512).map(job).collect()).await;
        assert_eq!(done, (0..16).collect::<Vec<_>>());
    }
}
