//! `promote`: makes this node the primary of a volume, by force if need be. `ways` decides how.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::Promote;
use blkrepl_api::{Done, Refusal, RefusalKind, size};
use blkrepl_cluster::{ClusterOp, VolumeRecord};
use blkrepl_core::types::LineageId;
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::lookup::find_volume;
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::volumes::Opening;

use super::handover::do_move;
use super::ways::{self, Way};
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown, wait_served, with_service_note};
use crate::operations::status::partial_status;

/// The end of the message for a replica that has not failed, but does not run yet.
const NOT_OPEN: &str = "is not open yet; try again once `blkrepl status` shows a Raft leader";

pub(crate) async fn promote(ops: &Arc<Operations>, request: &Promote) -> Result<Done, Refusal> {
    let Promote { volume: ref name, force, discard_inconsistent } = *request;
    let me = ops.cluster.me();
    if !ops.state().is_newest(me) && ops.cluster.no_quorum().await.is_none() {
        ops.cluster.wait_registered(me).await;
    }
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let my_name = &ops.config.name;
    let way = Way::of(&state, record, me);
    if way == Way::NoReplica {
        return Err(RefusalKind::NotFound
            .with(format!("{my_name} holds no replica of {name}; ask a node that does (--admin)")));
    }
    let already = || Ok(done(&ops.cluster, record.id, format!("{my_name} is primary of {name} already")));
    // Succeed at once, so that the command can be repeated. Without a lease this node serves nothing, and another node
    // may have taken over. With `--force` the operator suspects a problem. In both cases the quorum is checked first.
    if way == Way::Already && !force && ops.cluster.has_lease() {
        return already();
    }
    // A forced promotion needs a quorum too, because Raft has to commit it.
    if let Some(why) = ops.cluster.no_quorum().await {
        return Err(
            RefusalKind::NoQuorum.with(format!("{my_name} cannot become or stay primary of {name}: {why}"))
        );
    }
    let volume = record.id;
    let expected_epoch = record.epoch;
    let text = format!("{my_name} is primary of {name}");
    match way {
        Way::Already => return already(),
        Way::Move(primary) => return do_move(ops, record, primary, me.node).await,
        Way::Vacant => {
            let op = ClusterOp::Promote { volume, expected_epoch, to: me, operator: true };
            return commit_promotion(ops, record, op, text).await;
        }
        Way::Restarted if !force => {
            eligible(ops, record)?;
            let op = ClusterOp::PromoteRestarted { volume, expected_epoch, to: me, operator: true };
            return commit_promotion(ops, record, op, text).await;
        }
        Way::Restarted | Way::Force | Way::NoReplica => {}
    }
    let loss = loss(ops, record).await;
    if !force {
        return Err(RefusalKind::NotInSync.with(format!(
            "{my_name} is not in sync with {name}{}: --force would discard {loss}. Wait for the resync. To accept the \
             loss and start a new lineage: `blkrepl promote {name} --force`",
            why_not(ops, record)
        )));
    }
    force_promote(ops, record, discard_inconsistent, &loss).await
}

/// For a volume whose members have all restarted: fails unless this node's replica still holds the data of the
/// incarnation that the in-sync set names [R6].
fn eligible(ops: &Operations, record: &VolumeRecord) -> Result<(), Refusal> {
    let handle = ops.volumes.handle(record.id).ok_or_else(|| {
        Refusal::failed(
            ops.volumes.failure(record.id).unwrap_or_else(|| format!("the replica here {NOT_OPEN}")),
        )
    })?;
    if !ways::continues(record, ops.config.id, &handle.status().report) {
        return Err(RefusalKind::NotInSync.with(format!(
            "every in-sync replica of {} restarted, and this one cannot show that it still holds what it held before. \
             Promote another replica, or use --force",
            record.name
        )));
    }
    Ok(())
}

fn why_not(ops: &Operations, record: &VolumeRecord) -> String {
    let Some(handle) = ops.volumes.handle(record.id) else {
        return ops
            .volumes
            .failure(record.id)
            .map_or_else(String::new, |reason| format!(" (its replica failed: {reason})"));
    };
    let status = handle.status();
    if status.report.inconsistent {
        return " (a resync into it has begun and not ended)".to_string();
    }
    let restarted = record.member(ops.config.id).is_some();
    if restarted { " (it restarted since it was)".to_string() } else { String::new() }
}

