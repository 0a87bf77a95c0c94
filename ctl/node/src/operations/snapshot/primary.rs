//! Calls to the primaries of volumes, wherever they are now.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::VolumeId;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::calls::{self, Call};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};

use crate::operations::{Operations, failover};

/// How long a step of an operation is repeated while a volume's primary changes or is busy. Three such steps fit into
/// the time for which a client waits.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Calls the primary of each volume at the same time, and repeats a call for up to `timeout` while its failure [may
/// pass](failover::may_pass). The results are in the order of the volumes.
pub(super) async fn call_each<C: Call + Clone + Sync>(
    cluster: &Arc<Cluster>,
    volumes: &[&VolumeRecord],
    timeout: Duration,
    call_of: impl Fn(VolumeId) -> C,
) -> Vec<Result<C::Answer, Refusal>> {
    let mut tasks = Vec::new();
    for volume in volumes {
        let cluster = Arc::clone(cluster);
        let id = volume.id;
        let made = call_of(volume.id);
        tasks.push(task::spawn(async move { call(&cluster, id, timeout, made).await }));
    }
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await.unwrap_or_else(|error| Err(Refusal::failed(error))));
    }
    results
}

/// Takes a step in all volumes, and waits for a failover.
pub(crate) async fn on_all(
    ops: &Operations,
    volumes: &[&VolumeRecord],
    step: SnapshotStep,
) -> Result<(), Refusal> {
    let call_of = |volume| calls::SnapshotChange { volume, step: step.clone() };
    let results = call_each(&ops.cluster, volumes, FAILOVER_TIMEOUT, call_of).await;
    Refusal::of_all(&Vec::from_iter(results.into_iter().filter_map(Result::err))).map_or(Ok(()), Err)
}

/// As [`call_each`], for one volume.
pub(crate) async fn call<C: Call + Clone + Sync>(
    cluster: &Cluster,
    volume: VolumeId,
    timeout: Duration,
    call: C,
) -> Result<C::Answer, Refusal> {
    failover::retry(cluster, Instant::now() + timeout, || call_once(cluster, volume, call.clone())).await
}

async fn call_once<C: Call>(cluster: &Cluster, volume: VolumeId, call: C) -> Result<C::Answer, Refusal> {
    let state = cluster.state();
    let gone = || RefusalKind::NotFound.with("the volume was deleted meanwhile; see `blkrepl volume list`");
    let record = state.volumes.get(&volume).ok_or_else(gone)?;
    let name = &record.name;
    if record.geometry.store().is_none() {
        return Err(RefusalKind::NotFound.with(format!(
            "volume {name} has no snapshot space any more, and so no snapshots; see `blkrepl events`"
        )));
    }
    let primary = record.primary.ok_or_else(|| {
        Refusal::failed(format!(
            "volume {name} has no primary, which would know its snapshots; see `blkrepl promote {name}`"
        ))
    })?;
    // A frozen primary never answers, so stop waiting for it once it has a successor.
    let answer = tokio::select! {
        answer = cluster.call(primary.node, call, CALL_TIMEOUT) => answer,
        true = cluster.wait_for(volume, CALL_TIMEOUT, |now| now.primary != Some(primary)) => {
            return Err(RefusalKind::Uncertain.with(format!("the primary of volume {name} has changed")));
        }
    };
    answer.map_err(|error| match error {
        CallError::Refused(refusal) => refusal,
        // At this feature level every node knows the call, so one that refuses it as unknown is starting or stopping.
        CallError::Unanswered(why) | CallError::Unknown(why) => RefusalKind::Unreachable
            .with(format!("the primary of volume {name} does not answer ({why}); see `blkrepl why {name}`")),
    })
}
