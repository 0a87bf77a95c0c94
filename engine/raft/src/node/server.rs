//! The listener: accepts requests from other nodes, checks the sender, and answers.
//!
//! Unknown peers that connect and send nothing must neither keep the other nodes out nor fill the log. So at the
//! connection limit, the listener closes the connection that has gone longest without an answered request, and warnings
//! about connections are rate-limited.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blkrepl_cluster::level::Speaks;
use blkrepl_core::types::{Incarnation, Member};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use super::arrival::contradicts;
use super::inner::Inner;
use crate::database::decode_snapshot;
use crate::environment::{ControlListener, IncomingConnection};
use crate::lock;
use crate::rpc::{self, Receiver, ReplyBody, RequestBody, RpcReply, RpcRequest};
use crate::runtime::{AbortHandle, Instant, TaskSet, sleep, timeout};
use crate::type_config::{Snapshot, SnapshotMeta, TypeConfig, Vote};

/// Maximum number of connections that are served at once. At this limit, `make_room` closes an idle connection for each
/// new connection.
pub(super) const CONNECTIONS_MAX: usize = 128;
/// A connection that stays silent for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for writing a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the leader's probe (an append without entries) waits for openraft, before this node answers it from its
/// last vote.
const PROBE_ANSWER_TIMEOUT: Duration = Duration::from_millis(30);
/// Shortest time between two warnings about connections.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// Value of [`Activity`] while a request is being handled.
const BUSY: u64 = u64::MAX;

/// Orders connections by when they were last useful, that is, had a request answered that was neither refused nor a
/// mere greeting. Holds the listener's count of useful requests at that time; 0 if the last request was not useful or
/// there was none, and [`BUSY`] during a request.
type Activity = Arc<AtomicU64>;

/// State that all connections share.
struct ServerState {
    inner: Arc<Inner>,
    answered: AtomicU64,
    warnings: Seldom,
}

/// A rate limiter for warnings, which counts the warnings that it suppresses.
struct Seldom(std::sync::Mutex<(Option<Instant>, u64)>);

impl Seldom {
    /// If a warning may be logged now, returns how many were suppressed since the last one.
    fn pass(&self) -> Option<u64> {
        let mut state = lock(&self.0);
        if state.0.is_some_and(|last| last.elapsed() < WARN_INTERVAL) {
            state.1 += 1;
            return None;
        }
        state.0 = Some(Instant::now());
        Some(std::mem::take(&mut state.1))
    }
}

