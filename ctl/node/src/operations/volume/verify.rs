//! `volume verify`: the operator's requests, and the calls between nodes that serve them (docs/how-to/checksums.md).
//!
//! Only the primary changes a volume's verification record, and only after it has asked the other replicas' nodes for a
//! newer record. The module `drive` runs the verification.

pub(crate) mod checksums;
pub(crate) mod drive;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::Verify;
use blkrepl_api::verify::{RunState, VerifyRun, VerifyView};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::{Allocation, VerifyRecord};
use blkrepl_membership::cluster::calls::{self, Call, Handler};
use blkrepl_membership::cluster::lookup::{check_open, find_node, find_volume};
use blkrepl_membership::cluster::rpc::CallError;
use blkrepl_membership::events::{NewEvent, wall_seconds};
use blkrepl_replicas::volumes::verify::allocation;
use blkrepl_replicas::volumes::verify::record::{self, VolumeLayout, next_run};
use serde_json::json;
use tokio::sync::OwnedMutexGuard;

use super::handover::move_to;
use crate::operations::Operations;

/// Timeout for a call that fetches or stores a verification record, or scans a replica for holes.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for the lock on the verification record, which is held during each pass.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the primary may take for a request.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(28);

/// Starts or resumes a verification run, and returns without waiting for its end.
pub(crate) async fn begin(ops: &Arc<Operations>, wanted: Verify) -> Result<VerifyView, Refusal> {
    let state = ops.state();
    let name = wanted.volume.clone();
    let volume = find_volume(&state, &name)?;
    let mut primary = primary_of(volume)?;
    check_in_sync(&state, volume).map_err(|refusal| {
        refusal.reworded(|why| {
            format!(
                "{name} cannot be verified: {why}. Wait until `blkrepl status` shows every replica in-sync"
            )
        })
    })?;
    if wanted.repair {
        check_open(&state, volume)?;
        check_repairable(&ops.cluster, volume).await?;
    }
    if let Some(from) = &wanted.from {
        if !wanted.repair {
            return Err(Refusal::invalid("--from names the right copy for --repair; add that"));
        }
        primary = find_node(&state, from)?;
        // Check first, so that the volume is not moved for a request that the new primary would refuse.
        let shown = ops.cluster.call(primary, calls::VerifyShow { volume: volume.id }, RECORD_TIMEOUT).await;
        shown.map_err(|error| refusal_of(&ops.cluster, primary, error))?;
        next_run(
            show(&ops.cluster, &name).await?.run.as_ref(),
            &wanted,
            from,
            shape(volume),
            wall_seconds(),
        )?;
        move_to(ops, &name, from).await?;
    }
    let record =
        ops.cluster.call(primary, calls::VerifyBegin { volume: volume.id, wanted }, PRIMARY_TIMEOUT).await;
    Ok(view(volume, record.map_err(|error| refusal_of(&ops.cluster, primary, error))?))
}

/// Stops a verification run after its current pass.
pub(crate) async fn stop(cluster: &Cluster, name: &str) -> Result<VerifyView, Refusal> {
    let state = cluster.state();
    let volume = find_volume(&state, name)?;
    let primary = primary_of(volume)?;
    let record = cluster.call(primary, calls::VerifyStop { volume: volume.id }, PRIMARY_TIMEOUT).await;
    Ok(view(volume, record.map_err(|error| refusal_of(cluster, primary, error))?))
}

/// The newest verification run that any replica's node has on record.
pub(crate) async fn show(cluster: &Arc<Cluster>, name: &str) -> Result<VerifyView, Refusal> {
    let state = cluster.state();
    let volume = find_volume(&state, name)?;
    let answers = call_replicas(cluster, volume, calls::VerifyShow { volume: volume.id }).await;
    if answers.values().all(Result::is_err) {
        let refusals: Vec<Refusal> = answers.into_values().filter_map(Result::err).collect();
        return Err(
            Refusal::of_all(&refusals).unwrap_or_else(|| Refusal::failed("the volume has no replica"))
        );
    }
    let is_primary = |id: NodeId| volume.primary.is_some_and(|primary| primary.node == id);
    let records = answers.into_iter().filter_map(|(id, answer)| Some((answer.ok()??, is_primary(id))));
    let newest = records.max_by_key(|(record, is_primarys)| (record.version, *is_primarys));
    let newest = newest.map(|(mut record, is_primarys)| {
        if record.run.state == RunState::Running && !is_primarys {
            record.run.note = Some("it waits for a primary to go on with it".into());
        }
        record
    });
    Ok(view(volume, newest))
}

fn view(volume: &VolumeRecord, record: Option<Box<VerifyRecord>>) -> VerifyView {
    let version = record.as_ref().map(|record| record.version).unwrap_or_default();
    VerifyView { volume: volume.name.clone(), version, run: record.map(|record| record.run) }
}

