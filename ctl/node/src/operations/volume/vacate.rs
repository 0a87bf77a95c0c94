//! Takes a volume from the machine that has activated it. A machine whose node answers decides that itself. Any other
//! is fenced, once the primary has had no connection from it for a while: its guest may outlive its node.

use std::io::ErrorKind;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::request::VolumeVacate;
use blkrepl_api::{Done, Refusal, RefusalKind, Reply};
use blkrepl_cluster::grants::GrantOp;
use blkrepl_core::types::VolumeId;
use blkrepl_host::activated::Marks;
use blkrepl_host::{task, tool, unconfined};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::find_volume;
use blkrepl_membership::cluster::rpc::CallError;
use tokio::time::{sleep, timeout};

use super::grant;
use crate::operations::Operations;
use crate::operations::outcome::done;

pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const TIDY_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const DEACTIVATE_TIMEOUT: Duration = Duration::from_secs(15);
/// A device finds a new primary well within this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, the caller gets a reply and repeats the request.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn vacate(ops: &Arc<Operations>, request: &VolumeVacate) -> Result<Done, Refusal> {
    let VolumeVacate { volume: name, node: host } = request;
    let state = ops.state();
    let cluster = &ops.cluster;
    let volume = find_volume(&state, name)?.id;
    let begun = Instant::now();
    let mut heard = Instant::now();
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
                Err(CallError::Refused(why)) if why.kind == RefusalKind::Overtaken => {
                    return Err(
                        why.reworded(|why| format!("{host} has not given volume {name} up yet: {why}"))
                    );
                }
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
        let behind = || RefusalKind::Overtaken.with("its node does not know the volume yet");
        run_outside(self, "vacate", &state.volumes.get(&call.volume).ok_or_else(behind)?.name).await
    }
}

/// Gives back the grants of this machine's activations that have ended without that.
pub(crate) async fn tidy(ops: Arc<Operations>) {
    let mut pause = TIDY_INTERVAL;
    loop {
        sleep(pause).await;
        let marks = Marks::of(&ops.config.dir);
        let longer = (pause * 2).min(TIDY_INTERVAL * 10);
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
///
/// [`RefusalKind::Overtaken`] means that this or another command is still at work. It says nothing of a guest.
pub(super) async fn run_outside(ops: &Operations, verb: &str, volume: &str) -> Result<(), Refusal> {
    let mut command = Command::new(tool::own_name());
    command.args(["guest", verb, volume, "--json", "--admin"]).arg(&ops.config.admin);
    let said =
        task::spawn_blocking(move || unconfined::run("vacate", &mut command, &[], DEACTIVATE_TIMEOUT)).await;
    let said = said.map_err(Refusal::failed)?.map_err(|why| match why.kind() {
        ErrorKind::TimedOut => RefusalKind::Overtaken.with(why.to_string()),
        _ => Refusal::failed(why),
    })?;
    let kind = match serde_json::from_slice(said.out.as_bytes()) {
        _ if said.status.success() => return Ok(()),
        Ok(Reply::Error(body)) => Refusal::from(body).kind,
        _ => RefusalKind::Failed,
    };
    Err(kind.with(tool::excerpt(said.err.trim_start_matches("blkrepl: "))))
}
