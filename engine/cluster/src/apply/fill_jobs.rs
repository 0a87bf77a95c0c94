//! The rules of the jobs that fill volumes: clones, and the imports of commands.

use blkrepl_core::types::{LogIndex, VolumeId};

use super::nodes::check_name;
use super::services;
use crate::level::Level;
use crate::refusal::Refusal;
use crate::refused::Refused;
use crate::service::{ServiceOp, short_line};
use crate::state::ClusterState;
use crate::state::jobs::{End, Import, Job, Order, Progress, RUNNING_MAX, Task};

pub(super) fn begin(state: &mut ClusterState, index: LogIndex, order: Order) -> Result<(), Refused> {
    if state.level < Level::JOBS {
        return Err(Refused::NeedsLevel);
    }
    let order = Order { command: short_line(&order.command), ..order };
    let job = Job::new(state, state.jobs.last_id + 1, order);
    if let Task::Clone(volume) = job.order.task {
        if state.jobs.clones.contains_key(&volume) {
            return Ok(());
        }
        state.jobs.clones.insert(volume, job);
        follow_clone(state, volume);
    } else if let Some(import) = job.order.task.import() {
        check_import(state, import)?;
        stop_services(state, index, import)?;
        state.jobs.all.push(job);
    }
    state.jobs.last_id += 1;
    Ok(())
}

fn check_import(state: &ClusterState, import: &Import) -> Result<(), Refused> {
    import.volumes.iter().try_for_each(|name| check_name("volume", name))?;
    if state.jobs.running().filter(|job| job.order.task.fills()).count() >= RUNNING_MAX {
        return Err(Refused::maximum(RUNNING_MAX, "running imports"));
    }
    Ok(())
}

/// Stops all services of an import, or none.
fn stop_services(state: &mut ClusterState, index: LogIndex, import: &Import) -> Result<(), Refused> {
    if import.stopped.is_empty() {
        return Ok(());
    }
    let mut next = state.clone();
    for name in &import.stopped {
        // An operator's stop must outlast the job.
        if state.services.named(name).is_some_and(|(_, it)| !it.enabled) && !state.jobs.has_stopped(name) {
            return Err(Refused::Overtaken(format!("service {name} was stopped meanwhile")));
        }
        services::apply(&mut next, index, ServiceOp::Enable { name: name.clone(), enabled: false })?;
    }
    *state = next;
    Ok(())
}

/// A job is about to end. Its services may run again, and its clones are given up.
pub(super) fn wind_up(state: &mut ClusterState, id: u64, end: &End) {
    let Some(job) = state.jobs.get(id).filter(|job| job.end.is_none()) else { return };
    match job.order.task.clone() {
        Task::Clone(volume) => give_up_clone(state, volume, end),
        Task::Import(import) => {
            if import.snapshot.is_some() && matches!(end, End::Cancelled(_)) {
                let clones = import.volumes.iter().filter_map(|name| Some(state.volume_by_name(name)?.id));
                Vec::from_iter(clones).into_iter().for_each(|volume| give_up_clone(state, volume, end));
            }
            // Maintenance mode and a pause only put the start off. No service starts on an unfinished volume.
            for name in &import.stopped {
                state.services.parts_mut(name).into_iter().for_each(|part| part.enabled = true);
            }
            if !import.stopped.is_empty() {
                services::settle(state);
            }
        }
        _ => {}
    }
}

/// Ends the job of a clone before its copy is whole.
pub(super) fn give_up_clone(state: &mut ClusterState, volume: VolumeId, end: &End) {
    let Some(job) = state.jobs.clones.remove(&volume) else { return };
    if let Some(copy) = state.volumes.get_mut(&volume).and_then(|it| it.fill.as_mut()?.job.as_mut()) {
        copy.failure.get_or_insert_with(|| format!("job {} was cancelled", job.id));
    }
    state.jobs.file(job, end.clone());
}

/// Runs after each command that has changed a volume, and keeps the job of its clone up to date.
pub(super) fn follow_clone(state: &mut ClusterState, id: VolumeId) {
    if !state.jobs.clones.contains_key(&id) {
        return;
    }
    let Some(volume) = state.volumes.get(&id) else {
        return give_up_clone(state, id, &End::Cancelled("because its volume was deleted".into()));
    };
    let end = match volume.unfinished().map(|fill| (fill, fill.job.as_deref())) {
        None => End::Done,
        Some((_, None)) => End::Cancelled("because a command fills its volume".into()),
        Some((_, Some(copy))) if let Some(why) = &copy.failure => End::Failed(Refusal::failed(why)),
        Some((fill, Some(copy))) => {
            let percent = copy.done_bytes / volume.geometry.size().div_ceil(100);
            let text = match (volume.primary, copy.point) {
                (None, _) => format!("volume {} waits for a primary", volume.name),
                (_, None) => format!("volume {} waits for a snapshot of its source", volume.name),
                _ => format!("volume {} becomes {}", volume.name, fill.what),
            };
            let left = 100 - percent.min(100) as usize;
            let progress = Progress { left, text, ..Progress::default() };
            return state.jobs.clones.get_mut(&id).into_iter().for_each(|job| job.advance(progress.clone()));
        }
    };
    if let Some(job) = state.jobs.clones.remove(&id) {
        state.jobs.file(job, end);
    }
}
