//! `snapshot list` and `snapshot show`, and the points of a volume for other operations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::request::SnapshotChanged;
use blkrepl_api::snapshots::{ChangedView, SnapshotsView, UnknownSnapshots, VolumeSnapshots};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::VolumeRecord;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::lookup::find_volume;
use blkrepl_membership::cluster::{Cluster, asker, calls};
use blkrepl_snapshots::{Inventory, PointId};

use super::primary::{FAILOVER_TIMEOUT, call, call_each};
use crate::operations::Operations;

/// How long the list of one volume waits for the other volumes of its groups.
const GROUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Most calls to one primary at a time.
const CALLS_MAX: usize = 64;

/// The points of a volume, from its primary. Waits for a failover. A volume without snapshot space has none.
pub(crate) async fn inventory(ops: &Arc<Operations>, volume: &VolumeRecord) -> Result<Inventory, Refusal> {
    if volume.geometry.store().is_none() {
        return Ok(Inventory::default());
    }
    call(&ops.cluster, volume.id, FAILOVER_TIMEOUT, calls::SnapshotInventory { volume: volume.id }).await
}

fn view_of(volume: &VolumeRecord, inventory: &Inventory) -> VolumeSnapshots {
    let space = volume.geometry.store_size();
    VolumeSnapshots { limit_bytes: volume.store_limit, ..VolumeSnapshots::of(&volume.name, space, inventory) }
}

/// The points of each of the volumes, in their order.
pub(crate) async fn snapshots_of(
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
    let mut others: Vec<&VolumeRecord> =
        state.volumes.values().filter(|volume| asker::sees(volume)).collect();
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
    let mut by_primary = BTreeMap::<_, Vec<_>>::new();
    for volume in volumes {
        by_primary.entry(volume.primary.map(|primary| primary.node)).or_default().push((*volume).clone());
    }
    let ask = |volumes| inventories(Arc::clone(&ops.cluster), volumes, timeout);
    let answers = by_primary.into_values().map(ask).collect::<JoinSet<_>>().join_all().await;
    let mut answers: Vec<_> = answers.into_iter().flatten().collect();
    answers.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    let mut view = SnapshotsView::default();
    for (volume, answer) in &answers {
        match answer {
            Ok(inventory) => view.volumes.push(view_of(volume, inventory)),
            Err(why) => {
                view.unknown.push(UnknownSnapshots { volume: volume.name.clone(), why: why.text.clone() })
            }
        }
    }
    view
}

/// Asks for the points of volumes that have one primary, [`CALLS_MAX`] at a time.
async fn inventories(
    cluster: Arc<Cluster>,
    volumes: Vec<VolumeRecord>,
    timeout: Duration,
) -> Vec<(VolumeRecord, Result<Inventory, Refusal>)> {
    let mut answers = Vec::new();
    let give_up = Instant::now() + timeout;
    for some in volumes.chunks(CALLS_MAX) {
        let some = Vec::from_iter(some);
        let left = give_up.saturating_duration_since(Instant::now());
        let round = call_each(&cluster, &some, left, |volume| calls::SnapshotInventory { volume }).await;
        let is_silent =
            round.iter().all(|one| one.as_ref().is_err_and(|why| why.kind == RefusalKind::Unreachable));
        answers.extend(round);
        if is_silent {
            // Each further round would wait for the same node.
            let why = RefusalKind::Unreachable.with("its primary does not answer; see `blkrepl status`");
            answers.resize(volumes.len(), Err(why));
            break;
        }
    }
    volumes.into_iter().zip(answers).collect()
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

/// Reads what the snapshot space keeps of a snapshot, until the time `end` at most. Returns the bytes that are lost.
pub(crate) async fn lost_in_store(
    ops: &Operations,
    volume: &VolumeRecord,
    id: PointId,
    end: Instant,
) -> Result<u64, Refusal> {
    let mut lost = 0;
    let mut next = Some(0);
    while let Some(from) = next.filter(|from| *from == 0 || Instant::now() < end) {
        let asked = calls::SnapshotCheck { volume: volume.id, id, from };
        let (more, after) = call(&ops.cluster, volume.id, FAILOVER_TIMEOUT, asked).await?;
        lost += more;
        next = after;
    }
    Ok(lost)
}
