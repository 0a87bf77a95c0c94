//! `rebalance`, `node empty` and `pool empty`.

use std::collections::BTreeSet;
use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::{NodeEmpty, PoolEmpty, Rebalance};
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::jobs::{JobOp, Task};
use blkrepl_cluster::planner::{Move, Outlook, foresee};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, Level, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task;
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_membership::events::NewEvent;

use super::JobRunner;
use super::attend::Stage;

pub(crate) async fn rebalance(runner: &Arc<JobRunner>, request: &Rebalance) -> Result<Done, Refusal> {
    let command = if request.primaries { "rebalance --primaries" } else { "rebalance" };
    let task = Task::Rebalance { only_primaries: request.primaries };
    carry_out(runner, command, task, request.dry_run, "no further move makes the nodes more even".into())
        .await
}

pub(crate) async fn empty_node(runner: &Arc<JobRunner>, request: &NodeEmpty) -> Result<Done, Refusal> {
    let NodeEmpty { node: name, into, dry_run } = request;
    let state = runner.cluster.state();
    let node = find_node(&state, name)?;
    let command = format!("node empty {name}{}", flag_into(&state, into.as_deref())?);
    let mut text = format!("{name} has no replica, and gets none until `blkrepl node undrain {name}`");
    if state.level < Level::JOBS {
        text += ". Below feature level 13, a new volume without --copies or --replicas still gets one there; \
                 repeat this command after the upgrade";
    }
    carry_out(runner, &command, Task::EmptyNode { node, into: into.clone() }, *dry_run, text).await
}

pub(crate) async fn empty_pool(runner: &Arc<JobRunner>, request: &PoolEmpty) -> Result<Done, Refusal> {
    let PoolEmpty { pool, nodes: names, into, dry_run } = request.clone();
    let state = runner.cluster.state();
    let nodes =
        names.iter().map(|name| find_node(&state, name.trim())).collect::<Result<BTreeSet<_>, _>>()?;
    check_pool(&state, &pool, None)?;
    nodes.iter().try_for_each(|node| check_pool(&state, &pool, Some(*node)))?;
    if nodes.is_empty() && into.as_ref().is_none_or(|into| *into == pool) {
        return Err(Refusal::invalid("name another pool with --into, or the nodes to empty with --on"));
    }
    let names = Vec::from_iter(nodes.iter().map(|node| state.node_label(*node))).join(",");
    let on = if names.is_empty() { String::new() } else { format!(" --on {names}") };
    let command = format!("pool empty {pool}{on}{}", flag_into(&state, into.as_deref())?);
    let mut text = format!("the replicas have moved; `blkrepl pool remove {pool}{on}` keeps new ones out");
    if state.level >= Level::JOBS {
        text += ". Repairs and moves keep out from now on, until you repeat its `blkrepl pool add`";
    }
    carry_out(runner, &command, Task::EmptyPool { pool, nodes, into }, dry_run, text).await
}

fn flag_into(state: &ClusterState, into: Option<&str>) -> Result<String, Refusal> {
    into.map_or(Ok(String::new()), |pool| check_pool(state, pool, None).map(|()| format!(" --into {pool}")))
}

/// Fails unless this node, or else any node, has the pool.
fn check_pool(state: &ClusterState, pool: &str, node: Option<NodeId>) -> Result<(), Refusal> {
    let mut all = state.pools.by_node.iter();
    if all.any(|(of, pools)| node.is_none_or(|node| node == *of) && pools.contains_key(pool)) {
        return Ok(());
    }
    let who = node.map_or_else(|| "the cluster".into(), |node| state.node_label(node));
    Err(RefusalKind::NotFound.with(format!("{who} has no pool {pool}; see `blkrepl pool list`")))
}

