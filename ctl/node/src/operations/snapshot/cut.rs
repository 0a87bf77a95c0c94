//! One attempt to make a point in one or several volumes.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_cluster::VolumeRecord;
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_snapshots::NewPoint;

use super::primary::call_each;
use crate::operations::failover::may_pass;

/// Empties the caches of the volumes' disks, so that the first writes after a cut need not wait for that. Fails for a
/// group in which a volume hangs, because the cut would hold the writes of the other volumes in vain.
pub(super) async fn settle(cluster: &Arc<Cluster>, volumes: &[&VolumeRecord]) -> Result<(), Refusal> {
    let settled = on_all(cluster, volumes, SnapshotStep::Settle).await;
    if volumes.len() == 1 { Ok(()) } else { settled }
}

/// Makes the point in all volumes at one instant. No volume is cut before the writes of all are held, and a cut fails
/// if its hold has lapsed, so no snapshot has a write that followed one which another snapshot lacks [P12].
///
/// After a failure some of the volumes may have the point, and the caller has to delete it there.
pub(super) async fn cut(
    cluster: &Arc<Cluster>,
    volumes: &[&VolumeRecord],
    point: &NewPoint,
) -> Result<(), Refusal> {
    if volumes.len() == 1 {
        return on_all(cluster, volumes, SnapshotStep::Create(point.clone())).await;
    }
    let id = point.id;
    let attempt = random_id().map_err(Refusal::failed)?;
    if let Err(refusal) = on_all(cluster, volumes, SnapshotStep::Hold { point: point.clone(), attempt }).await
    {
        let _lapses_anyway = on_all(cluster, volumes, SnapshotStep::Release { id, attempt }).await;
        return Err(refusal);
    }
    on_all(cluster, volumes, SnapshotStep::Cut { id, attempt }).await
}

/// Takes a step in all volumes at the same time, once. Of several failures, returns one that does not pass by itself.
async fn on_all(
    cluster: &Arc<Cluster>,
    volumes: &[&VolumeRecord],
    step: SnapshotStep,
) -> Result<(), Refusal> {
    let call_of = |volume| calls::SnapshotChange { volume, step: step.clone() };
    let results = call_each(cluster, volumes, Duration::ZERO, call_of).await;
    results.into_iter().filter_map(Result::err).min_by_key(may_pass).map_or(Ok(()), Err)
}
