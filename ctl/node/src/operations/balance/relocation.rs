//! Moves a replica to another node. The new replica is added first, and the old one goes only when all others are in
//! sync. The cluster state records the move, so any node can finish it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind, ReplicaState, ReplicaView, StatusView};
use blkrepl_cluster::balance::Step;
use blkrepl_cluster::placement::{PlacementOp, Relocation};
use blkrepl_cluster::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_membership::events::NewEvent;
use tokio::time::{Instant, sleep};

use crate::operations::Operations;
use crate::operations::outcome::done;
use crate::operations::status::status_of_members;
use crate::operations::volume::locations::Wish;
use crate::operations::volume::replicas::{self, Placing};
use crate::operations::volume::{batch, removal};

/// The leader takes the next step of a move whose volume has not changed for so long.
const ADOPT_INTERVAL: Duration = Duration::from_secs(5);

/// A step in words.
pub(super) fn describe(state: &ClusterState, Step { volume, from, to: (to, pool) }: &Step) -> String {
    let pool = pool.as_ref().map(|pool| format!(", pool {pool}")).unwrap_or_default();
    let from = state.node_label(*from);
    let to = state.node_label(*to);
    format!("the replica of {} from {from} to {to}{pool}", state.volumes[volume].name)
}

/// Adds the new replica, unless the volume has changed since `state`.
pub(super) async fn begin(
    ops: Arc<Operations>,
    state: Arc<ClusterState>,
    step: Step,
) -> Result<Done, Refusal> {
    let record = &state.volumes[&step.volume];
    let Step { volume, from, to: (to, pool) } = step.clone();
    check_sound(&ops, &status_of_members(&ops, &[record]).await, record, &state.node_label(from)).await?;
    let wish = Wish { disk: None, pool: pool.as_deref() };
    let placing =
        Placing { overwrite: false, as_file: false, wish, instead_of: Some(from), leaves_pool: false };
    let (location, _warning) = replicas::examine(&ops.cluster, &state, record, to, placing).await?;
    let op = PlacementOp::Relocate { volume, expected_epoch: record.epoch, from, to, location };
    let text = format!("moves {}", describe(&state, &step));
    if !replicas::is_overtaken(&ops.cluster, ClusterOp::Placement(op)).await? {
        ops.events.record(Some(&record.name), NewEvent::new(EventKind::ReplicaAdded, text.clone()));
    }
    Ok(done(&ops.cluster, volume, text))
}

/// Fails if the volume is demoted, or the replica on `from` may be its only right copy.
async fn check_sound(
    ops: &Operations,
    status: &StatusView,
    record: &VolumeRecord,
    from: &str,
) -> Result<(), Refusal> {
    let name = &record.name;
    let demoted = record.demoted.then(|| format!("it is demoted; type `blkrepl promote {name}`"));
    let view = status.volumes.iter().find(|view| view.name == *name);
    let why = demoted.or(removal::why_needed(ops, Vec::from_iter(view.cloned()), from).await);
    why.map_or(
        Ok(()),
        |why| Err(RefusalKind::NotInSync.with(format!("volume {name} stays on {from}: {why}"))),
    )
}

/// Takes the next step of each move of these volumes.
pub(super) async fn advance(ops: &Arc<Operations>, records: &[&VolumeRecord]) -> Vec<Result<Done, Refusal>> {
    let status = Arc::new(status_of_members(ops, records).await);
    let job = |record: &&VolumeRecord| {
        let ops = Arc::clone(ops);
        let status = Arc::clone(&status);
        let relocation = record.relocation?;
        let record = (*record).clone();
        Some(async move { advance_one(&ops, &status, &record, relocation).await })
    };
    batch::run(Instant::now(), records.iter().filter_map(job).collect()).await
}

async fn advance_one(
    ops: &Arc<Operations>,
    status: &StatusView,
    record: &VolumeRecord,
    relocation: Relocation,
) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &record.name;
    let [from, to] = [relocation.from, relocation.to].map(|node| state.node_label(node));
    let told = |text| Ok(done(&ops.cluster, record.id, text));
    let Some(view) = status.volumes.iter().find(|view| view.name == *name && view.epoch == record.epoch.0)
    else {
        return told(format!("volume {name} is changing"));
    };
    check_sound(ops, status, record, &from).await?;
    let answers =
        |replica: &ReplicaView| status.nodes.iter().any(|it| it.name == replica.node && it.reachable);
    let is_well = |it: &&ReplicaView| {
        it.state == ReplicaState::InSync && view.in_sync.contains(&it.node) && answers(it)
    };
    // An old replica that is out of sync protects nothing, so only the new one counts then.
    let counts = |it: &&ReplicaView| it.node == to || it.node != from && view.in_sync.contains(&from);
    let Some(awaited) = view.replicas.iter().filter(counts).find(|it| !is_well(it)) else {
        return match replicas::remove_from(ops, record, relocation.from).await {
            // Another command, or the leader, has taken this step.
            Err(_) if ops.state().volumes.get(&record.id).is_none_or(|now| now.epoch != record.epoch) => {
                told(format!("volume {name} is changing"))
            }
            result => result,
        };
    };
    let text = format!("volume {name} is copied to {}{}", awaited.node, replicas::how_far(status, awaited));
    if awaited.failure.is_none() && answers(awaited) {
        return told(text);
    }
    Err(RefusalKind::NotInSync.with(format!(
        "{text}. Its replica on {from} goes by itself after that. To give the move up, remove the replica on {to}"
    )))
}

/// While this node leads, finishes the moves that no command attends to. Runs until the task is dropped.
pub(crate) async fn finish_abandoned(ops: Arc<Operations>) {
    let mut seen = BTreeSet::new();
    loop {
        sleep(ADOPT_INTERVAL).await;
        let state = ops.state();
        let leads = ops.cluster.leads();
        let mut moving = Vec::from_iter(state.volumes.values().filter(|it| leads && it.relocation.is_some()));
        let before = std::mem::replace(&mut seen, moving.iter().map(|it| (it.id, it.epoch)).collect());
        moving.retain(|it| before.contains(&(it.id, it.epoch)) && state.services.maintenance.is_none());
        if !moving.is_empty() {
            let failures = advance(&ops, &moving).await.into_iter().filter_map(Result::err);
            failures.for_each(|why| tracing::debug!("a replica cannot move yet: {why}"));
        }
    }
}
