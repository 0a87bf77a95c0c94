//! `snapshot delete`.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotDelete;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::check_one_instant;
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{User, VolumeRecord};
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Origin, PointId};

use super::find_volumes;
use super::list::snapshots_of;
use super::primary::{FAILOVER_TIMEOUT, call_each};
use crate::operations::Operations;
use crate::operations::outcome::done;
use crate::operations::volume::readers::end_activations;

/// Deletes a point in those of the volumes that have it, so that an interrupted command for a group can be repeated.
pub(crate) async fn delete(ops: &Arc<Operations>, request: &SnapshotDelete) -> Result<Done, Refusal> {
    let SnapshotDelete { ref name, keep_bookmark, dry_run, .. } = *request;
    let state = ops.state();
    let volumes = find_volumes(&state, &request.volumes, name)?;
    let all = snapshots_of(ops, &volumes).await?;
    let mut having = Vec::new();
    let mut points = Vec::new();
    for (&volume, snapshots) in volumes.iter().zip(&all) {
        if let Ok(point) = snapshots.point(name) {
            having.push(volume);
            points.push((volume.name.as_str(), point));
        }
    }
    check_one_instant(&points)?;
    let point = points.first().map_or_else(|| all[0].point(name), |&(_, point)| Ok(point))?;
    if point.origin == Origin::Mirror {
        let taken = having.iter().try_for_each(|volume| state.check_users(volume, User::is_mirror));
        taken.map_err(|why| {
            RefusalKind::InUse.with(format!("the mirror needs {name}, and deletes it by itself: {why}"))
        })?;
    }
    having.iter().try_for_each(|volume| state.check_not_copied(volume.id, Some(point.id)))?;
    let label = format!("{}@{name}", Vec::from_iter(points.iter().map(|(volume, _)| *volume)).join(","));
    let freed = bytes(points.iter().map(|(_, point)| point.own_bytes).sum());
    if dry_run {
        let fate = if keep_bookmark { "become a bookmark" } else { "be deleted" };
        let pinned = if point.is_pinned { ", and PINNED" } else { "" };
        let text = format!("{label} (made {}{pinned}) would {fate}, which frees {freed}", date(point.time));
        return Ok(Done { size: Some(point.size), ..done(&ops.cluster, having[0].id, text) });
    }
    end_activations(&ops.cluster, &having, Some((name, point.id))).await?;
    remove(&ops.cluster, &having, point.id, keep_bookmark).await?;
    let fate = if keep_bookmark { "a bookmark now" } else { "deleted" };
    let text = format!("{label} is {fate}, which frees {freed} of snapshot space");
    if point.origin != Origin::Schedule {
        for volume in &having {
            ops.events.record(Some(&volume.name), NewEvent::new(EventKind::SnapshotDeleted, text.clone()));
        }
    }
    Ok(done(&ops.cluster, having[0].id, text))
}

/// Deletes the point `id` in each volume. A volume that lacks it is no failure: an unanswered try may have deleted it.
pub(crate) async fn remove(
    cluster: &Arc<Cluster>,
    volumes: &[&VolumeRecord],
    id: PointId,
    keep_bookmark: bool,
) -> Result<(), Refusal> {
    let call_of = |volume| calls::SnapshotChange { volume, step: SnapshotStep::Delete { id, keep_bookmark } };
    let results = call_each(cluster, volumes, FAILOVER_TIMEOUT, call_of).await;
    let failed = results.into_iter().filter_map(Result::err).filter(|why| why.kind != RefusalKind::NotFound);
    Refusal::of_all(&Vec::from_iter(failed)).map_or(Ok(()), Err)
}
