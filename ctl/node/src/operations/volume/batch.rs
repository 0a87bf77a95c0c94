//! One step of a command that works through all volumes of a node, such as `node drain`.

use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::ClusterState;

/// A cluster with many volumes works on at least so many in each step.
const BATCH_MIN: usize = 64;
/// It works through all its volumes in at most so many steps.
const STEPS_MAX: usize = 8;

/// How many volumes one step works on. Each step asks all nodes for their status, which is too dear to do for each of a
/// thousand volumes. A small cluster takes one volume at a time, so that the progress names each.
pub(crate) fn size(state: &ClusterState) -> usize {
    if state.has_many_volumes() { BATCH_MIN.max(state.volumes.len().div_ceil(STEPS_MAX)) } else { 1 }
}

/// The result of a step: the first refusal, else the first volume's result. `None` if there was nothing to do.
pub(crate) fn sum_up(results: Vec<Result<Done, Refusal>>) -> Result<Option<Done>, Refusal> {
    let mut all = results.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter();
    Ok(all.next().map(|first| match all.len() {
        0 => first,
        more => Done { text: format!("{}; this step also took {more} more", first.text), ..first },
    }))
}