/// What a forced promotion of this node would discard.
async fn loss(ops: &Arc<Operations>, record: &VolumeRecord) -> String {
    let me = ops.config.id;
    let view = partial_status(ops, &[record.id]).await;
    let my_view = view.volumes.iter().find(|v| v.name == record.name);
    let mine = my_view.and_then(|v| v.replicas.iter().find(|r| r.node == ops.config.name));
    let holders: Vec<String> =
        record.in_sync.iter().filter(|m| m.node != me).map(|m| ops.state().node_label(m.node)).collect();
    let holders = if holders.is_empty() { "no other node".to_string() } else { holders.join(", ") };
    let answered = my_view.is_some_and(|v| {
        let knows = |name: &str| record.in_sync.iter().any(|m| ops.state().node_label(m.node) == name);
        v.replicas.iter().any(|r| r.node != ops.config.name && knows(&r.node) && r.epoch.is_some())
    });
    let dirty_bytes = if answered { mine.and_then(|r| r.dirty_bytes) } else { None };
    match dirty_bytes {
        Some(bytes) => format!(
            "up to {bytes} bytes ({}) that {holders} holds and {} lacks",
            size::bytes(bytes),
            ops.config.name
        ),
        None => format!(
            "an unknown number of bytes that {holders} may hold and {} lacks (no in-sync replica answers)",
            ops.config.name
        ),
    }
}

pub(super) async fn force_promote(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    discard_inconsistent: bool,
    loss: &str,
) -> Result<Done, Refusal> {
    let name = &record.name;
    let my_name = &ops.config.name;
    if ops.volumes.handle(record.id).is_none() {
        ops.volumes.open_again(record.file_stem(), Opening::Claimed).await;
    }
    let handle = ops.volumes.handle(record.id).ok_or_else(|| {
        Refusal::failed(format!(
            "the replica of {name} on {my_name} does not run, so even --force cannot promote it: {}",
            ops.volumes.failure(record.id).unwrap_or_else(|| format!("it {NOT_OPEN}"))
        ))
    })?;
    let (reply, judged) = tokio::sync::oneshot::channel();
    handle.begin_force(discard_inconsistent, move |result| {
        // The receiver is gone if the request was cancelled.
        let _late = reply.send(result);
    });
    let ended = || format!("the volume's thread on {my_name} has ended");
    let report = judged.await.map_err(|_| Refusal::failed(ended()))?;
    let report = report.map_err(|why| {
        Refusal::failed(format!(
            "{name} on {my_name} cannot be promoted: {why}. --force would discard {loss}"
        ))
    })?;
    let op = ClusterOp::ForcePromote {
        volume: record.id,
        expected_epoch: record.epoch,
        to: ops.cluster.me(),
        lineage: LineageId(random_id().map_err(Refusal::failed)?),
        fork_epoch: record.shared_epoch(&report),
    };
    let text = format!("{my_name} is primary of {name} by force, in a new lineage; discarded: {loss}");
    if let Err(refusal) = ops.cluster.submit(op).await {
        // If the outcome is unknown, a newer epoch or a timeout ends the replica's wait for the forced promotion.
        if refusal.kind != RefusalKind::Uncertain {
            handle.end_force();
        }
        return Err(refusal);
    }
    promoted(ops, record, text).await
}

async fn commit_promotion(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
    op: ClusterOp,
    text: String,
) -> Result<Done, Refusal> {
    ops.cluster.submit(op).await?;
    promoted(ops, record, text).await
}

/// Waits until a committed promotion of this node appears in the local cluster state.
async fn promoted(ops: &Arc<Operations>, record: &VolumeRecord, text: String) -> Result<Done, Refusal> {
    let me = ops.config.id;
    if !ops.cluster.wait_for(record.id, CHANGE_TIMEOUT, |v| v.primary.is_some_and(|p| p.node == me)).await {
        return Err(not_shown(&record.name, "the promotion"));
    }
    ops.events.record(Some(&record.name), NewEvent::new(EventKind::Promoted, text.clone()));
    let is_served = wait_served(&ops.cluster, record.id, Duration::from_secs(5)).await;
    Ok(done(&ops.cluster, record.id, with_service_note(text, is_served)))
}
