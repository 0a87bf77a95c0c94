//! `node drain` and `node undrain`.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::health::what_stops;
use blkrepl_api::{Done, Refusal, RefusalKind, StatusView};
use blkrepl_cluster::forecast::is_quorum;
use blkrepl_cluster::jobs::Task;
use blkrepl_cluster::{ClusterOp, Duty, Level, NodeKind};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::events::{NewEvent, wall_seconds};

use super::JobRunner;
use super::attend::Stage;
use crate::operations::services;
use crate::operations::status::status_within;

/// How long a node may take to answer before a drain counts it as dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What would stop with a node, and whether that is because the quorum would be lost; `None` if nothing would stop.
async fn stops_with(runner: &JobRunner, name: &str) -> Option<(String, bool)> {
    let (view, _) = status_within(&runner.ops, ANSWER_TIMEOUT).await;
    let loses_quorum = view.health.as_ref()?.if_it_dies.as_ref()?.get(name)?.quorum;
    let alone = what_stops(&view, name).map(|what| (what, loses_quorum));
    if loses_quorum {
        alone
    } else {
        stops_with_drained(runner, &view, name).map(|what| (what, true)).or(alone)
    }
}

/// What would stop if the voters that were drained just before this one are stopped too.
fn stops_with_drained(runner: &JobRunner, view: &StatusView, name: &str) -> Option<String> {
    let state = runner.cluster.state();
    let node = state.node_by_name(name)?.id;
    let voters = runner.cluster.control.voters();
    let mut others = state.jobs.about_to_stop(node, wall_seconds());
    others.retain(|other| voters.contains(other));
    let running = view.nodes.iter().filter(|it| it.reachable).map(|it| NodeId(it.id));
    let left = running.filter(|id| voters.contains(id) && *id != node && !others.contains(id)).count();
    let others = Vec::from_iter(others.into_iter().map(|id| state.node_label(id))).join(" and ");
    (voters.contains(&node) && !others.is_empty() && !is_quorum(left, voters.len())).then(|| {
        format!("everything, as soon as the drained {others} stops too; restart or undrain {others} first")
    })
}

/// Marks a node as drained, and has a job move its services and primaries to other nodes.
///
/// Without `force`, the drain succeeds only if the node can then be stopped without harm.
pub(crate) async fn drain(runner: &Arc<JobRunner>, name: &str, force: bool) -> Result<Done, Refusal> {
    let command = format!("node drain {name}");
    let state = runner.cluster.state();
    let id = find_node(&state, name)?;
    state.check_services_may_leave(id)?;
    if state.does_full_part(id) {
        return mark(runner, &command, id, force).await;
    }
    let stage = match runner.resume(&command).await? {
        Some(stage) => stage,
        None if runner.is_achieved(&Task::Drain(id)).await? => Stage::Finished,
        None => runner.begin(&command, Task::Drain(id)).await?,
    };
    match stage {
        Stage::Going(done) => Ok(done),
        Stage::Finished => conclude(runner, name, force).await,
    }
}

async fn mark(runner: &Arc<JobRunner>, command: &str, id: NodeId, force: bool) -> Result<Done, Refusal> {
    let state = runner.cluster.state();
    let name = state.node_label(id);
    let warning = match stops_with(runner, &name).await {
        // No move can save the quorum, so do not interrupt services in vain.
        Some((what, true)) if !force => {
            return Err(RefusalKind::NoQuorum.with(format!(
                "stopping {name} would stop {what}. Nothing was changed. First start or add a voter (see `blkrepl \
                 health`), or drain {name} all the same with --force"
            )));
        }
        Some((what, _)) => format!("; stopping it now would stop {what}"),
        None => String::new(),
    };
    runner.cluster.submit(ClusterOp::SetDuty { node: id, duty: Some(Duty::Drained) }).await?;
    runner.events.record(None, NewEvent::new(EventKind::NodeDrained, format!("{name} is drained")));
    let is_witness = state.nodes.get(&id).is_some_and(|node| node.kind == NodeKind::Witness);
    let what = if is_witness { "is drained" } else { "moves its volumes to other nodes" };
    let mut done = Done::of_cluster(format!("{name} {what}{warning}")).going();
    if state.level >= Level::JOBS
        && let Stage::Going(begun) = runner.begin(command, Task::Drain(id)).await?
    {
        done.job = begun.job;
    }
    Ok(done)
}

/// The answer for a node that serves nothing.
pub(super) async fn conclude(runner: &JobRunner, name: &str, force: bool) -> Result<Done, Refusal> {
    let state = runner.cluster.state();
    let forced = services::forced_on(&state, name);
    let others = other_drained_voters(runner, name);
    let text = format!("{name} serves nothing; `blkrepl node undrain {name}` ends that{forced}{others}");
    let Some((what, loses_quorum)) = stops_with(runner, name).await else {
        return Ok(Done::of_cluster(text));
    };
    let text = format!("{text}. But do not stop {name}: that would stop {what}. See `blkrepl health`");
    let kind = if loses_quorum { RefusalKind::NoQuorum } else { RefusalKind::InUse };
    if force { Ok(Done::of_cluster(text)) } else { Err(kind.with(text)) }
}

/// A warning if the quorum would be lost when all drained nodes stop. A node that was drained long ago is no reason
/// to refuse, because it may stay drained and keep running for good.
fn other_drained_voters(runner: &JobRunner, name: &str) -> String {
    let state = runner.cluster.state();
    let voters = runner.cluster.control.voters();
    let drained = Vec::from_iter(
        voters.iter().filter(|id| !state.does_full_part(**id)).map(|id| state.node_label(*id)),
    );
    let is_among = drained.len() > 1 && drained.iter().any(|other| other == name);
    if !is_among || is_quorum(voters.len() - drained.len(), voters.len()) {
        return String::new();
    }
    format!(". The drained nodes {} must not all be down at once, or the quorum is lost", drained.join(", "))
}

/// Makes a drained node fully available again, and cancels its jobs. Its former volumes stay where they are.
pub(crate) async fn undrain(runner: &JobRunner, name: &str) -> Result<Done, Refusal> {
    let state = runner.cluster.state();
    let id = find_node(&state, name)?;
    let jobs = Vec::from_iter(state.jobs.ended_by_undrain(id));
    let cancelled = String::from_iter(
        jobs.iter().map(|job| format!(". Job {}, `{}`, is cancelled", job.id, job.order.command)),
    );
    if !state.does_full_part(id) || !jobs.is_empty() {
        runner.cluster.submit(ClusterOp::SetDuty { node: id, duty: None }).await?;
        runner
            .events
            .record(None, NewEvent::new(EventKind::NodeUndrained, format!("{name} may serve volumes again")));
    }
    runner.cluster.check_current().await?;
    if state.nodes.get(&id).is_some_and(|node| node.kind == NodeKind::Witness) {
        return Ok(Done::of_cluster(format!(
            "{name} is not drained; as a witness, it serves no volumes{cancelled}"
        )));
    }
    Ok(Done::of_cluster(format!("{name} may serve volumes again; `blkrepl move` gives it one{cancelled}")))
}