fn shape(volume: &VolumeRecord) -> VolumeLayout {
    VolumeLayout {
        size: volume.geometry.size(),
        replicas: volume.replicas.len(),
        has_checksums: volume.settings.checksums,
    }
}

fn primary_of(volume: &VolumeRecord) -> Result<NodeId, Refusal> {
    let name = &volume.name;
    let none = || {
        Refusal::failed(format!(
            "volume {name} has no primary (demoted): use `blkrepl promote {name}` on a node"
        ))
    };
    volume.primary.map(|primary| primary.node).ok_or_else(none)
}

fn check_in_sync(state: &ClusterState, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut nodes = volume.replicas.iter().map(|replica| replica.node);
    match nodes.find(|id| !volume.member(*id).is_some_and(|member| state.is_newest(member))) {
        Some(id) => Err(RefusalKind::NotInSync.with(format!("{} is not in sync", state.node_label(id)))),
        None => Ok(()),
    }
}

/// Fails unless every replica's node answers and supports verification. A node of an earlier release would treat a
/// repair as an ordinary write, and after a failover could copy its own bad blocks over the good ones.
async fn check_repairable(cluster: &Arc<Cluster>, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut answers =
        call_replicas(cluster, volume, calls::VerifyShow { volume: volume.id }).await.into_values();
    answers
        .try_for_each(|answer| answer.map(drop))
        .map_err(|refusal| refusal.reworded(|why| format!("{} cannot be repaired: {why}", volume.name)))
}

/// Turns the error of a verification call to node `id` into a refusal for the operator.
fn refusal_of(cluster: &Cluster, id: NodeId, error: CallError) -> Refusal {
    match error {
        CallError::Unanswered(refusal) => refusal.reworded(|why| format!("{why}; see `blkrepl status`")),
        CallError::Refused(refusal) => refusal,
        CallError::Unknown(_) => {
            let name = cluster.state().node_label(id);
            RefusalKind::Unsupported
                .with(format!("the release on {name} cannot verify; install this one there"))
        }
    }
}

/// Makes the same call to the nodes of all replicas.
async fn call_replicas<C: Call + Clone>(
    cluster: &Arc<Cluster>,
    volume: &VolumeRecord,
    call: C,
) -> BTreeMap<NodeId, Result<C::Answer, Refusal>> {
    let asked = volume.replicas.iter().map(move |r| (r.node, r.node, call.clone())).collect();
    let results = cluster.call_all(asked, RECORD_TIMEOUT).await;
    results
        .into_iter()
        .map(|(id, result)| (id, result.map_err(|error| refusal_of(cluster, id, error))))
        .collect()
}

impl Handler<calls::VerifyBegin> for Operations {
    async fn handle(
        self: &Arc<Self>,
        call: calls::VerifyBegin,
    ) -> Result<Option<Box<VerifyRecord>>, Refusal> {
        let calls::VerifyBegin { volume, wanted } = call;
        replica_here(&self.cluster, &self.state(), volume)?;
        begin_here(self, volume, &wanted).await?;
        Ok(self.verifications.get(volume).map(Box::new))
    }
}

impl Handler<calls::VerifyStop> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::VerifyStop) -> Result<Option<Box<VerifyRecord>>, Refusal> {
        let calls::VerifyStop { volume } = call;
        replica_here(&self.cluster, &self.state(), volume)?;
        stop_here(self, volume).await?;
        Ok(self.verifications.get(volume).map(Box::new))
    }
}

impl Handler<calls::VerifyShow> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::VerifyShow) -> Result<Option<Box<VerifyRecord>>, Refusal> {
        let calls::VerifyShow { volume } = call;
        replica_here(&self.cluster, &self.state(), volume)?;
        Ok(self.verifications.get(volume).map(Box::new))
    }
}

impl Handler<calls::VerifyKeep> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::VerifyKeep) -> Result<Option<Box<VerifyRecord>>, Refusal> {
        let calls::VerifyKeep { volume, record } = call;
        replica_here(&self.cluster, &self.state(), volume)?;
        let version = record.version;
        keep(self, volume, Some(record)).await;
        Ok(self.verifications.get(volume).filter(|own| own.version > version).map(Box::new))
    }
}

impl Handler<calls::VerifyAllocation> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::VerifyAllocation) -> Result<Allocation, Refusal> {
        let state = self.state();
        let volume = replica_here(&self.cluster, &state, call.volume)?;
        // Holes need checksums too, and only reading them gives them any.
        if volume.settings.checksums
            && checksums::status_here(self, volume.id).is_none_or(|sums| checksums::needs_reading(&sums))
        {
            let until = volume.geometry.blocks();
            return Ok(Allocation { data: vec![(call.from, until)], until });
        }
        let path = self.volumes.place(volume).paths().data.clone();
        let geometry = volume.geometry;
        let found = task::spawn_blocking(move || allocation::scan(&path, geometry, call.from)).await;
        found.map_err(Refusal::failed)
    }
}

