//! Takes a volume from the machine that has activated it. A machine whose node answers decides that itself. Any other
//! is fenced, once the primary has had no connection from it for a while: its guest may outlive its node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::request::VolumeVacate;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::grants::GrantOp;
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_host::activated::{Marks, exports};
use blkrepl_host::{task, tool, unconfined};
use blkrepl_nbd::split_export;
use blkrepl_snapshots::PointId;
use tokio::time::{sleep, timeout};

use super::grant;
use super::users::used_by;
use crate::cluster::Cluster;
use crate::cluster::calls::{self, Handler};
use crate::cluster::lookup::find_volume;
use crate::cluster::rpc::{CALL_TIMEOUT, CallError};
use crate::operations::Operations;
use crate::operations::outcome::done;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const TIDY_INTERVAL: Duration = Duration::from_secs(5);
const DEACTIVATE_TIMEOUT: Duration = Duration::from_secs(15);
/// A device finds a new primary well within this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, the caller gets a reply and repeats the request.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn vacate(ops: &Arc<Operations>, request: &VolumeVacate) -> Result<Done, Refusal> {
    let (VolumeVacate { volume: name, node: host }, state, cluster) = (request, ops.state(), &ops.cluster);
    let (volume, begun, mut heard) = (find_volume(&state, name)?.id, Instant::now(), Instant::now());
    let in_use = |why: &str| RefusalKind::InUse.with(format!("volume {name} is in use on {host}: {why}"));
    let node = state
        .node_by_name(host)
        .ok_or_else(|| in_use("that host has the grant; see `blkrepl volume grant --help`"))?;
    while let Some(record) = ops.state().volumes.get(&volume).filter(|it| it.grant_of(host).is_some()) {
        if heard.elapsed() >= SILENCE_TIMEOUT {
            return grant::change(ops, record, GrantOp::Release(host.clone())).await;
        }
        if begun.elapsed() >= STEP_TIMEOUT {
            let text = format!(
                "{host} does not answer; waiting until a primary of {name} has no connection from it"
            );
            return Ok(done(cluster, volume, text).going());
        }
        sleep(PROBE_TIMEOUT / 5).await;
        if cluster.probe(node.id, PROBE_TIMEOUT).await.is_ok() {
            match cluster.call(node.id, calls::Vacate { volume }, DEACTIVATE_TIMEOUT * 2).await {
                Ok(())
                    if cluster.wait_for(volume, SILENCE_TIMEOUT, |it| it.grant_of(host).is_none()).await =>
                {
                    break;
                }
                Ok(()) => heard = Instant::now(),
                Err(error) if error.is_unanswered() => heard = Instant::now(),
                Err(error) => return Err(in_use(&Refusal::from(error).text)),
            }
        }
        match is_connected(cluster, volume, host).await {
            Some(true)
                if begun.elapsed() >= SILENCE_TIMEOUT && machine_answers(&node.addrs.control).await =>
            {
                return Err(in_use("its node does not answer, but its device is still connected"));
            }
            Some(false) => {}
            Some(true) | None => heard = Instant::now(),
        }
    }
    Ok(done(cluster, volume, format!("{host} does not have volume {name} any more")))
}

/// `None` while no primary serves, so that no host can be connected.
async fn is_connected(cluster: &Cluster, volume: VolumeId, host: &String) -> Option<bool> {
    let primary = cluster.state().volumes.get(&volume)?.primary?.node;
    cluster.call(primary, calls::Serves { volume }, PROBE_TIMEOUT).await.ok()?.filter(|serves| *serves)?;
    Some(cluster.call(primary, calls::Clients { volume }, PROBE_TIMEOUT).await.ok()?.contains(host))
}

/// A primary notices a dead machine only after a minute. This tells a living one at once.
async fn machine_answers(address: &str) -> bool {
    let answer = timeout(PROBE_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
    answer.is_ok_and(|answer| answer.err().is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused))
}

impl Handler<calls::Vacate> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Vacate) -> Result<(), Refusal> {
        let state = self.state();
        run_outside(
            self,
            "vacate",
            &state.volumes.get(&call.volume).ok_or("its node does not know the volume yet")?.name,
        )
        .await
    }
}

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

/// Gives back the grants of this machine's activations that have ended without that.
pub(crate) async fn tidy(ops: Arc<Operations>) {
    let mut pause = TIDY_INTERVAL;
    loop {
        sleep(pause).await;
        let (marks, longer) = (Marks::of(&ops.config.dir), (pause * 2).min(TIDY_INTERVAL * 10));
        pause = TIDY_INTERVAL;
        for name in task::spawn_blocking(move || marks.left_over()).await.unwrap_or_default() {
            if let Err(why) = run_outside(&ops, "tidy", &name).await {
                tracing::debug!("this machine still has the grant of {name}: {why}");
                pause = longer;
            }
        }
    }
}

/// Runs `blkrepl guest VERB VOLUME`. The node's sandbox lets it remove no device.
async fn run_outside(ops: &Operations, verb: &str, volume: &str) -> Result<(), Refusal> {
    let mut command = Command::new(tool::own_name());
    command.args(["guest", verb, volume, "--admin"]).arg(&ops.config.admin);
    let said =
        task::spawn_blocking(move || unconfined::run("vacate", &mut command, &[], DEACTIVATE_TIMEOUT)).await;
    let said = said.map_err(Refusal::failed)?.map_err(Refusal::failed)?;
    said.status
        .success()
        .then_some(())
        .ok_or_else(|| tool::excerpt(said.err.trim_start_matches("blkrepl: ")).into())
}
