//! `snapshot create --freeze`. The node that leads the command calls the nodes that run the volumes' services, and each
//! of those passes the steps on to its supervisor. A supervisor thaws by itself if either node goes away.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::service::{Phase, Service};
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_host::node_dir::holder;
use blkrepl_host::random::random_id;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_supervisor::exchange::{Exchange, FreezeAnswer, FreezeStep, LOCK_FILE};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::operations::Operations;

/// How long a supervisor may take for one step. A first step that fails runs both hooks.
const STEP_TIMEOUT: Duration = Duration::from_secs(75);
/// How long the connection of an unfinished freeze is kept. Its supervisor has given up long before.
const KEPT_TIMEOUT: Duration = Duration::from_secs(300);

/// This node's connections to its supervisor, by the ids of their freezes.
#[derive(Default)]
pub(crate) struct Freezes(Arc<Mutex<BTreeMap<u128, BufReader<UnixStream>>>>);

/// One service that is to be frozen.
pub(super) struct Part {
    service: String,
    node: NodeId,
    id: u128,
    prepare: FreezeStep,
}

/// The service that uses a volume, with its name.
pub(crate) fn service_of<'a>(
    state: &'a ClusterState,
    volume: &str,
) -> Result<(&'a String, &'a Service), Refusal> {
    let uses = |service: &Service| service.spec.volumes.iter().any(|used| used.name == volume);
    state.services.by_name.iter().find(|(_, service)| uses(service)).ok_or_else(|| {
        Refusal::invalid(format!(
            "no service uses volume {volume}, so the cluster cannot freeze it; leave out --freeze, and run `fsfreeze` \
             yourself where the volume is mounted"
        ))
    })
}

/// The services of the volumes. Fails unless each volume has one that runs.
pub(super) fn parts(
    state: &ClusterState,
    volumes: &[&VolumeRecord],
    snapshot: &str,
) -> Result<Vec<Part>, Refusal> {
    let names: Vec<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
    let mut parts: Vec<Part> = Vec::new();
    for volume in &names {
        let (name, service) = service_of(state, volume)?;
        let Some(run) = service.run.as_ref().filter(|run| run.phase == Phase::Running) else {
            let advice = match service.run {
                None => "leave out --freeze, or start the service",
                Some(_) => "try again when it has started or stopped",
            };
            return Err(Refusal::failed(format!(
                "service {name} does not run, so it cannot be frozen; {advice}"
            )));
        };
        if parts.iter().all(|part| part.service != *name) {
            let prepare =
                FreezeStep::Prepare { run: run.id, snapshot: snapshot.into(), volumes: names.clone() };
            let id = random_id().map_err(Refusal::failed)?;
            parts.push(Part { service: name.clone(), node: run.node, id, prepare });
        }
    }
    Ok(parts)
}

/// Runs `cut` while the services of the volumes are frozen. `Ok`: they were frozen throughout, and the value says which
/// second hooks have failed. After an error the caller has to delete what `cut` has made.
pub(super) async fn frozen(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
    snapshot: &str,
    cut: impl Future<Output = Result<(), Refusal>>,
) -> Result<Option<Refusal>, Refusal> {
    let mut open = parts(&ops.state(), volumes, snapshot)?;
    let mut failures = Vec::new();
    let mut later = Vec::new();
    // All hooks end before the first freeze, so that no service stays frozen for the hook of another.
    take(ops, &mut open, |part| part.prepare.clone(), &mut failures, &mut later).await;
    if failures.is_empty() {
        take(ops, &mut open, |_| FreezeStep::Freeze, &mut failures, &mut later).await;
    }
    if failures.is_empty() {
        failures.extend(cut.await.err());
    }
    let mut early = Vec::new();
    take(ops, &mut open, |_| FreezeStep::Thaw, &mut early, &mut later).await;
    if failures.is_empty() {
        failures.extend(
            Refusal::of_all(&early).map(|why| why.reworded(|why| format!("the freeze ended early: {why}"))),
        );
    }
    if failures.is_empty() {
        return Ok(Refusal::of_all(&later));
    }
    failures.extend(later);
    Refusal::of_all(&failures).map_or(Ok(None), Err)
}

/// Takes one step in all `open` parts at the same time. A part that fails leaves `open`: its supervisor thaws, and runs
/// the second hook, without a further step. `later` gets the failures of second hooks.
async fn take(
    ops: &Arc<Operations>,
    open: &mut Vec<Part>,
    step: fn(&Part) -> FreezeStep,
    failures: &mut Vec<Refusal>,
    later: &mut Vec<Refusal>,
) {
    let call = |part: Part| {
        let node = part.node;
        let call = calls::Freeze { id: part.id, step: step(&part) };
        (part, node, call)
    };
    let calls: Vec<_> = std::mem::take(open).into_iter().map(call).collect();
    for (part, answer) in ops.cluster.call_all(calls, STEP_TIMEOUT).await {
        let place = format!("service {} on {}", part.service, ops.state().node_label(part.node));
        let told = |why: String| format!("{place}: {why}");
        match answer {
            Err(error) => failures.push(Refusal::from(error).reworded(told)),
            Ok(FreezeAnswer { failure, after_failure }) => {
                later.extend(after_failure.map(|why| Refusal::failed(told(why))));
                match failure {
                    Some(why) => failures.push(Refusal::failed(told(why))),
                    None => open.push(part),
                }
            }
        }
    }
}

impl Handler<calls::Freeze> for Operations {
    async fn handle(
        self: &Arc<Self>,
        calls::Freeze { id, step }: calls::Freeze,
    ) -> Result<FreezeAnswer, Refusal> {
        let is_first = matches!(step, FreezeStep::Prepare { .. });
        let mut stream = if is_first {
            connect(&Exchange::of(&self.config)).await?
        } else {
            self.freezes
                .0
                .lock()
                .await
                .remove(&id)
                .ok_or_else(|| Refusal::failed("its node has restarted"))?
        };
        let answer = timeout(STEP_TIMEOUT, ask(&mut stream, &step)).await;
        let answer = answer
            .map_err(|_| Refusal::failed("its supervisor does not answer"))?
            .map_err(|_| Refusal::failed("its supervisor has ended"))?;
        if answer.failure.is_none() && step != FreezeStep::Thaw {
            self.freezes.0.lock().await.insert(id, stream);
            if is_first {
                let freezes = Arc::clone(&self.freezes.0);
                task::spawn(async move {
                    sleep(KEPT_TIMEOUT).await;
                    freezes.lock().await.remove(&id);
                });
            }
        }
        Ok(answer)
    }
}

async fn connect(exchange: &Exchange) -> Result<BufReader<UnixStream>, Refusal> {
    let connected = UnixStream::connect(exchange.freeze_socket()).await;
    connected.map(BufReader::new).map_err(|_| match holder(exchange.dir(), LOCK_FILE) {
        None => Refusal::failed("its supervisor does not run; see `blkrepl service list`"),
        Some(_) => RefusalKind::Unsupported.with(
            "its supervisor is of an earlier release, which cannot freeze. A new one starts once no service runs on \
             that node: drain and undrain the node",
        ),
    })
}

async fn ask(stream: &mut BufReader<UnixStream>, step: &FreezeStep) -> io::Result<FreezeAnswer> {
    let request = serde_json::to_string(step)? + "\n";
    // A supervisor that has given up has closed the socket, and has left its reason in it.
    let _closed = stream.get_mut().write_all(request.as_bytes()).await;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    Ok(serde_json::from_slice(line.as_bytes())?)
}
