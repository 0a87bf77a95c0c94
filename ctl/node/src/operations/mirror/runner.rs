//! Runs the mirrors on this node: dials the far site, accepts its connections, and gives each session a thread. On the
//! leader it also attends to the changes of role.
//!
//! Any node with a replica of a mirror's first volume may carry the link. It dials only while no other node has it.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_api::mirrors::MirrorRole;
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::mirrors::{Mirror, Pairing, Role};
use blkrepl_core::types::{Fingerprint, NodeId};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::pages::Scope;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;
use blkrepl_membership::peers::tls::enrol::{self, FarCaller};
use blkrepl_mirror::{Knock, Release, Trouble, TroubleKind};
use blkrepl_raft::names;
use blkrepl_tls::TlsStream;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::link::TcpLink;
use super::site::NodeSite;
use crate::operations::Operations;

/// How long one address may take to connect.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the next attempt: after a session, and at most. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How often a node looks whether another node still has the link.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// A session that has lasted this long has worked.
const SESSION_TIME_MIN: Duration = Duration::from_secs(2);
/// The most connections from far sites at one time: one for each mirror, and some that end or are being greeted.
const ACCEPTED_MAX: usize = 2 * blkrepl_cluster::mirrors::MIRRORS_MAX;

/// The two tasks that a mirror may have on this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Dial,
    Attend,
}

/// Keeps a task for each duty that this node has. Runs until the task is dropped.
pub(crate) async fn follow(ops: Arc<Operations>) {
    let mut states = ops.cluster.control.cluster_state();
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::new();
    while states.wait_for(|state| !state.mirrors.is_empty()).await.is_ok() {
        while tasks.try_join_next().is_some() {}
        running.retain(|_, task: &mut tokio::task::AbortHandle| !task.is_finished());
        let state = ops.state();
        ops.links.watch(&state);
        for mirror in state.mirrors.values() {
            let ops = &ops;
            let id = mirror.id;
            if rank(&state, mirror, ops.config.id).is_some() {
                running
                    .entry((id, Duty::Dial))
                    .or_insert_with(|| tasks.spawn(keep_dialling(Arc::clone(ops), id)));
            }
            if is_attended(ops, mirror) {
                running.entry((id, Duty::Attend)).or_insert_with(|| tasks.spawn(attend(Arc::clone(ops), id)));
            }
        }
        // A new leader may find work without a change of the state.
        let _either = timeout(WATCH_INTERVAL, states.changed()).await;
    }
}

fn is_attended(ops: &Operations, mirror: &Mirror) -> bool {
    let leads = ops.cluster.control.leader() == Some(ops.config.id) && !ops.cluster.is_stopping();
    leads && MirrorRole::from(mirror.role).is_passing()
}

async fn attend(ops: Arc<Operations>, id: u128) {
    let site = NodeSite::new(&ops, id);
    while let Some((_, mirror)) = ops.state().mirror_by_id(id).filter(|(_, mirror)| is_attended(&ops, mirror))
    {
        let failure = blkrepl_mirror::attend(&site).await.err().filter(|why| why.kind != TroubleKind::Ended);
        let pause = if failure.is_some() { 10 * PAUSE_MIN } else { PAUSE_MIN };
        ops.links.of(id, |link| link.stuck = failure.map(|why| (mirror.role, why.text)));
        sleep(pause).await;
    }
    ops.links.of(id, |link| link.stuck = None);
}

/// This node's place among those that dial the far site, if it is one of them. The primary comes first, because it has
/// the blocks at hand.
fn rank(state: &ClusterState, mirror: &Mirror, node: NodeId) -> Option<u32> {
    let first = state.volumes.get(mirror.volumes.first()?)?;
    let at = state.link_carriers(mirror).iter().position(|carrier| *carrier == node)? as u32;
    let dials = !mirror.far.addresses().is_empty() && mirror.role != Role::Dissolving;
    dials.then_some(if first.primary.is_some_and(|primary| primary.node == node) { 0 } else { at + 1 })
}

/// True if a node of this cluster has the mirror's present session.
async fn is_linked(ops: &Operations, state: &ClusterState, name: &str, mirror: &Mirror) -> bool {
    let asked = state.link_carriers(mirror).into_iter().map(|node| (node, node));
    let answers = ops.cluster.reports(asked.collect(), &Scope::NODES, STATUS_CALL_TIMEOUT).await;
    answers.values().filter_map(|own| own.links.get(name)?.session).any(|session| session >= mirror.session)
}

