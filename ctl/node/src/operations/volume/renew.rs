//! Gives a volume that has lost all its copies blank replicas, so that a restore in place can fill it. The volume keeps
//! its id, and with that its plans, its mirror, its grants and its place in services.
//!
//! The fill comes first, so no client ever sees the blank content. The request can be repeated after any step.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::health::listed;
use blkrepl_api::request::VolumeRenew;
use blkrepl_api::{Done, Refusal, RefusalKind, ReplicaState, ReplicaView};
use blkrepl_cluster::planner::Purpose;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::calls::payload::Renewal;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::cluster::rpc::CallError;
use blkrepl_replicas::volumes::OldCopy;

use super::promote::force_promote;
use super::replicas::{Placing, examine};
use crate::operations::outcome::{CHANGE_TIMEOUT, done, wait_served};
use crate::operations::status::partial_status;
use crate::operations::{Operations, pools};

/// How long a node may take to replace the files of a replica.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn renew(ops: &Arc<Operations>, request: &VolumeRenew) -> Result<Done, Refusal> {
    let VolumeRenew { volume: name, id, fill, lost, dry_run } = request;
    let cluster = &ops.cluster;
    cluster.catch_up().await?;
    let state = ops.state();
    check_level(&state, Level::BRANCHES, "restore a volume that has lost all its copies")?;
    let record = find_volume(&state, name)?;
    if record.id.to_string() != *id {
        return Err(RefusalKind::NotFound.with(format!("volume {name} was deleted or renamed meanwhile")));
    }
    if fill.is_finished || fill.before.is_some() {
        return Err(Refusal::invalid(
            "the fill of a blank volume is not finished, and keeps no former content",
        ));
    }
    let volume = record.id;
    let (mut present, away) = replicas(ops, record).await?;
    put_usable_first(ops, &state, record, &mut present).await?;
    let labels = |nodes: &[NodeId]| listed(&Vec::from_iter(nodes.iter().map(|node| state.node_label(*node))));
    if !away.is_empty() && !lost {
        return Err(RefusalKind::Unreachable.with(format!(
            "volume {name} may have newer data on {}, which does not answer; bring that back, or give its data up with \
             --lost",
            labels(&away)
        )));
    }
    let call = |step| calls::Renew { volume, discards: *lost, step };
    for node in &present {
        cluster.call(*node, call(Renewal::Check), RENEWAL_TIMEOUT).await?;
    }
    let first = present.first().copied().map_or_else(|| newcomer(ops, &state), Ok)?;
    let mut text =
        format!("volume {name} has no usable copy, and gets a blank one on {}", state.node_label(first));
    text.extend((!away.is_empty()).then(|| format!("; what {} holds of it is given up", labels(&away))));
    let unfinished = record.unfinished().map(|fill| fill.source);
    let mut steps =
        Vec::from_iter(record.holder().map(|host| ClusterOp::Evict { volume, client: host.into() }));
    steps.push(ClusterOp::SetFill { volume, unfinished, fill: Some(fill.clone()) });
    if present.is_empty() {
        let placing = Placing {
            named: Default::default(),
            overwrite: false,
            as_file: false,
            is_own_work: true,
            leaves_pool: false,
        };
        let (location, _) = examine(cluster, &state, record, first, placing).await?;
        steps.push(Purpose::Missing.command(&state, record, first, location));
    }
    let mut judged = ClusterState::clone(&state);
    if *dry_run {
        // The restore stops the services first.
        judged.services = Default::default();
    }
    blkrepl_cluster::judge(&judged, ops.config.id, steps.clone())?;
    if *dry_run {
        return Ok(done(cluster, volume, text));
    }
    for step in steps {
        cluster.submit(step).await?;
    }
    if let Err(error) = cluster.call(first, call(Renewal::Lead), RENEWAL_TIMEOUT).await {
        if matches!(&error, CallError::Refused(why) if why.kind != RefusalKind::Uncertain) {
            take_back_fill(ops, record, request).await?;
        }
        return Err(error.into());
    }
    wait_served(cluster, volume, CHANGE_TIMEOUT).await;
    for node in present.iter().skip(1) {
        // One copy is enough for the restore, and health tells of a replica that stays failed.
        if let Err(why) = cluster.call(*node, call(Renewal::Follow), RENEWAL_TIMEOUT).await {
            text +=
                &format!("; its replica on {} stays failed: {}", state.node_label(*node), Refusal::from(why));
        }
    }
    cluster.catch_up().await?;
    Ok(done(cluster, volume, text))
}

