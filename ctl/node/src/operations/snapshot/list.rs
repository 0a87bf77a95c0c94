//! `snapshot list` and `snapshot show`, and the points of a volume for other operations.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::request::SnapshotChanged;
use blkrepl_api::snapshots::{ChangedView, SnapshotsView, UnknownSnapshots, VolumeSnapshots};
use blkrepl_cluster::VolumeRecord;
use blkrepl_snapshots::{Inventory, PointId};

use super::primary::{FAILOVER_TIMEOUT, call, call_each};
use crate::cluster::calls;
use crate::cluster::lookup::find_volume;
use crate::operations::Operations;

/// How long the list of one volume waits for the other volumes of its groups.
const GROUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The points of a volume, from its primary. Waits for a failover. A volume without snapshot space has none.
pub(crate) async fn inventory(ops: &Arc<Operations>, volume: &VolumeRecord) -> Result<Inventory, Refusal> {
    if volume.geometry.store().is_none() {
        return Ok(Inventory::default());
    }
    call(&ops.cluster, volume.id, FAILOVER_TIMEOUT, calls::SnapshotInventory { volume: volume.id }).await
}

fn view_of(volume: &VolumeRecord, inventory: &Inventory) -> VolumeSnapshots {
    VolumeSnapshots::of(&volume.name, volume.geometry.store().map_or(0, |store| store.size), inventory)
}

/// The points of each of the volumes, in their order.
pub(super) async fn snapshots_of(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
) -> Result<Vec<VolumeSnapshots>, Refusal> {
    let mut all = Vec::new();
    for volume in volumes {
        all.push(view_of(volume, &inventory(ops, volume).await?));
    }
    Ok(all)
}

/// Lists the points of the volume `only`, or of all volumes that have snapshot space.
pub(crate) async fn list(ops: &Arc<Operations>, only: Option<&str>) -> Result<SnapshotsView, Refusal> {
    let state = ops.state();
    let mut others: Vec<&VolumeRecord> = state.volumes.values().collect();
    others.retain(|volume| volume.geometry.store().is_some() && only != Some(volume.name.as_str()));
    others.sort_by(|a, b| a.name.cmp(&b.name));
    let Some(only) = only else {
        let mut view = gather(ops, &others, FAILOVER_TIMEOUT).await;
        view.find_groups();
        return Ok(view);
    };
    let volume = find_volume(&state, only)?;
    let own = view_of(volume, &inventory(ops, volume).await?);
    if own.points.iter().all(|point| point.group <= 1) {
        return Ok(SnapshotsView { volumes: vec![own], unknown: Vec::new() });
    }
    // Only the other volumes can tell whether a group is whole.
    let Ok(mut view) = tokio::time::timeout(GROUP_TIMEOUT, gather(ops, &others, Duration::ZERO)).await else {
        return Ok(SnapshotsView { volumes: vec![own], unknown: Vec::new() });
    };
    view.volumes.push(own);
    view.volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    view.find_groups();
    view.volumes.retain(|listed| listed.volume == only);
    view.unknown.clear();
    Ok(view)
}

async fn gather(ops: &Operations, volumes: &[&VolumeRecord], timeout: Duration) -> SnapshotsView {
    let answers =
        call_each(&ops.cluster, volumes, timeout, |volume| calls::SnapshotInventory { volume }).await;
    let mut view = SnapshotsView::default();
    for (volume, answer) in volumes.iter().zip(answers) {
        match answer {
            Ok(inventory) => view.volumes.push(view_of(volume, &inventory)),
            Err(why) => view.unknown.push(UnknownSnapshots { volume: volume.name.clone(), why: why.text }),
        }
    }
    view
}

/// How much was written to a volume since a point.
pub(crate) async fn changed(
    ops: &Arc<Operations>,
    request: &SnapshotChanged,
) -> Result<ChangedView, Refusal> {
    let state = ops.state();
    let volume = find_volume(&state, &request.volume)?;
    let since = view_of(volume, &inventory(ops, volume).await?).point(&request.since)?.id;
    Ok(ChangedView { bytes: written_since(ops, volume, since).await? })
}

pub(crate) async fn written_since(
    ops: &Operations,
    volume: &VolumeRecord,
    since: PointId,
) -> Result<u64, Refusal> {
    call(&ops.cluster, volume.id, FAILOVER_TIMEOUT, calls::SnapshotChanges { volume: volume.id, since }).await
}