async fn keep_dialling(ops: Arc<Operations>, id: u128) {
    let mut pause = PAUSE_MIN;
    loop {
        let state = ops.state();
        let Some((name, mirror)) = state.mirror_by_id(id) else { return };
        let Some(rank) = rank(&state, mirror, ops.config.id) else { return };
        // A node that is cut off from its cluster would end the far site's session with another node, in vain.
        let is_needed =
            async || ops.cluster.has_lease() && !is_linked(&ops, &ops.state(), name, mirror).await;
        if !is_needed().await {
            sleep(WATCH_INTERVAL).await;
            continue;
        }
        sleep(WATCH_INTERVAL * rank).await;
        if rank > 0 && !is_needed().await {
            continue;
        }
        let begun = tokio::time::Instant::now();
        let (trouble, has_begun) = match dial(&ops, mirror).await {
            Ok((stream, key)) => run(&ops, id, stream, key, None).await,
            Err(error) => (TroubleKind::Link.with(format!("{error:#}")), false),
        };
        let has_worked =
            has_begun && (trouble.kind == TroubleKind::Ended || begun.elapsed() >= SESSION_TIME_MIN);
        if !has_begun {
            note_end(&ops, id, &trouble);
        }
        pause = if has_worked { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
        sleep(pause).await;
    }
}

/// Connects to the first of the far site's addresses that has one of its nodes, and knocks.
async fn dial(ops: &Operations, mirror: &Mirror) -> anyhow::Result<(TlsStream<TcpStream>, Fingerprint)> {
    let identity = ops.trust.bare_identity()?;
    let is_invited = matches!(mirror.far.pairing, Some(Pairing::Invited { .. }));
    let mut failures = Vec::new();
    for address in mirror.far.addresses() {
        let connected = async {
            let socket = TcpStream::connect(&*names::lookup(address).await?).await?;
            let (mut stream, key) = blkrepl_tls::connect_to_any(socket, &identity).await?;
            ensure!(is_invited || mirror.far.knows(key), "the node there has a key that is not known");
            enrol::knock(&mut stream, Knock { mirror: mirror.id, release: Release::ours() }).await?;
            Ok((stream, key))
        };
        match timeout(DIAL_TIMEOUT, connected).await.context("no answer").flatten() {
            Ok(connected) => return Ok(connected),
            Err(error) => failures.push(format!("{address}: {error:#}")),
        }
    }
    anyhow::bail!("{}", failures.join("; "))
}

/// Runs the sessions of the far sites that call, until the task is dropped.
pub(crate) async fn serve(ops: Arc<Operations>, mut callers: mpsc::Receiver<FarCaller>) {
    let mut sessions = JoinSet::new();
    while let Some(FarCaller { stream, key, knock }) = callers.recv().await {
        while sessions.try_join_next().is_some() {}
        if sessions.len() < ACCEPTED_MAX {
            let ops = Arc::clone(&ops);
            sessions.spawn(async move { run(&ops, knock.mirror, stream, key, Some(knock)).await });
        }
    }
}

/// Ends a session's thread when the task that waits for it ends.
struct Closer(std::net::TcpStream);

impl Drop for Closer {
    fn drop(&mut self) {
        let _closed_already = self.0.shutdown(Shutdown::Both);
    }
}

/// Runs one session on a thread of its own. Returns why it has ended, and whether it had begun.
async fn run(
    ops: &Arc<Operations>,
    id: u128,
    stream: TlsStream<TcpStream>,
    key: Fingerprint,
    knock: Option<Knock>,
) -> (Trouble, bool) {
    let site = NodeSite::new(ops, id);
    let runtime = tokio::runtime::Handle::current();
    let (begins, begun) = oneshot::channel();
    let (ends, mut ended) = oneshot::channel();
    let started = TcpLink::new(stream, ops, id).and_then(|mut link| {
        let closer = Closer(link.socket().try_clone()?);
        let congestion = link.congestion();
        let session = move || {
            let begins = |number| _ = begins.send(number);
            let _unheard = ends.send(match knock {
                Some(knock) => {
                    runtime.block_on(blkrepl_mirror::accept(&site, &mut link, key, &knock, begins))
                }
                None => runtime.block_on(blkrepl_mirror::dial(&site, &mut link, key, begins)),
            });
        };
        std::thread::Builder::new().name("blkrepl-mirror".into()).spawn(session).map(|_| (closer, congestion))
    });
    let (_closer, congestion) = match started {
        Ok(started) => started,
        Err(error) => return (TroubleKind::Link.with(error), false),
    };
    let broken = |_| TroubleKind::Site.with("the session has panicked; see the node's log");
    let Ok(number) = begun.await else {
        let trouble = ended.await.unwrap_or_else(broken);
        if trouble.kind == TroubleKind::Refused {
            ops.trust.refusals.note("mirror_refused", format_args!("a connection for a mirror: {trouble}"));
        }
        return (trouble, false);
    };
    note_beginning(ops, id, number, congestion);
    let mut states = ops.cluster.control.cluster_state();
    let is_over =
        |state: &Arc<ClusterState>| state.mirror_by_id(id).is_none_or(|(_, mirror)| mirror.session != number);
    let trouble = tokio::select! {
        trouble = &mut ended => trouble.unwrap_or_else(broken),
        _ = async { states.wait_for(is_over).await.is_ok() } => {
            if ops.state().mirror_by_id(id).is_none_or(|(_, mirror)| mirror.role == Role::Dissolving) {
                // The session tells the far site of the deletion in its next round.
                let _or_not = timeout(WATCH_INTERVAL, &mut ended).await;
            }
            TroubleKind::Ended.with("another session or role has begun")
        }
    };
    if ops.links.of(id, |link| link.session.take_if(|own| *own == number)).is_some() {
        note_end(ops, id, &trouble);
    }
    (trouble, true)
}

fn note_beginning(ops: &Operations, id: u128, number: u64, congestion: Option<String>) {
    let was_down = ops.links.of(id, |link| {
        link.session = link.session.max(Some(number));
        link.congestion = congestion;
        link.failure.take().is_some() || link.report.heard.is_none()
    });
    if let Some((name, _)) = ops.state().mirror_by_id(id)
        && was_down
    {
        ops.events
            .record(None, NewEvent::new(EventKind::MirrorLinkUp, format!("the link of mirror {name} is up")));
    }
}

/// Notes why there is no link. Only the first failure in a row is an event.
fn note_end(ops: &Operations, id: u128, trouble: &Trouble) {
    let state = ops.state();
    let Some((name, _)) = state.mirror_by_id(id) else {
        return;
    };
    if trouble.kind == TroubleKind::Ended {
        return;
    }
    tracing::debug!(mirror = name, "no link: {trouble}");
    if ops.links.of(id, |link| link.failure.replace((wall_ms(), trouble.text.clone()))).is_none() {
        let text = format!("the link of mirror {name} is down: {trouble}");
        ops.events.record(None, NewEvent::new(EventKind::MirrorLinkDown, text));
    }
}
