//! The commands about jobs.

use blkrepl_core::types::NodeId;

use super::volumes::check_data_node;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::jobs::{End, Job, JobOp, Order, RUNNING_MAX, Task};
use crate::state::{ClusterState, Duty};

pub(super) fn apply(state: &mut ClusterState, op: JobOp) -> Result<(), Refused> {
    if state.level < Level::JOBS {
        return Err(Refused::NeedsLevel);
    }
    match op {
        JobOp::Begin(order) => begin(state, *order)?,
        JobOp::Report(id, progress) => {
            if let Some(job) = find_running(state, id) {
                job.advance(*progress);
            }
        }
        JobOp::Beat(id, progress) => {
            if let Some(job) = find_running(state, id) {
                job.reports += 1;
                job.advance(*progress);
            }
        }
        JobOp::End(id, end) => {
            if end == End::Done {
                note_emptied_pools(state, id);
                correct_import(state, id);
            }
            state.jobs.end(|job| job.id == id, &end);
        }
        JobOp::CallOff(id) => {
            if let Some(Job { order, end: Some(End::Cancelled(_)), .. }) = state.jobs.get(id).cloned() {
                call_off(state, &order.task);
            }
        }
        JobOp::Close(node) => {
            check_node(state, node)?;
            state.duties.entry(node).or_insert(Duty::Drained);
            state.jobs.emptied.insert(node);
        }
        JobOp::Outages(mut all) => {
            all.retain(|(node, _)| state.nodes.contains_key(node));
            state.jobs.outages = all;
        }
    }
    Ok(())
}

fn find_running(state: &mut ClusterState, id: u64) -> Option<&mut Job> {
    state.jobs.all.iter_mut().find(|job| job.id == id && job.end.is_none())
}

fn call_off(state: &mut ClusterState, task: &Task) {
    for id in state.moves_left_by(task) {
        if let Some(relocation) = state.volumes.get_mut(&id).and_then(|volume| volume.relocation.as_mut()) {
            relocation.is_called_off = true;
        }
    }
}

/// The command of an import has finished, although the leader had taken it for dead, or before it could learn of a
/// cancellation. The record must not say that the volumes are as they were.
fn correct_import(state: &mut ClusterState, id: u64) {
    let is_meant = |job: &&mut Job| job.id == id && job.order.task.import().is_some();
    if let Some(Job { end: Some(end), .. }) = state.jobs.all.iter_mut().find(is_meant) {
        *end = End::Done;
    }
}

fn note_emptied_pools(state: &mut ClusterState, id: u64) {
    let Some(job) = state.jobs.running().find(|job| job.id == id) else { return };
    let pools = state.pools_emptied_by(&job.order.task);
    state.jobs.emptied_pools.extend(pools);
}

fn check_node(state: &ClusterState, node: NodeId) -> Result<(), Refused> {
    state.nodes.contains_key(&node).then_some(()).ok_or(Refused::NoSuchNode(node))
}

fn begin(state: &mut ClusterState, order: Order) -> Result<(), Refused> {
    let task = &order.task;
    task.node().into_iter().try_for_each(|node| check_node(state, node))?;
    match task {
        Task::Drain(node) | Task::EmptyNode { node, .. } if state.does_full_part(*node) => {
            return Err(Refused::Overtaken(format!("{} was undrained", state.node_label(*node))));
        }
        Task::Remove(removal) => removal.heir.iter().try_for_each(|heir| {
            let has_replicas = state.volumes.values().any(|volume| volume.replica(removal.node).is_some());
            if has_replicas { check_data_node(state, heir.node) } else { check_node(state, heir.node) }
        })?,
        _ => {}
    }
    // Of two equal commands that came at once, the second watches the job of the first.
    let is_twin = |job: &Job| job.order.task == *task && job.order.command == order.command;
    if state.jobs.moving().any(|job| is_twin(job) && job.progress.obstacle.is_none()) {
        return Ok(());
    }
    // A removal beside one of these would drop the copies that it is about to move.
    let is_rival = |job: &Job| {
        job.order
            .task
            .node()
            .is_some_and(|node| job.order.task.empties(node, None) && task.empties(node, None))
    };
    let is_superseded =
        |job: &Job| has_same_aim(&job.order.task, task) || is_rival(job) && job.progress.obstacle.is_some();
    if let Some(job) = state.jobs.running().find(|job| is_rival(job) && !is_superseded(job)) {
        let Job { id, order: Order { command, .. }, .. } = job;
        return Err(Refused::Busy(format!(
            "job {id}, `{command}`, works on that node; wait for it with `blkrepl job watch {id}`, or cancel it"
        )));
    }
    if state.jobs.moving().filter(|job| !is_superseded(job)).count() >= RUNNING_MAX {
        return Err(Refused::maximum(RUNNING_MAX, "running jobs"));
    }
    let id = state.jobs.last_id + 1;
    state.jobs.end(is_superseded, &End::Cancelled(format!("in favour of job {id}")));
    state.jobs.last_id = id;
    if let Task::Drain(node) = *task
        && state.jobs.drained.iter().all(|(other, _)| *other != node)
    {
        state.jobs.drained.push((node, order.time));
    }
    let job = Job::new(state, id, order);
    state.jobs.all.push(job);
    Ok(())
}

/// True if two tasks differ only in their options.
fn has_same_aim(one: &Task, other: &Task) -> bool {
    match (one, other) {
        (Task::Remove(one), Task::Remove(other)) => {
            one.node == other.node && one.heir.is_some() == other.heir.is_some()
        }
        (Task::EmptyPool { pool, nodes, .. }, Task::EmptyPool { pool: other, nodes: others, .. }) => {
            (pool, nodes) == (other, others)
        }
        _ => std::mem::discriminant(one) == std::mem::discriminant(other) && one.node() == other.node(),
    }
}

/// An operator has undrained a node, and so no longer wants it to serve nothing or to leave.
pub(super) fn follow_undrain(state: &mut ClusterState, node: NodeId) {
    let was_emptied = state.jobs.emptied.remove(&node);
    let was_leaving = state.jobs.ended_by_undrain(node).any(|job| job.order.task.empties(node, None));
    state.jobs.forget_drain(node);
    let end = End::Cancelled(format!("because {} was undrained", state.node_label(node)));
    let ids = Vec::from_iter(state.jobs.ended_by_undrain(node).map(|job| job.id));
    state.jobs.end(|job| ids.contains(&job.id), &end);
    if was_emptied || was_leaving {
        call_off(state, &Task::EmptyNode { node, into: None });
    }
}

/// A node is about to be removed. Its jobs end in the same commit, because the leader may be that node.
pub(super) fn follow_removal(state: &mut ClusterState, node: NodeId) {
    state.jobs.emptied.remove(&node);
    state.jobs.forget_drain(node);
    state.jobs.outages.retain(|(of, _)| *of != node);
    state.jobs.emptied_pools.retain(|(of, _)| *of != node);
    state.jobs.end(|job| job.order.task.node() == Some(node), &End::Done);
    let end = End::Cancelled(format!("because {} was removed", state.node_label(node)));
    let inherits = |job: &Job| match &job.order.task {
        Task::Remove(removal) => removal.heir.as_ref().is_some_and(|heir| heir.node == node),
        _ => false,
    };
    state.jobs.end(inherits, &end);
}
