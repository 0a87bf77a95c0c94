//! Keeps a deletion from taking a volume or a snapshot away under a guest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::activated::exports;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::ReadingHosts;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_nbd::split_export;
use blkrepl_snapshots::PointId;

use super::users::used_by;
use super::vacate::{DEACTIVATE_TIMEOUT, PROBE_TIMEOUT, run_outside};
use crate::operations::{Operations, failover};

/// How long a deletion waits for a primary that knows its readers.
const READERS_TIMEOUT: Duration = Duration::from_secs(15);

/// Ends the idle activations of volumes and their snapshots, or `only` of one snapshot of each. Fails if a guest has
/// such a device open, or may have.
///
/// Every node is asked, because a new primary does not know a reader until it has reconnected.
pub(crate) async fn end_activations(
    cluster: &Arc<Cluster>,
    volumes: &[&VolumeRecord],
    only: Option<(&str, PointId)>,
) -> Result<(), Refusal> {
    let state = cluster.state();
    let (name, point) = only.unzip();
    if state.level < Level::FLEET {
        return Ok(());
    }
    let nodes = state.nodes.keys().filter(|id| !state.only_votes(**id));
    let probes = nodes.map(|&id| (id, id, calls::Serves { volume: VolumeId(0) }));
    let probed = BTreeMap::from_iter(cluster.call_all(probes.collect(), PROBE_TIMEOUT).await);
    let (answering, silent): (Vec<NodeId>, Vec<NodeId>) = probed.keys().partition(|id| probed[*id].is_ok());
    // This may wait, and a guest may start meanwhile, so the other nodes are asked afterwards.
    check_no_reader(cluster, volumes, point, &Vec::from_iter(silent.iter().map(|id| state.node_label(*id))))
        .await?;
    for node in answering {
        let host = state.node_label(node);
        for record in volumes {
            let call = calls::Deactivate { volume: record.id, only: name.map(Into::into) };
            match cluster.call(node, call, DEACTIVATE_TIMEOUT * 2).await {
                Ok(()) => {}
                Err(CallError::Refused(why)) => return Err(why.reworded(|why| format!("on {host}, {why}"))),
                Err(_) => {
                    check_no_reader(cluster, volumes, point, &[host]).await?;
                    break;
                }
            }
        }
    }
    Ok(())
}

/// Waits until each volume [is unread](is_unread), also through a failover.
async fn check_no_reader(
    cluster: &Cluster,
    volumes: &[&VolumeRecord],
    only: Option<PointId>,
    silent: &[String],
) -> Result<(), Refusal> {
    let deadline = Instant::now() + READERS_TIMEOUT;
    for VolumeRecord { id, name, .. } in volumes {
        let unknown = || {
            RefusalKind::NotInSync.with(format!(
                "the primary cannot tell yet who reads from {name}; try again, or see `blkrepl why {name}`"
            ))
        };
        let check =
            || async { is_unread(cluster, *id, only, silent).await?.then_some(()).ok_or_else(unknown) };
        match failover::retry(cluster, deadline, check).await {
            // An operator must be able to delete a volume that is never served again. Without a quorum, the wait
            // ends before the deadline.
            Err(why)
                if only.is_none() && why.kind == RefusalKind::NotInSync && Instant::now() >= deadline => {}
            result => result?,
        }
    }
    Ok(())
}

/// Fails if the primary serves what is to be deleted to a `silent` node's machine, or to a host with a grant. False
/// while such a host may be about to reconnect.
async fn is_unread(
    cluster: &Cluster,
    volume: VolumeId,
    only: Option<PointId>,
    silent: &[String],
) -> Result<bool, Refusal> {
    let state = cluster.state();
    let Some(record) = state.volumes.get(&volume) else { return Ok(true) };
    let Some(primary) = record.primary else { return Ok(true) };
    let is_unasked = |host: &&str| silent.iter().any(|it| it == host) || state.node_by_name(host).is_none();
    let grants = if only.is_none() { record.grants.as_ref() } else { None };
    let granted = Vec::from_iter(grants.iter().flat_map(|it| it.hosts()).filter(is_unasked));
    if granted.is_empty() && (silent.is_empty() || record.geometry.store().is_none()) {
        return Ok(true);
    }
    let readers = cluster.call(primary.node, calls::Readers { volume, only }, CALL_TIMEOUT).await?;
    if let Some(host) = silent.iter().find(|host| readers.of_snapshots.contains(*host)) {
        return Err(RefusalKind::InUse.with(format!(
            "{host} reads a snapshot that would be deleted, and its node does not say whether a guest needs it. \
             Start that node; if the machine is dead, try again in a minute"
        )));
    }
    let user = granted.iter().find(|host| readers.all.contains(**host));
    user.map_or(Ok(readers.is_complete), |host| Err(used_by(record, host)))
}

impl Handler<calls::Readers> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Readers) -> Result<ReadingHosts, Refusal> {
        Ok(self.attachments.reading_hosts(call.volume, call.only))
    }
}

impl Handler<calls::Deactivate> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Deactivate) -> Result<(), Refusal> {
        let name = self.state().volumes.get(&call.volume).map(|volume| volume.name.clone());
        let is_meant = |export: &String| {
            let (volume, snapshot) = split_export(export);
            Some(volume) == name.as_deref() && (call.only.is_none() || call.only.as_deref() == snapshot)
        };
        for export in Vec::from_iter(exports().filter(is_meant)) {
            run_outside(self, "vacate", &export).await.map_err(|why| match why.kind {
                RefusalKind::Overtaken => why.reworded(|why| format!("{export} is busy: {why}; try again")),
                _ => RefusalKind::InUse.with(format!("{export} is in use: {why}")),
            })?;
        }
        Ok(())
    }
}
