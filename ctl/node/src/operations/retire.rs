//! Snapshots that outlive their volume. A *retired* volume has given up its name, serves only its snapshots, and goes
//! with the last of them.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::{SnapshotDelete, VolumeDelete};
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::life::LifeOp;
use blkrepl_cluster::{ClusterOp, Level, VolumeRecord};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Origin, PointKind};

use super::outcome::done;
use super::volume::replicas;
use super::volume::retry::retried;
use super::volume::users::{CLOSING_TIMEOUT, check_unused};
use super::{Operations, clone, snapshot};

/// Deletes a volume, or retires it if it has snapshots to keep.
pub(crate) async fn delete(ops: &Arc<Operations>, request: &VolumeDelete) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.volume;
    let record = find_volume(&state, name)?;
    let would = |text| Ok(Done { size: Some(record.geometry.size()), ..done(&ops.cluster, record.id, text) });
    if record.copy_job().is_some() && request.dry_run {
        return would(format!("the unfinished clone {name} would be deleted"));
    } else if !request.dry_run {
        clone::stop(ops, record).await?;
    }
    let lists = if request.keep_pinned { snapshot::snapshots_of(ops, &[record]).await? } else { Vec::new() };
    let points = lists.iter().flat_map(|list| &list.points);
    let (kept, others): (Vec<_>, Vec<_>) =
        points.partition(|it| it.is_pinned && it.kind == PointKind::Snapshot);
    if kept.is_empty() {
        return replicas::delete(ops, request).await;
    }
    check_level(&state, Level::FLEET, "keep the snapshots of a deleted volume")?;
    check_unused(&ops.cluster, record, |_| true, CLOSING_TIMEOUT).await?;
    let op = ClusterOp::Life(record.id, LifeOp::Retire);
    ops.cluster.judge(op.clone())?;
    let kept = Vec::from_iter(kept.iter().map(|point| point.name.as_str())).join(", ");
    if request.dry_run {
        return would(format!("volume {name} would be deleted with its snapshots, except {kept}"));
    }
    // The name goes last, so that a command that was cut short can be repeated.
    for point in others {
        snapshot::remove(&ops.cluster, &[record], point.id, false).await?;
    }
    ops.cluster.submit(op).await?;
    let new = ops.state().volumes.get(&record.id).map_or_else(String::new, |now| now.name.clone());
    let text = format!("volume {name} is deleted; as {new}, it keeps its room and these snapshots: {kept}");
    ops.events.record(Some(name), NewEvent::new(EventKind::Deleted, text.clone()));
    Ok(done(&ops.cluster, record.id, text))
}

/// Deletes a snapshot, and each retired volume that has none left. It looks for these also if the snapshot is gone
/// already, because an earlier request may have been cut short.
pub(crate) async fn delete_snapshot(
    ops: &Arc<Operations>,
    request: &SnapshotDelete,
) -> Result<Done, Refusal> {
    let mut result = snapshot::delete(ops, request).await;
    let state = ops.state();
    let named = request.volumes.iter().filter_map(|name| find_volume(&state, name).ok());
    for record in Vec::from_iter(named.filter(|record| record.life.retired.is_some())) {
        let name = &record.name;
        if request.dry_run {
            result.iter_mut().for_each(|done| done.text += &format!("; {name} goes with its last snapshot"));
        } else if is_spent(ops, record).await? {
            let request =
                VolumeDelete { volume: name.clone(), lost: false, keep_pinned: false, dry_run: false };
            let gone = retried(&ops.cluster, name, || replicas::delete(ops, &request)).await?;
            result.iter_mut().for_each(|done| done.text += &format!("; {}", gone.text));
        }
    }
    result
}

/// A schedule or backup may have made one more snapshot while the volume was being retired. That one does not count.
async fn is_spent(ops: &Arc<Operations>, record: &VolumeRecord) -> Result<bool, Refusal> {
    Ok(snapshot::inventory(ops, record).await?.points.iter().all(|it| {
        it.point.kind != PointKind::Snapshot || !it.point.is_pinned && it.point.origin != Origin::Manual
    }))
}