/// Undoes the fill that this request has begun, unless the volume has got a blank replica. A copy that comes back must
/// not pass for the blank one of a restore, which is overwritten without a snapshot.
async fn take_back_fill(
    ops: &Operations,
    before: &VolumeRecord,
    request: &VolumeRenew,
) -> Result<(), Refusal> {
    let volume = before.id;
    if before.unfinished().is_none()
        && ops.cluster.catch_up().await.is_ok()
        && ops.state().volumes.get(&volume).is_some_and(|now| now.lineage == before.lineage)
    {
        let unfinished = Some(request.fill.source);
        ops.cluster.submit(ClusterOp::SetFill { volume, unfinished, fill: before.fill.clone() }).await?;
    }
    Ok(())
}

/// The nodes whose replicas have failed or are blank, and those that do not answer. Fails if any other replica is left.
async fn replicas(
    ops: &Arc<Operations>,
    record: &VolumeRecord,
) -> Result<(Vec<NodeId>, Vec<NodeId>), Refusal> {
    let name = &record.name;
    let status = partial_status(ops, &[record.id]).await;
    let mut present = Vec::new();
    let mut away = Vec::new();
    for node in status.nodes.iter().filter(|node| record.replica(NodeId(node.id)).is_some()) {
        let mut replicas = status.volume(name).into_iter().flat_map(|volume| &volume.replicas);
        let is_useless =
            |it: &ReplicaView| it.node == node.name && (it.state == ReplicaState::Failed || it.is_blank);
        if !node.reachable {
            away.push(NodeId(node.id));
        } else if replicas.any(is_useless) {
            present.push(NodeId(node.id));
        } else {
            return Err(RefusalKind::InUse.with(format!(
                "volume {name} is not served, but {} has a copy; `blkrepl why {name}` tells how to serve it",
                node.name
            )));
        }
    }
    Ok((present, away))
}

/// Puts the nodes first that can use the pool of their replica. Fails if none can, as without their mounts.
async fn put_usable_first(
    ops: &Arc<Operations>,
    state: &ClusterState,
    record: &VolumeRecord,
    nodes: &mut [NodeId],
) -> Result<(), Refusal> {
    let rooms = pools::rooms(ops, nodes, state.applied).await;
    let fault = |node: &NodeId| {
        let pool = state.pool_of(record, *node)?;
        let (_, room) = rooms.get(node)?.iter().find(|(name, _)| name.as_deref() == Some(pool))?;
        Some(room.clone().err()?.reworded(|why| format!("{}: {why}", state.node_label(*node))))
    };
    nodes.sort_by_key(|node| fault(node).is_some());
    nodes.first().and_then(fault).map_or(Ok(()), Err)
}

/// The node for a replica, if all nodes with one are away: the asked node, which has the backups.
fn newcomer(ops: &Operations, state: &ClusterState) -> Result<NodeId, Refusal> {
    let me = state.nodes.get(&ops.config.id).filter(|node| node.kind == NodeKind::Data);
    me.map(|node| node.id)
        .ok_or_else(|| Refusal::invalid("no node with a replica answers; restore on a data node"))
}

impl Handler<calls::Renew> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Renew) -> Result<(), Refusal> {
        self.cluster.catch_up().await?;
        let state = self.state();
        let record = state.volumes.get(&call.volume).ok_or_else(|| Refusal::failed("the volume is gone"))?;
        let name = &record.name;
        let own = self.volumes.handle(record.id).map(|handle| handle.status());
        let is_blank = own.as_ref().is_some_and(|own| own.is_blank);
        let old_copy = if call.discards || is_blank { OldCopy::Discarded } else { OldCopy::Lost };
        if call.step == Renewal::Check {
            return self.volumes.check_files(record, old_copy).await.map_err(|why| match call.discards {
                true => why,
                false => RefusalKind::InUse.with(format!(
                    "{} still has files of volume {name}; `blkrepl why {name}` tells how to try them, and --lost \
                     discards them",
                    self.config.name
                )),
            });
        }
        if record.unfinished().is_none() {
            return Err(RefusalKind::Overtaken.with(format!("volume {name} is no longer being restored")));
        }
        if call.step == Renewal::Follow {
            let follows_by_itself = own.is_some_and(|own| own.failure.is_none());
            return if follows_by_itself { Ok(()) } else { self.volumes.recreate(record.id, old_copy).await };
        }
        self.volumes.renew(record.id, old_copy).await?;
        force_promote(self, record, true, "all that its lost copies held").await.map(drop)
    }
}
