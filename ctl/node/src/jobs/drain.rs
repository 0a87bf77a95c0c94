//! `node drain` and `node undrain`.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::health::{bad_blocks_with, listed, what_stops};
use blkrepl_api::request::NodeDrain;
use blkrepl_api::{Done, Refusal, RefusalKind, StatusView};
use blkrepl_cluster::forecast::is_quorum;
use blkrepl_cluster::jobs::{Job, Task};
use blkrepl_cluster::planner::{Needs, Relief, no_relief};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, Level, NodeKind};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::events::{NewEvent, wall_seconds};

use super::JobRunner;
use super::attend::Stage;
use crate::operations::services;
use crate::operations::status::status_within;

/// How long a node may take to answer before a drain counts it as dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The lines of a dry run about the services that would leave a node.
pub(super) fn foresee_services(state: &ClusterState, node: NodeId) -> Result<Vec<String>, Refusal> {
    let services = state.services_to_move(node)?;
    Ok(services.iter().map(|service| format!("service {service} would move to another node")).collect())
}

/// What would stop with a node, and whether that is because the quorum would be lost; `None` if nothing would stop.
fn stops_with(runner: &JobRunner, view: &StatusView, name: &str) -> Option<(String, bool)> {
    let loses_quorum = view.health.as_ref()?.if_it_dies.as_ref()?.get(name)?.quorum;
    let alone = what_stops(view, name).map(|what| (what, loses_quorum));
    if loses_quorum {
        alone
    } else {
        stops_with_drained(runner, view, name).map(|what| (what, true)).or(alone)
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
pub(crate) async fn drain(runner: &Arc<JobRunner>, request: &NodeDrain) -> Result<Done, Refusal> {
    let NodeDrain { node: ref name, force, dry_run } = *request;
    let command = format!("node drain {name}");
    let state = runner.cluster.state();
    let id = find_node(&state, name)?;
    state.check_services_may_leave(id)?;
    if dry_run {
        return foresee(runner, &state, id, force).await;
    }
    if state.does_full_part(id) {
        return mark(runner, &command, id, force).await;
    }
    // The record of this drain tells `undrain` that the node was only rebooted.
    let needs_record = emptying_job(&state, id).is_some_and(|job| !was_drained_during(&state, job));
    let stage = match runner.resume(&command).await? {
        Some(stage) => stage,
        None if !needs_record && runner.is_achieved(&Task::Drain(id)).await? => Stage::Finished,
        None => runner.begin(&command, Task::Drain(id)).await?,
    };
    match stage {
        Stage::Going(done) => Ok(done),
        Stage::Finished => conclude(runner, name, force).await,
    }
}

/// Fails if the quorum needs the node. No move can change that, so services are not interrupted in vain. Returns what
/// would stop with the node now.
fn check_quorum(
    runner: &JobRunner,
    view: &StatusView,
    name: &str,
    force: bool,
) -> Result<Option<String>, Refusal> {
    match stops_with(runner, view, name) {
        Some((what, true)) if !force => Err(RefusalKind::NoQuorum.with(format!(
            "stopping {name} would stop {what}. Nothing was changed. First start or add a voter (see `blkrepl \
             health`), or drain {name} all the same with --force"
        ))),
        stops => Ok(stops.map(|(what, _)| what)),
    }
}

/// The answer of a dry run. It fails where the drain would.
async fn foresee(
    runner: &JobRunner,
    state: &ClusterState,
    node: NodeId,
    force: bool,
) -> Result<Done, Refusal> {
    let name = state.node_label(node);
    let (view, _) = status_within(&runner.ops, ANSWER_TIMEOUT).await;
    check_quorum(runner, &view, &name, force)?;
    let mut lines = foresee_services(state, node)?;
    let mut here =
        Vec::from_iter(state.volumes.values().filter(|it| it.primary.is_some_and(|it| it.node == node)));
    here.sort_by_key(|volume| &volume.name);
    let needs = Needs { volumes: here.iter().map(|volume| volume.id).collect(), ..Needs::default() };
    let answering = runner.gather(state, &needs).await.answering;
    let of_services = state.volumes_of_services();
    let mut stuck = Vec::new();
    for volume in here {
        let how = match state.relief(volume, node, &answering) {
            Relief::Ready(_) if of_services.contains(&volume.id) => "with its service".into(),
            Relief::Ready(to) => format!("to {}", state.node_label(to)),
            Relief::Later(to) => format!("only when {} answers and is in sync", state.node_label(to)),
            Relief::None => {
                stuck.push(&volume.name);
                continue;
            }
        };
        lines.push(format!("the primary of {} would move {how}", volume.name));
    }
    if !stuck.is_empty() {
        return Err(no_relief(&stuck, &format!("so {name} would go on serving")));
    }
    lines.push(format!("{name} would serve nothing"));
    lines.extend(bad_blocks_with(&view, &name));
    Ok(Done::of_cluster(lines.join("\n")))
}

async fn mark(runner: &Arc<JobRunner>, command: &str, id: NodeId, force: bool) -> Result<Done, Refusal> {
    let state = runner.cluster.state();
    let name = state.node_label(id);
    let (view, _) = status_within(&runner.ops, ANSWER_TIMEOUT).await;
    let stops = check_quorum(runner, &view, &name, force)?;
    let warning = stops.map(|what| format!("; stopping it now would stop {what}")).unwrap_or_default();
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
    let (view, _) = status_within(&runner.ops, ANSWER_TIMEOUT).await;
    let damage =
        bad_blocks_with(&view, name).map(|warning| format!(". Warning: {warning}")).unwrap_or_default();
    let text =
        format!("{name} serves nothing; `blkrepl node undrain {name}` ends that{forced}{others}{damage}");
    let Some((what, loses_quorum)) = stops_with(runner, &view, name) else {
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

fn emptying_job(state: &ClusterState, id: NodeId) -> Option<&Job> {
    state.jobs.running().find(|job| matches!(job.order.task, Task::EmptyNode { node, .. } if node == id))
}

/// True if an operator has drained the node of a job after that job had begun.
fn was_drained_during(state: &ClusterState, job: &Job) -> bool {
    let drain = job.order.task.node().map(Task::Drain);
    state.jobs.all.iter().any(|later| later.id > job.id && Some(&later.order.task) == drain.as_ref())
}

/// Makes a drained node fully available again, and cancels its jobs. Its former volumes stay where they are.
pub(crate) async fn undrain(runner: &JobRunner, name: &str) -> Result<Done, Refusal> {
    let state = runner.cluster.state();
    let id = find_node(&state, name)?;
    // A script that drains and reboots the node ends with this command, and must not throw hours of copying away.
    if let Some(job) = emptying_job(&state, id).filter(|job| was_drained_during(&state, job)) {
        runner.cluster.check_current().await?;
        return Ok(Done::of_cluster(format!(
            "{name} stays drained, because job {0}, `{1}`, empties it. To use {name} again, type `blkrepl job cancel \
             {0}`, and repeat this command",
            job.id, job.order.command
        )));
    }
    let jobs = Vec::from_iter(state.jobs.ended_by_undrain(id));
    let mut cancelled = String::from_iter(
        jobs.iter().map(|job| format!(". Job {}, `{}`, is cancelled", job.id, job.order.command)),
    );
    if !state.does_full_part(id) || !jobs.is_empty() {
        runner.cluster.submit(ClusterOp::SetDuty { node: id, duty: None }).await?;
        runner
            .events
            .record(None, NewEvent::new(EventKind::NodeUndrained, format!("{name} may serve volumes again")));
    }
    runner.cluster.check_current().await?;
    cancelled += &lasting_moves(&runner.cluster.state(), id);
    if state.nodes.get(&id).is_some_and(|node| node.kind == NodeKind::Witness) {
        return Ok(Done::of_cluster(format!(
            "{name} is not drained; as a witness, it serves no volumes{cancelled}"
        )));
    }
    Ok(Done::of_cluster(format!("{name} may serve volumes again; `blkrepl move` gives it one{cancelled}")))
}

/// A sentence about the replicas that still leave an undrained node, with a full stop before it; or nothing.
fn lasting_moves(state: &ClusterState, id: NodeId) -> String {
    let moving = state.volumes.values().filter_map(|volume| Some((volume, volume.relocation?)));
    let moving = Vec::from_iter(moving.filter(|(_, it)| it.from == id && !it.is_called_off));
    let Some((first, relocation)) = moving.first() else { return String::new() };
    format!(
        ". But {} still loses its replicas of {}, which are being moved. To keep one, give its move up: \
         `blkrepl volume remove-replica {} --on {}`",
        state.node_label(id),
        listed(&Vec::from_iter(moving.iter().map(|(volume, _)| &volume.name))),
        first.name,
        state.node_label(relocation.to)
    )
}
