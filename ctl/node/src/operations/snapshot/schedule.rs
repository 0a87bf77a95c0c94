//! `snapshot schedule`: sets, removes and lists schedules. `scheduler` carries them out.

use std::sync::Arc;

use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_api::request::SnapshotSchedule;
use blkrepl_api::schedules::ScheduleView;
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, SCHEDULED_MAX, Schedule, ScheduleOp, VolumeRecord};
use blkrepl_membership::cluster::lookup::{check_level, find_group, find_volume};
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::POINTS_MAX;

use super::create::reserve_missing_space;
use super::freeze::service_of;
use crate::operations::Operations;
use crate::operations::outcome::done;

// Beside the counts there are the newest snapshot, and the next one before the pruning.
const _: () = assert!(SCHEDULED_MAX + 2 <= POINTS_MAX);

fn find<'a>(
    state: &'a ClusterState,
    service: Option<&str>,
    names: &[String],
) -> Result<Vec<&'a VolumeRecord>, Refusal> {
    let volumes = find_group(state, service, names)?;
    if service.is_some() {
        check_level(state, Level::PLANS, "let a schedule follow a service")?;
    }
    check_level(state, Level::SNAPSHOTS, "take snapshots by a schedule")?;
    Ok(volumes)
}

pub(crate) async fn set(ops: &Arc<Operations>, request: &SnapshotSchedule) -> Result<Done, Refusal> {
    let state = ops.state();
    let keep = &request.keep;
    let freeze = request.freeze;
    let volumes = find(&state, request.service.as_deref(), &request.volumes)?;
    let names = Vec::from_iter(volumes.iter().map(|volume| &*volume.name));
    let ids: Vec<_> = volumes.iter().map(|volume| volume.id).collect();
    Schedule::check_keep(keep).map_err(Refusal::invalid)?;
    state.check_splits_no_schedule(&ids).map_err(Refusal::invalid)?;
    if freeze {
        names.iter().try_for_each(|name| service_of(&state, name).map(drop))?;
    }
    let (mut lines, again) = reserve_missing_space(ops, &volumes).await?;
    if !again {
        let schedule = Schedule {
            service: request.service.clone(),
            volumes: ids,
            keep: keep.clone(),
            freeze,
            since: wall_ms() / 1000,
        };
        ops.cluster.submit(ClusterOp::Schedule(ScheduleOp::Set(schedule))).await?;
        let text = format!(
            "the cluster takes a snapshot of {} every {}{}, and keeps {keep}",
            names.join(","),
            keep.interval_text(),
            if freeze { " with --freeze" } else { "" }
        );
        record(ops, &volumes, &text);
        lines.push(text);
    }
    Ok(Done { again, ..done(&ops.cluster, volumes[0].id, lines.join("\n")) })
}

pub(crate) async fn remove(ops: &Arc<Operations>, names: &[String]) -> Result<Done, Refusal> {
    let state = ops.state();
    let volumes = find(&state, None, names)?;
    // Submit the command even if this node's state shows no schedule: that state may be out of date.
    let ids = volumes.iter().map(|volume| volume.id).collect();
    ops.cluster.submit(ClusterOp::Schedule(ScheduleOp::Remove(ids))).await?;
    let text = format!("no schedule takes or deletes snapshots of {} any more", names.join(","));
    record(ops, &volumes, &text);
    Ok(done(&ops.cluster, volumes[0].id, text))
}

/// The schedules of the named volumes, or all schedules.
pub(crate) fn list(state: &ClusterState, names: &[String]) -> Result<Vec<ScheduleView>, Refusal> {
    names.iter().try_for_each(|name| find_volume(state, name).map(drop))?;
    let mut all = ScheduleView::all(state);
    all.retain(|one| names.is_empty() || one.volumes.iter().any(|name| names.contains(name)));
    Ok(all)
}

fn record(ops: &Operations, volumes: &[&VolumeRecord], text: &str) {
    for volume in volumes {
        ops.events.record(Some(&volume.name), NewEvent::new(EventKind::ScheduleChanged, text.to_owned()));
    }
}
