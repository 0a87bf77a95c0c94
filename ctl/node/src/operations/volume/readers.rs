//! Keeps a deletion from taking a volume or a snapshot away under a guest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_host::activated::exports;
use blkrepl_nbd::split_export;
use blkrepl_snapshots::PointId;

use super::users::used_by;
use super::vacate::{DEACTIVATE_TIMEOUT, PROBE_TIMEOUT, run_outside};
use crate::cluster::Cluster;
use crate::cluster::calls::{self, Handler};
use crate::cluster::rpc::{CALL_TIMEOUT, CallError};
use crate::operations::Operations;

/// Before a deletion: ends the idle activations of a volume and its snapshots, or `only` of one snapshot. Fails if a
/// guest has such a device open, or may have.
///
/// Every node is asked, because a new primary does not know a reader until it has reconnected.
pub(crate) async fn end_activations(
    cluster: &Arc<Cluster>,
    record: &VolumeRecord,
    only: Option<(&str, PointId)>,
) -> Result<(), Refusal> {
    let (state, volume, (name, point)) = (cluster.state(), record.id, only.unzip());
    if state.level < Level::FLEET {
        return Ok(());
    }
    let probes =
        state.nodes.keys().filter(|id| !state.only_votes(**id)).map(|&id| (id, id, calls::Serves { volume }));
    let mut silent = Vec::new();
    for (node, probe) in BTreeMap::from_iter(cluster.call_all(probes.collect(), PROBE_TIMEOUT).await) {
        let (host, call) = (state.node_label(node), calls::Deactivate { volume, only: name.map(Into::into) });
        if probe.is_err() {
            silent.push(host);
            continue;
        }
        match cluster.call(node, call, DEACTIVATE_TIMEOUT * 2).await {
            Ok(()) => {}
            Err(CallError::Refused(why)) => return Err(RefusalKind::InUse.with(format!("on {host}, {why}"))),
            Err(_) => silent.push(host),
        }
    }
    // The caller may have waited for a failover.
    check_no_reader(cluster, cluster.state().volumes.get(&volume).unwrap_or(record), point, &silent).await
}

/// Fails if the primary serves what is to be deleted to a `silent` node's machine, or to a host with a grant.
async fn check_no_reader(
    cluster: &Cluster,
    record: &VolumeRecord,
    only: Option<PointId>,
    silent: &[String],
) -> Result<(), Refusal> {
    let (Some(primary), volume) = (record.primary, record.id) else { return Ok(()) };
    if !silent.is_empty() {
        let readers =
            cluster.call(primary.node, calls::SnapshotReaders { volume, only }, CALL_TIMEOUT).await?;
        if let Some(host) = silent.iter().find(|host| readers.contains(*host)) {
            return Err(RefusalKind::InUse.with(format!(
                "{host} reads a snapshot that would be deleted, and its node does not say whether a guest needs it. \
                 Start that node; if the machine is dead, try again in a minute"
            )));
        }
    }
    if only.is_none() && record.grants.is_some() {
        let clients = cluster.call(primary.node, calls::Clients { volume }, CALL_TIMEOUT).await?;
        let is_unasked =
            |host: &&String| silent.contains(host) || cluster.state().node_by_name(host).is_none();
        if let Some(host) = clients.iter().filter(is_unasked).find(|host| record.grant_of(host).is_some()) {
            return Err(used_by(record, host));
        }
    }
    Ok(())
}

impl Handler<calls::SnapshotReaders> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::SnapshotReaders) -> Result<BTreeSet<String>, Refusal> {
        Ok(self.attachments.snapshot_readers(call.volume, call.only))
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
            run_outside(self, "vacate", &export).await.map_err(|why| format!("{export} is in use: {why}"))?;
        }
        Ok(())
    }
}
