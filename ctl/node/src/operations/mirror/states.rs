//! The whole states that a standby has, and the snapshots that keep what an operator's choice overwrites.

use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_api::request::SnapshotCreate;
use blkrepl_api::snapshots::{PointView, dated_name};
use blkrepl_cluster::mirrors::{Mirror, RecoveryPoint};
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::events::wall_seconds;
use blkrepl_snapshots::{Origin, PointId, PointKind};

use super::volumes_of;
use crate::operations::Operations;
use crate::operations::snapshot::{make, on_all, snapshots_of};

/// The snapshots that all volumes of a mirror have, oldest first.
///
/// A session that has ended may still cut a snapshot, with blocks of the next pass in it. So of the mirror's own
/// snapshots, only the recovery point and the oldest count.
pub(super) async fn whole_states(ops: &Arc<Operations>, mirror: &Mirror) -> Result<Vec<PointView>, Refusal> {
    let all = snapshots_of(ops, &volumes_of(&ops.state(), mirror)).await?;
    let is_everywhere = |point: &&PointView| {
        let is_same = |other: &PointView| other.id == point.id && other.kind == PointKind::Snapshot;
        all.iter().all(|volume| volume.points.iter().any(is_same))
    };
    let common = || all.iter().take(1).flat_map(|first| &first.points).filter(is_everywhere);
    let oldest = common().find(|point| point.origin == Origin::Mirror).map(|point| point.id);
    let trusted = [oldest, mirror.recovery.map(|recovery| recovery.point)];
    let is_whole = |point: &&PointView| point.origin != Origin::Mirror || trusted.contains(&Some(point.id));
    Ok(common().filter(is_whole).cloned().collect())
}

/// `wanted`, or `wanted-2` and so on if a point other than `id` has that name.
pub(super) async fn free_name(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
    wanted: &str,
    id: Option<PointId>,
) -> Result<String, Refusal> {
    let all = snapshots_of(ops, volumes).await?;
    let others = || all.iter().flat_map(|volume| &volume.points).filter(|point| Some(point.id) != id);
    let mut names = std::iter::once(wanted.to_owned()).chain((2_u32..).map(|n| format!("{wanted}-{n}")));
    Ok(names.find(|name| others().all(|point| point.name != *name)).expect("the points are not endless"))
}

/// Makes a snapshot the operator's, and pins it, so that it stays. `command` is what overwrites
/// that state. Returns the snapshot's label, such as `db,wal@before-follow-2026-03-02T06-00-00Z`.
pub(super) async fn keep(
    ops: &Arc<Operations>,
    mirror: &Mirror,
    point: &PointView,
    command: &str,
    is_dry: bool,
) -> Result<String, Refusal> {
    let state = ops.state();
    let volumes = volumes_of(&state, mirror);
    let name = match point.origin {
        Origin::Manual => point.name.clone(),
        _ => {
            let wanted = format!("before-{command}-{}", dated_name(point.time));
            free_name(ops, &volumes, &wanted, Some(point.id)).await?
        }
    };
    let label = format!("{}@{name}", state.mirrored_names(mirror).join(","));
    if !is_dry {
        on_all(ops, &volumes, SnapshotStep::Rename { id: point.id, name, origin: Origin::Manual }).await?;
        on_all(ops, &volumes, SnapshotStep::Pin { id: point.id, is_pinned: true }).await?;
    }
    Ok(label)
}

/// Keeps the content of volumes that are to become a standby. Returns the snapshot's name, and the recovery point that
/// the snapshot is until a pass has ended exact.
pub(super) async fn keep_content(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
) -> Result<(String, RecoveryPoint), Refusal> {
    let point = PointId(random_id().map_err(Refusal::failed)?);
    let time = wall_seconds();
    let request = SnapshotCreate {
        volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        name: free_name(ops, volumes, &format!("before-join-{}", dated_name(time)), None).await?,
        time: Some(time),
        pin: ops.state().level >= Level::STORE_2,
        ..SnapshotCreate::default()
    };
    make(ops, volumes, &request, point, None).await?;
    Ok((request.name, RecoveryPoint { point, time, is_given_up: true }))
}