fn replica_here<'a>(
    cluster: &Cluster,
    state: &'a ClusterState,
    id: VolumeId,
) -> Result<&'a VolumeRecord, Refusal> {
    let volume = state.volumes.get(&id).filter(|volume| volume.replica(cluster.config.id).is_some());
    volume.ok_or_else(|| Refusal::failed(format!("{} holds no replica of the volume", cluster.config.name)))
}

/// Takes the lock on the volume's verification record, and fails unless this node is primary. Also returns the volume's
/// current record in the cluster state.
async fn take_turn(ops: &Operations, id: VolumeId) -> Result<(OwnedMutexGuard<()>, VolumeRecord), Refusal> {
    let turn = tokio::time::timeout(TURN_TIMEOUT, ops.verifications.turn(id).lock_owned()).await;
    let turn = turn.map_err(|_| {
        Refusal::failed("a disk does not answer the verification under way; see `blkrepl status`")
    })?;
    let is_primary = |volume: &VolumeRecord| volume.primary == Some(ops.cluster.me());
    // The calling node may have learned of a move before this node.
    ops.cluster.wait_for(id, RECORD_TIMEOUT, is_primary).await;
    let volume = ops.state().volumes.get(&id).filter(|volume| is_primary(volume)).cloned();
    let volume = volume
        .ok_or_else(|| Refusal::failed(format!("{} is not primary any more; try again", ops.config.name)))?;
    Ok((turn, volume))
}

async fn begin_here(ops: &Arc<Operations>, id: VolumeId, wanted: &Verify) -> Result<(), Refusal> {
    let (_turn, volume) = take_turn(ops, id).await?;
    catch_up(ops, &volume).await?;
    let before = ops.verifications.get(id);
    let earlier = before.as_ref().map(|record| &record.run);
    if let Some(run) = next_run(earlier, wanted, &ops.config.name, shape(&volume), wall_seconds())? {
        change(ops, &volume, before.as_ref(), run);
        publish(ops, &volume).await;
    }
    Ok(())
}

async fn stop_here(ops: &Arc<Operations>, id: VolumeId) -> Result<(), Refusal> {
    let (_turn, volume) = take_turn(ops, id).await?;
    // Ignore unreachable nodes: it must be possible to stop a run that is waiting for such a node.
    let _away = catch_up(ops, &volume).await;
    if let Some(record) = ops.verifications.get(id).filter(|record| record.run.state == RunState::Running) {
        let run =
            VerifyRun { state: RunState::Stopped, note: None, updated: wall_seconds(), ..record.run.clone() };
        change(ops, &volume, Some(&record), run);
        publish(ops, &volume).await;
    }
    Ok(())
}

/// Keeps another node's record if it is newer.
async fn keep(ops: &Operations, id: VolumeId, record: Option<Box<VerifyRecord>>) {
    if record.is_some_and(|record| record.volume == id && ops.verifications.take(*record)) {
        ops.verifications.save(id).await;
    }
}

/// Fetches the newest verification record from the replicas' nodes. Fails if a node that may have that record does not
/// answer.
async fn catch_up(ops: &Arc<Operations>, volume: &VolumeRecord) -> Result<(), Refusal> {
    let mut result = Ok(());
    for answer in
        call_replicas(&ops.cluster, volume, calls::VerifyShow { volume: volume.id }).await.into_values()
    {
        match answer {
            Ok(answer) => keep(ops, volume.id, answer).await,
            Err(refusal) if refusal.kind == RefusalKind::Unsupported => {}
            Err(refusal) => result = Err(refusal),
        }
    }
    result
}

/// As the primary, stores `run` in the in-memory record, unless a later primary has changed that record. Records an
/// event if the run has ended.
fn change(ops: &Operations, volume: &VolumeRecord, before: Option<&VerifyRecord>, run: VerifyRun) {
    let name = &volume.name;
    let found = run.found;
    let event = match run.state {
        RunState::Running => None,
        _ if found.remains() => Some(NewEvent::new(
            EventKind::CopiesDiffer,
            format!(
                "the copies of {name} are not right ({}); see `blkrepl volume verify {name} --status`",
                run.line()
            ),
        )),
        RunState::Stopped => Some(NewEvent::new(EventKind::VerifyStopped, run.line())),
        RunState::Finished => Some(NewEvent::new(EventKind::Verified, run.line())),
    };
    if ops.verifications.take(record::successor(before, volume.id, volume.reign.0, run))
        && let Some(event) = event
    {
        let data = json!(found).as_object().cloned().unwrap_or_default();
        ops.events.record(Some(name), NewEvent { data, ..event });
    }
}

/// Saves the record here, and on the other replicas' nodes as far as they answer.
async fn publish(ops: &Arc<Operations>, volume: &VolumeRecord) {
    ops.verifications.save(volume.id).await;
    if let Some(record) = ops.verifications.get(volume.id) {
        call_replicas(
            &ops.cluster,
            volume,
            calls::VerifyKeep { volume: volume.id, record: Box::new(record) },
        )
        .await;
    }
}