/// Accepts and serves connections until this task is aborted, which also closes the connections.
pub(super) async fn serve(inner: Arc<Inner>, mut listener: Box<dyn ControlListener>) {
    let warnings = Seldom(std::sync::Mutex::default());
    let served = Arc::new(ServerState { inner, answered: AtomicU64::new(1), warnings });
    let mut connections = TaskSet::default();
    // The open connections, in order of arrival.
    let mut open: BTreeMap<u64, (AbortHandle, Activity)> = BTreeMap::new();
    for number in 0..=u64::MAX {
        let accepted = listener.accept().await;
        connections.reap();
        if open.len() >= CONNECTIONS_MAX {
            open.retain(|_, (task, _)| !task.is_finished());
        }
        match accepted {
            Ok(IncomingConnection { from, .. }) if open.len() >= CONNECTIONS_MAX && !make_room(&mut open) => {
                if let Some(more) = served.warnings.pass() {
                    tracing::warn!(%from, more, "{CONNECTIONS_MAX} control connections are busy; refused one");
                }
            }
            Ok(accepted) => {
                let activity = Activity::default();
                let serve = connection(Arc::clone(&served), accepted, Arc::clone(&activity));
                let task = connections.spawn(serve);
                open.insert(number, (task, activity));
            }
            Err(e) => {
                // Most likely the process is out of file descriptors. Wait for some to be closed.
                tracing::warn!(%e, "cannot accept control connections");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Closes the connection that was useful least recently; in a tie, the connection that was accepted first. False if all
/// connections are busy.
fn make_room(open: &mut BTreeMap<u64, (AbortHandle, Activity)>) -> bool {
    let least = open
        .iter()
        .map(|(number, (_, activity))| (activity.load(Ordering::Relaxed), *number))
        .filter(|(activity, _)| *activity != BUSY)
        .min();
    let Some((_, number)) = least else { return false };
    if let Some((task, _)) = open.remove(&number) {
        task.abort();
    }
    true
}

async fn connection(served: Arc<ServerState>, accepted: IncomingConnection, activity: Activity) {
    let IncomingConnection { mut stream, from, credentials } = accepted;
    let inner = &served.inner;
    let mut speaks = Speaks::FIRST;
    loop {
        let request = match timeout(IDLE_TIMEOUT, rpc::read_frame::<RpcRequest>(&mut stream)).await {
            Ok(Ok(Some(Ok(request)))) => request,
            Ok(Ok(Some(Err(e)))) => {
                if let Some(more) = served.warnings.pass() {
                    tracing::warn!(%e, from, more, "closes a control connection that is not understood");
                }
                return;
            }
            _ => return,
        };
        if credentials.as_ref().is_some_and(|may_speak_as| !may_speak_as(request.from.node)) {
            return;
        }
        activity.store(BUSY, Ordering::Relaxed);
        let body = if let Some(theirs) = request.greets() {
            speaks = theirs;
            ReplyBody::Speaks(inner.speaks())
        } else {
            handle(inner, request, speaks).await
        };
        let useful = !matches!(
            body,
            ReplyBody::Refused(_)
                | ReplyBody::Identity
                | ReplyBody::Speaks(_)
                | ReplyBody::Outdated(_)
                | ReplyBody::Removed(_)
        );
        let now = if useful { served.answered.fetch_add(1, Ordering::Relaxed) } else { 0 };
        // Read this node's identity after handling the request, because the request may have made it adopt a cluster
        // id.
        let reply = RpcReply { from: inner.peers.me(), body };
        activity.store(now, Ordering::Relaxed);
        if !matches!(timeout(REPLY_TIMEOUT, rpc::write_frame(&mut stream, &reply)).await, Ok(Ok(()))) {
            return;
        }
    }
}

async fn handle(inner: &Arc<Inner>, request: RpcRequest, speaks: Speaks) -> ReplyBody {
    let contacts: Vec<_> = inner.options.founders.iter().map(|f| f.id).collect();
    let state = inner.current();
    let receiver = Receiver { me: inner.peers.me(), state: &state, contacts: &contacts };
    match receiver.check(&request) {
        Ok(None) => {}
        Ok(Some(cluster)) => {
            // Store the cluster id durably before this node votes, so that it never votes in two clusters [R13].
            let Some(database) = inner.database() else {
                return ReplyBody::Failed("the node is stopping".into());
            };
            if let Err(e) = database.run(move |db| db.adopt_cluster(cluster)).await {
                return ReplyBody::Failed(e.to_string());
            }
            inner.peers.set_cluster(cluster);
        }
        Err(why) => {
            tracing::warn!(
                node = inner.me.0,
                from = request.from.node.0,
                why = why.to_string(),
                "refused a control request"
            );
            let same_cluster = receiver.me.cluster.is_some() && receiver.me.cluster == request.from.cluster;
            return match rpc::newer_run(&state, &request.from) {
                Some(newest) if same_cluster => ReplyBody::Outdated(newest),
                _ if same_cluster && state.retired.contains(&request.from.node) => {
                    ReplyBody::Removed(why.to_string())
                }
                _ => ReplyBody::Refused(why.to_string()),
            };
        }
    }
    // A node whose release does not support the cluster's feature level gets no lease, and may not change the cluster
    // state. A node of the first release exits with this reason when its registration is declined.
    if matches!(request.body, RequestBody::Submit(_) | RequestBody::Renew(_))
        && let Some(why) = speaks.refusal(&state.node_label(request.from.node), state.level)
    {
        tracing::warn!(node = inner.me.0, why, "refused a node");
        // Record the sender's feature levels for `blkrepl status`: the sender may exit before this node ever calls it.
        inner.peers.heard(request.from.node, speaks, request.from.incarnation);
        return ReplyBody::Declined(why);
    }
    if let Some(run) = disproves(inner, &request).await {
        let from = state.node_label(request.from.node);
        tracing::warn!(node = inner.me.0, "refused {from}, whose cluster state was rolled back or copied");
        return ReplyBody::Outdated(run);
    }
    match request.body {
        RequestBody::Identify => ReplyBody::Identity,
        RequestBody::Append(rpc) => append(inner, rpc).await,
        RequestBody::Vote(rpc) => inner.vote(rpc).await,
        RequestBody::Snapshot { vote, meta, data } => install(inner, vote, meta, data).await,
        // A deposed leader learns the higher vote, and does not disturb the pieces of its successor.
        RequestBody::SnapshotPiece { vote, .. } if !inner.follows(&vote) => match inner.database() {
            Some(database) => ReplyBody::Snapshot(database.vote()),
            None => ReplyBody::Failed("the node is stopping".into()),
        },
        RequestBody::SnapshotPiece { vote, meta, offset, is_last, data } => {
            inner.hear(&vote);
            let whole = {
                let mut pieces = lock(&inner.pieces);
                pieces.add((vote, meta.last_log_id), offset, &data).map(|()| is_last.then(|| pieces.take()))
            };
            match whole {
                Ok(Some(data)) => install(inner, vote, meta, data).await,
                Ok(None) => ReplyBody::PieceTaken,
                Err(why) => ReplyBody::Failed(why.to_string()),
            }
        }
        RequestBody::Submit(command) => inner.submit_here(command).await,
        RequestBody::SubmitAll(commands) => inner.submit_all_here(commands).await,
        RequestBody::Renew(renewal) | RequestBody::RenewChanged(renewal, _)
            if renewal.member.node != request.from.node =>
        {
            ReplyBody::Refused("a node can renew only its own lease".into())
        }
        RequestBody::Renew(renewal) => inner.grant(renewal, None).await,
        RequestBody::RenewChanged(renewal, changes) => inner.grant(renewal, Some(changes)).await,
        RequestBody::Admin(bytes) => inner.handle_admin(request.from.node, bytes).await,
        RequestBody::Ended => {
            inner.hear_of_end(Member { node: request.from.node, incarnation: request.from.incarnation });
            ReplyBody::Identity
        }
    }
}

async fn install(inner: &Inner, vote: Vote, meta: SnapshotMeta, data: Vec<u8>) -> ReplyBody {
    inner.hear(&vote);
    let Some(database) = inner.database() else { return ReplyBody::Failed("the node is stopping".into()) };
    // Check the snapshot before openraft gets it, because openraft would stop on an invalid snapshot. A large one takes
    // too long for this thread.
    let data = match database.run(move |_| Ok(decode_snapshot(&data).map(|_| data))).await {
        Ok(Ok(data)) => data,
        Ok(Err(e)) => return ReplyBody::Refused(format!("the snapshot is not usable: {e}")),
        Err(e) => return ReplyBody::Failed(e.to_string()),
    };
    drop(database);
    let snapshot = Snapshot { meta, snapshot: Box::new(Cursor::new(data)) };
    match inner.raft.install_full_snapshot(vote, snapshot).await {
        Ok(response) => ReplyBody::Snapshot(response.vote),
        Err(e) => ReplyBody::Failed(e.to_string()),
    }
}

/// Detects that the sender's database was rolled back or copied although its boot counter looks valid. Returns the
/// incarnation to name in the `Outdated` reply.
async fn disproves(inner: &Inner, request: &RpcRequest) -> Option<Incarnation> {
    let applied = inner.raft.metrics().borrow().last_applied;
    let is_forgetful = match &request.body {
        RequestBody::Identify => return None,
        // Check only the current leader: a deposed leader may have entries that were never committed.
        RequestBody::Append(rpc) if inner.follows(&rpc.vote) => {
            let mut named = rpc.prev_log_id.into_iter().chain(rpc.entries.iter().map(|entry| entry.log_id));
            named.any(|entry| contradicts(applied, entry))
        }
        RequestBody::Snapshot { vote, meta, .. } | RequestBody::SnapshotPiece { vote, meta, .. }
            if inner.follows(vote) =>
        {
            meta.last_log_id.is_some_and(|last| contradicts(applied, last))
        }
        _ => false,
    };
    if is_forgetful || inner.peers.is_refused(&request.from) {
        return Some(request.from.incarnation);
    }
    inner.living_run(&request.from).await
}

/// Handles the leader's entries, or the probe by which the leader checks that this node still follows it.
async fn append(inner: &Inner, rpc: AppendEntriesRequest<TypeConfig>) -> ReplyBody {
    inner.hear(&rpc.vote);
    let vote = rpc.vote;
    let asks = rpc.entries.is_empty() && rpc.prev_log_id.is_none();
    let raft = inner.raft.append_entries(rpc);
    let answer = if asks {
        // Raft may be waiting for its disk. The probe can be answered without Raft: it only asks whether this node has
        // voted for another leader since. This node records such a vote before any other node hears of it [R1].
        match timeout(PROBE_ANSWER_TIMEOUT, raft).await {
            Ok(answer) => answer,
            Err(_) if inner.follows(&vote) => Ok(AppendEntriesResponse::Success),
            Err(_) => return ReplyBody::Failed("its disk is busy".into()),
        }
    } else {
        raft.await
    };
    match answer {
        Ok(response) => ReplyBody::Append(response),
        Err(e) => ReplyBody::Failed(e.to_string()),
    }
}