/// Begins or attends the job of a task, if each replica finds a place. `text` is the answer when it is done.
async fn carry_out(
    runner: &Arc<JobRunner>,
    command: &str,
    task: Task,
    is_dry: bool,
    text: String,
) -> Result<Done, Refusal> {
    check_level(&runner.cluster.state(), Level::FLEET, "move replicas")?;
    let stage = if is_dry { None } else { runner.resume(command).await? };
    if let Some(Stage::Going(done)) = stage {
        return Ok(done);
    }
    let state = runner.cluster.state();
    let outlook = look(runner, &state, &task).await;
    if stage.is_some() {
        return Ok(with_warnings(text, &outlook.unwrap_or_default()));
    }
    let outlook = outlook?;
    outlook.obstacle.clone().map_or(Ok(()), Err)?;
    if is_dry {
        runner.try_begin(command, task)?;
        return Ok(with_warnings(would(&state, &outlook), &outlook));
    }
    if let Task::EmptyNode { node, .. } = task {
        close(runner, &state, node).await?;
    }
    let is_moving = |volume: &VolumeRecord| state.replacement(volume).is_some();
    // The end of its job marks a pool as emptied.
    let has_to_mark =
        state.level >= Level::JOBS && !state.pools_emptied_by(&task).is_subset(&state.jobs.emptied_pools);
    if outlook.is_empty() && !has_to_mark && !state.volumes.values().any(is_moving) {
        return Ok(with_warnings(text, &outlook));
    }
    match runner.begin(command, task).await? {
        Stage::Going(done) => Ok(done),
        Stage::Finished => Ok(with_warnings(text, &outlook)),
    }
}

async fn look(runner: &JobRunner, state: &Arc<ClusterState>, task: &Task) -> Result<Outlook, Refusal> {
    let (facts, rooms) = runner.gather_all(state).await;
    let is_long = state.has_many_volumes();
    let state = Arc::clone(state);
    let task = task.clone();
    task::compute(is_long, move || foresee(&state, &task, &facts, &rooms)).await
}

/// Drains a node, and keeps new replicas away from it.
async fn close(runner: &JobRunner, state: &ClusterState, node: NodeId) -> Result<(), Refusal> {
    if state.level >= Level::JOBS && !state.jobs.emptied.contains(&node) {
        runner.cluster.submit(ClusterOp::Job(JobOp::Close(node))).await?;
    } else if state.does_full_part(node) {
        runner.cluster.submit(ClusterOp::SetDuty { node, duty: Some(Duty::Drained) }).await?;
    }
    if state.does_full_part(node) {
        let text = format!("{} is drained", state.node_label(node));
        runner.events.record(None, NewEvent::new(EventKind::NodeDrained, text));
    }
    Ok(())
}

fn with_warnings(mut text: String, outlook: &Outlook) -> Done {
    text.extend(outlook.warnings.iter().map(|warning| format!("\n{warning}")));
    Done::of_cluster(text)
}

/// The answer of a dry run.
fn would(state: &ClusterState, outlook: &Outlook) -> String {
    let replica = |Move { volume, from, to: (to, pool), .. }: &Move| {
        let pool = pool.as_ref().map(|pool| format!(", pool {pool}")).unwrap_or_default();
        let volume = &state.volumes[volume];
        let is_primary = volume.primary.is_some_and(|primary| primary.node == *from);
        let role = if is_primary { "; another replica then becomes primary" } else { "" };
        let [from, to] = [from, to].map(|node| state.node_label(*node));
        format!("the replica of {} from {from} to {to}{pool}{role}", volume.name)
    };
    let primary = |(id, to): &(VolumeId, NodeId)| {
        format!("the primary of {} to {}", state.volumes[id].name, state.node_label(*to))
    };
    let moves = outlook.moves.iter().map(replica).chain(outlook.primaries.iter().map(primary));
    let size = outlook.moves.iter().fold(0, |sum: u64, one| sum.saturating_add(one.size.volume));
    let sum = format!("replicas to move: {}, with up to {}", outlook.moves.len(), bytes(size));
    Vec::from_iter(moves.map(|what| format!("would move {what}")).chain([sum])).join("\n")
}
