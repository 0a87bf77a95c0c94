//! Calls to other nodes over persistent TCP connections, and openraft's network on top of them.
//!
//! A connection carries one request at a time, and is dropped if its call fails. Every call has a deadline. After a
//! failed connect, the next attempt waits for a short, growing backoff. A node's addresses are tried in turn: the
//! address that the node registered, and the address in this node's config. Each connection begins with a greeting,
//! which tells the feature levels that the other node supports.
//!
//! openraft waits one heartbeat interval for the answer to an append (AppendEntries). A new connection with its TLS
//! handshake may need longer, on a busy machine or a slow link. If the append were cancelled then, its connection would
//! close, no later append would have time to open a new one, and the follower would depose a healthy leader. So an
//! append continues in a task of its own after openraft has stopped waiting.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_cluster::codec::CodecError;
use blkrepl_cluster::level::{Level, Speaks};
use blkrepl_cluster::state::{ClusterState, DatabaseId};
use blkrepl_core::types::{ClusterId, Incarnation, NodeId};
use openraft::error::{
    Fatal, InstallSnapshotError, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError,
    Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use tokio::sync::watch;

use crate::environment::{Environment, Stream};
use crate::error::CallError;
use crate::followers::Followers;
use crate::lock;
use crate::pieces::PIECE_LEN;
use crate::rpc::{self, ReplyBody, RequestBody, RpcReply, RpcRequest, Sender};
use crate::runtime::{Instant, OwnLimit, sleep, spawn, timeout_at};
use crate::type_config::{RaftNode, Snapshot, SnapshotMeta, TypeConfig, Vote};

/// Idle connections kept per node.
const IDLE_MAX: usize = 4;
/// First and longest pause after a failed connect. Both are short, because a node that returns must be noticed well
/// within a lease.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

/// How long an append (AppendEntries) may continue after openraft has stopped waiting for it. At most `IDLE_MAX`
/// appends per node may do so.
const APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// If a node has not answered for longer than this, a timeout makes the next call try another of its addresses.
const ADDRESS_SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to one address of a node, if there is another address to try.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for a vote request. The voter saves its vote before it answers, and its disk may be slow.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the receiver of a snapshot may take, for each of its pieces, to check and store it.
const INSTALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader delays entries for a vote-only node while another node, one that could lead, still lacks them. The leader
/// does not wait for a node that has been silent for this long.
const CANDIDATE_SILENCE_TIMEOUT: Duration = Duration::from_millis(300);
/// Longest time for which an entry is held back from a vote-only node.
const HOLD_BACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a request may be delivered more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// At most once. The request uses a new connection, which costs a handshake.
    Once,
    /// A duplicate does no harm. The request uses an idle connection, and is sent again over a new connection if the
    /// idle one is dead.
    Repeatably,
}

/// Two deadlines of a call: when its caller stops waiting, and when the call itself is cancelled, which may be later.
#[derive(Clone, Copy)]
struct Deadlines {
    caller: Instant,
    call: Instant,
}

#[derive(Default)]
struct PeerConnections {
    idle: Vec<Box<dyn Stream>>,
    /// Counts the appends that run in tasks of their own: each such task holds a clone of this `Arc`.
    detached: Arc<()>,
    /// The addresses at which the node may be reached.
    addrs: Vec<String>,
    /// Index of the address to try next, modulo the number of addresses: the address that worked last, or the one after
    /// an address that failed.
    turn: usize,
    pause: Duration,
    retry_at: Option<Instant>,
    /// How many connections have been made.
    connects: u64,
    /// Why the last connect failed.
    failure: String,
    /// The last connect was refused: the node's machine is up, so another attempt is answered at once.
    was_refused: bool,
    /// The feature levels that the node announced in its last greeting, and the run that did so.
    speaks: Option<(Speaks, Incarnation)>,
    /// When the node last answered a request.
    answered: Option<Instant>,
}

struct PeersState {
    env: Arc<dyn Environment>,
    node: NodeId,
    database: DatabaseId,
    incarnation: Incarnation,
    cluster: Mutex<Option<ClusterId>>,
    /// Addresses from this node's own config. The address that a node has registered is newer, and is tried first. The
    /// config is the fallback, so that an operator can move a whole cluster to new addresses while it is down.
    contacts: BTreeMap<NodeId, String>,
    state: watch::Receiver<Arc<ClusterState>>,
    targets: Mutex<BTreeMap<NodeId, PeerConnections>>,
    outdated: watch::Sender<Option<Incarnation>>,
    removed: watch::Sender<Option<String>>,
    /// A voter has refused this node's candidacy because the voter's log is more up to date.
    outrun: AtomicBool,
    followers: Mutex<Followers>,
}

/// The client for calls to all other nodes. Clones share connections.
#[derive(Clone)]
pub(super) struct Peers {
    inner: Arc<PeersState>,
}

impl Peers {
    pub(super) fn new(
        env: Arc<dyn Environment>,
        me: Sender,
        contacts: BTreeMap<NodeId, String>,
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> Self {
        let inner = PeersState {
            env,
            node: me.node,
            database: me.database,
            incarnation: me.incarnation,
            cluster: Mutex::new(me.cluster),
            contacts,
            state,
            targets: Mutex::default(),
            outdated: watch::channel(None).0,
            removed: watch::channel(None).0,
            outrun: AtomicBool::new(false),
            followers: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The identity that this node sends with its messages.
    pub(super) fn me(&self) -> Sender {
        let PeersState { node, database, incarnation, .. } = *self.inner;
        Sender { cluster: *lock(&self.inner.cluster), node, database, incarnation }
    }

    /// Sets the cluster id that this node sends with its messages. The caller has already stored it durably.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        *lock(&self.inner.cluster) = Some(cluster);
    }

    /// Where a node may be reached, the newest address first.
    pub(super) fn addrs(&self, node: NodeId) -> Vec<String> {
        let registered = self.inner.state.borrow().nodes.get(&node).map(|n| n.addrs.control.clone());
        let mut addrs: Vec<String> = registered.filter(|addr| !addr.is_empty()).into_iter().collect();
        addrs.extend(self.inner.contacts.get(&node).filter(|addr| !addrs.contains(addr)).cloned());
        addrs
    }

    /// True if a voter's log was more up to date than this node's in its last candidacy. Clears the flag.
    pub(super) fn take_outrun(&self) -> bool {
        self.inner.outrun.swap(false, Ordering::Relaxed)
    }

    /// The client for one member of the Raft group.
    pub(super) fn voter(&self, target: u64, node: &RaftNode) -> RaftClient {
        RaftClient { peers: self.clone(), target: NodeId(target), node: node.clone(), held_back: None }
    }

    /// Asks the node at this node id's address for its identity. The answer is not checked against the cluster state.
    pub(super) async fn identify(&self, node: NodeId, limit: Duration) -> Result<Sender, CallError> {
        let request = RpcRequest { from: self.me(), to: None, body: RequestBody::Identify };
        Ok(self.exchange(node, None, request, limit, Delivery::Repeatably).await?.from)
    }

    /// Calls a node that the cluster state knows.
    pub(super) async fn call(
        &self,
        node: NodeId,
        body: RequestBody,
        limit: Duration,
    ) -> Result<ReplyBody, CallError> {
        self.call_as(node, body, Delivery::Repeatably, limit).await
    }

    /// As `call`, but `sent` says whether the request may be delivered twice.
    pub(super) async fn call_as(
        &self,
        node: NodeId,
        body: RequestBody,
        sent: Delivery,
        limit: Duration,
    ) -> Result<ReplyBody, CallError> {
        let database = self.inner.state.borrow().nodes.get(&node).map(|n| n.database);
        let Some(database) = database else {
            return Err(unreachable(node, "", "it is not in the cluster state here"));
        };
        Ok(self.call_database(node, database, None, body, sent, limit).await?.body)
    }

    /// Calls a node, and checks that the reply comes from the expected `database` [R13]. `hint` is an address to use if
    /// no other is known.
    async fn call_database(
        &self,
        node: NodeId,
        database: DatabaseId,
        hint: Option<&str>,
        body: RequestBody,
        sent: Delivery,
        limit: Duration,
    ) -> Result<RpcReply, CallError> {
        let mine = self.me();
        let request = RpcRequest { from: mine, to: Some((node, database)), body };
        let reply = self.exchange(node, hint, request, limit, sent).await?;
        if (reply.from.node, reply.from.database) != (node, database) {
            // Another node may have this address now, so make the next call try the wanted node's next address.
            self.try_next_address(node, None);
        }
        if let ReplyBody::Refused(reason) = reply.body {
            return Err(CallError::Refused { node, reason });
        }
        let from = reply.from;
        let known = rpc::check_sender(&self.inner.state.borrow(), &from);
        // The reply must carry this node's cluster id. That also holds for a receiver that had no cluster: it has
        // either adopted the id while handling the request, or refused the request.
        let same = from.node == node && from.database == database && from.cluster == mine.cluster;
        if !same || known.is_err() || self.is_refused(&from) {
            return Err(CallError::Impostor {
                node,
                expected: database,
                found: from.database,
                cluster: from.cluster,
                what: known.err().map_or_else(|| "its answer was refused".into(), |why| why.to_string()),
            });
        }
        // A vote-only node must not be able to stop this node by reporting this node as outdated or removed.
        let ends = matches!(reply.body, ReplyBody::Outdated(_) | ReplyBody::Removed(_));
        if ends && self.inner.state.borrow().only_votes(node) {
            return Err(CallError::Refused { node, reason: "it refuses this node".into() });
        }
        if let ReplyBody::Outdated(newest) = reply.body {
            self.inner.outdated.send_replace(Some(newest));
            let reason =
                format!("this node has run as {newest} already; its cluster state was rolled back or copied");
            return Err(CallError::Refused { node, reason });
        }
        if let ReplyBody::Removed(reason) = reply.body {
            self.inner.removed.send_replace(Some(reason.clone()));
            return Err(CallError::Refused { node, reason });
        }
        Ok(reply)
    }

    /// True if this incarnation of another node has lost entries that it had acknowledged [R13].
    pub(super) fn is_refused(&self, sender: &Sender) -> bool {
        lock(&self.inner.followers).is_refused(sender)
    }

    /// True if some other node that could become leader is reachable, but has not acknowledged the entry at `index`
    /// yet.
    fn a_successor_lacks(&self, leader: Vote, index: u64) -> bool {
        let state = Arc::clone(&self.inner.state.borrow());
        let mut others = state.nodes.values().filter(|n| n.id != self.inner.node && !state.only_votes(n.id));
        others.any(|node| {
            let held = lock(&self.inner.followers).held(node.id, node.database, leader);
            held < Some(index) && self.answered_within(node.id, CANDIDATE_SILENCE_TIMEOUT)
        })
    }

    /// A watch that gets the reason once another node reports that this node was removed from the cluster.
    pub(super) fn removed(&self) -> watch::Receiver<Option<String>> {
        self.inner.removed.subscribe()
    }

    /// A watch that gets this node's newest incarnation once another node reports that the running incarnation is
    /// outdated [R13].
    pub(super) fn outdated(&self) -> watch::Receiver<Option<Incarnation>> {
        self.inner.outdated.subscribe()
    }

    /// Records the feature levels that a node supports.
    pub(super) fn heard(&self, node: NodeId, speaks: Speaks, run: Incarnation) {
        lock(&self.inner.targets).entry(node).or_default().speaks = Some((speaks, run));
    }

    /// The feature levels that a node announced when it was last connected.
    pub(super) fn speaks(&self, node: NodeId) -> Option<Speaks> {
        self.speaks_since(node, None)
    }

    /// As [`Self::speaks`], unless the node has restarted as `newest` since. It may run another release then.
    pub(super) fn speaks_since(&self, node: NodeId, newest: Option<Incarnation>) -> Option<Speaks> {
        let (speaks, run) = lock(&self.inner.targets).get(&node)?.speaks?;
        newest.is_none_or(|newest| newest.boot <= run.boot).then_some(speaks)
    }

    /// How many connections have been made to a node.
    #[cfg(test)]
    pub(super) fn connects(&self, node: NodeId) -> u64 {
        lock(&self.inner.targets).get(&node).map_or(0, |target| target.connects)
    }

    /// True if a node has answered within `time`.
    pub(super) fn answered_within(&self, node: NodeId, time: Duration) -> bool {
        let answered = lock(&self.inner.targets).get(&node).and_then(|target| target.answered);
        answered.is_some_and(|at| at.elapsed() <= time)
    }

    async fn exchange(
        &self,
        node: NodeId,
        hint: Option<&str>,
        request: RpcRequest,
        limit: Duration,
        sent: Delivery,
    ) -> Result<RpcReply, CallError> {
        let now = Instant::now();
        let mut addrs = self.addrs(node);
        if addrs.is_empty() {
            addrs.extend(hint.map(Into::into));
        }
        self.set_addrs(node, addrs);
        self.forget_removed();
        let may_outlast = limit < APPEND_TIMEOUT && matches!(request.body, RequestBody::Append(_));
        let place = may_outlast.then(|| self.place_for_detached(node)).flatten();
        let is_detached = place.is_some();
        let deadlines =
            Deadlines { caller: now + limit, call: now + if is_detached { APPEND_TIMEOUT } else { limit } };
        let this = self.clone();
        let call = async move {
            let _place = place;
            this.exchange_by(node, &request, deadlines, sent).await
        };
        if !is_detached {
            return call.await;
        }
        match timeout_at(deadlines.caller, spawn(call)).await {
            Ok(Ok(result)) => result,
            _ => Err(CallError::Timeout(node)),
        }
    }

    fn place_for_detached(&self, node: NodeId) -> Option<Arc<()>> {
        let mut targets = lock(&self.inner.targets);
        let places = &targets.entry(node).or_default().detached;
        (Arc::strong_count(places) <= IDLE_MAX).then(|| Arc::clone(places))
    }

    async fn exchange_by(
        &self,
        node: NodeId,
        request: &RpcRequest,
        deadlines: Deadlines,
        sent: Delivery,
    ) -> Result<RpcReply, CallError> {
        let deadline = deadlines.call;
        let idle = if sent == Delivery::Repeatably { self.take_idle(node) } else { None };
        if let Some(mut stream) = idle {
            match timeout_at(deadline, transact(&mut stream, request)).await {
                Ok(Ok(reply)) => return self.finish(node, request, stream, reply),
                // The other node may have restarted while the connection was idle, so retry on a new connection.
                Ok(Err(_)) => {}
                Err(_) => {
                    self.forget_idle(node);
                    return Err(CallError::Timeout(node));
                }
            }
            self.forget_idle(node);
        }
        let is_admin = matches!(request.body, RequestBody::Admin(_));
        let (mut stream, addr) = self.connect(node, deadlines, is_admin).await?;
        match timeout_at(deadline, self.greet_and_transact(node, &mut stream, request)).await {
            Ok(Ok(reply)) => self.finish(node, request, stream, reply),
            Ok(Err(e)) => {
                self.try_next_address(node, Some(&addr));
                Err(unreachable(node, &addr, &e.to_string()))
            }
            Err(_) => {
                // If the node answered recently, it is probably just busy. Keep this address, because its other address
                // is likely to be out of date.
                if !self.answered_within(node, ADDRESS_SILENCE_TIMEOUT) {
                    self.try_next_address(node, Some(&addr));
                }
                Err(CallError::Timeout(node))
            }
        }
    }

    /// Sends the greeting and the first request together, so that a new connection costs no extra round trip.
    async fn greet_and_transact(
        &self,
        node: NodeId,
        stream: &mut Box<dyn Stream>,
        request: &RpcRequest,
    ) -> io::Result<Result<RpcReply, CodecError>> {
        rpc::write_frame(stream, &RpcRequest::greeting(self.me())).await?;
        rpc::write_frame(stream, request).await?;
        let greeted = match read_reply(stream).await? {
            Ok(greeted) => greeted,
            Err(e) => return Ok(Err(e)),
        };
        if is_meant(request, &greeted) {
            let speaks = if let ReplyBody::Speaks(speaks) = greeted.body { speaks } else { Speaks::FIRST };
            self.heard(node, speaks, greeted.from.incarnation);
        }
        read_reply(stream).await
    }

    fn finish(
        &self,
        node: NodeId,
        request: &RpcRequest,
        stream: Box<dyn Stream>,
        reply: Result<RpcReply, CodecError>,
    ) -> Result<RpcReply, CallError> {
        let reply = reply.map_err(|source| CallError::Codec { node, source })?;
        let mut targets = lock(&self.inner.targets);
        let target = targets.entry(node).or_default();
        if is_meant(request, &reply) {
            target.answered = Some(Instant::now());
        }
        if target.idle.len() < IDLE_MAX {
            target.idle.push(stream);
        }
        Ok(reply)
    }

    fn take_idle(&self, node: NodeId) -> Option<Box<dyn Stream>> {
        lock(&self.inner.targets).get_mut(&node)?.idle.pop()
    }

    fn forget_idle(&self, node: NodeId) {
        if let Some(target) = lock(&self.inner.targets).get_mut(&node) {
            target.idle.clear();
        }
    }

    /// Closes the idle connections to removed nodes. No later call would find them dead.
    fn forget_removed(&self) {
        let state = Arc::clone(&self.inner.state.borrow());
        let mut targets = lock(&self.inner.targets);
        targets
            .iter_mut()
            .filter(|(node, _)| state.retired.contains(node))
            .for_each(|(_, target)| target.idle.clear());
    }

    /// Sets a node's addresses. If they have changed, resets all connection state for that node.
    fn set_addrs(&self, node: NodeId, addrs: Vec<String>) {
        let mut targets = lock(&self.inner.targets);
        let target = targets.entry(node).or_default();
        if target.addrs != addrs {
            *target = PeerConnections { addrs, ..PeerConnections::default() };
        }
    }

    /// Makes the next call use the node's next address, because the node does not answer at the current address. `addr`
    /// is the address that failed, if known: nothing changes if another call has already moved on from it.
    fn try_next_address(&self, node: NodeId, addr: Option<&str>) {
        let mut targets = lock(&self.inner.targets);
        let Some(target) = targets.get_mut(&node) else { return };
        let present = target.addrs.get(target.turn % target.addrs.len().max(1));
        if addr.is_none() || addr == present.map(String::as_str) {
            target.idle.clear();
            target.turn += 1;
        }
    }

    /// Connects to the first of a node's addresses that answers, and returns that address too.
    async fn connect(
        &self,
        node: NodeId,
        deadlines: Deadlines,
        is_admin: bool,
    ) -> Result<(Box<dyn Stream>, String), CallError> {
        let deadline = deadlines.call;
        let (addrs, first, connects) = {
            let mut targets = lock(&self.inner.targets);
            let target = targets.entry(node).or_default();
            // An admin call skips the backoff after ECONNREFUSED, because the other node may just have restarted. Raft
            // retries its requests, but an operator's command would fail.
            let skips_backoff = is_admin && target.was_refused;
            if !skips_backoff && target.retry_at.is_some_and(|at| Instant::now() < at) {
                return Err(unreachable(node, &target.addrs.join(" or "), &target.failure));
            }
            (target.addrs.clone(), target.turn % target.addrs.len().max(1), target.connects)
        };
        let mut what = String::from("its address is not known");
        let mut was_refused = false;
        for turn in first..first + addrs.len() {
            let addr = &addrs[turn % addrs.len()];
            // Advance the address index before connecting, so that the next call tries the next address even if the
            // caller cancels this connect.
            lock(&self.inner.targets).entry(node).or_default().turn = turn + 1;
            let last = turn + 1 == first + addrs.len();
            let limit = if last { deadline } else { deadline.min(Instant::now() + CONNECT_TIMEOUT) };
            match timeout_at(limit, self.inner.env.connect(node, addr.clone())).await {
                Ok(Ok(stream)) => {
                    let mut targets = lock(&self.inner.targets);
                    let target = targets.entry(node).or_default();
                    target.turn = turn;
                    target.pause = Duration::ZERO;
                    target.retry_at = None;
                    target.connects += 1;
                    return Ok((stream, addr.clone()));
                }
                Ok(Err(e)) => {
                    was_refused |= e.kind() == io::ErrorKind::ConnectionRefused;
                    what = e.to_string();
                }
                Err(_) => what = "no answer".into(),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let mut targets = lock(&self.inner.targets);
        let target = targets.entry(node).or_default();
        // The node has come back while this attempt waited, and a backoff would keep the next calls from it.
        if target.connects != connects {
            return Err(unreachable(node, &addrs.join(" or "), &what));
        }
        target.was_refused = was_refused;
        target.pause = (target.pause * 2).clamp(BACKOFF.0, BACKOFF.1);
        // Count the backoff from the caller's deadline at the latest. An attempt that ran on in the background must not
        // extend the backoff, which would delay the connection to a node that has returned.
        target.retry_at = target.retry_at.max(Some(Instant::now().min(deadlines.caller) + target.pause));
        target.failure.clone_from(&what);
        Err(unreachable(node, &addrs.join(" or "), &what))
    }
}

/// True if the reply comes from the node that was asked, and not from another node at its address.
fn is_meant(request: &RpcRequest, reply: &RpcReply) -> bool {
    request.to.is_none_or(|to| to == (reply.from.node, reply.from.database))
}

async fn transact(
    stream: &mut Box<dyn Stream>,
    request: &RpcRequest,
) -> io::Result<Result<RpcReply, CodecError>> {
    rpc::write_frame(stream, request).await?;
    read_reply(stream).await
}

async fn read_reply(stream: &mut Box<dyn Stream>) -> io::Result<Result<RpcReply, CodecError>> {
    rpc::read_frame(stream).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn unreachable(node: NodeId, addr: &str, what: &str) -> CallError {
    CallError::Unreachable { node, addr: addr.into(), what: what.into() }
}

/// The Raft client for one voter, or for a node that may become a voter.
pub(super) struct RaftClient {
    peers: Peers,
    target: NodeId,
    node: RaftNode,
    /// The index of the entry that `hold_back` is delaying for a vote-only node, and when the delay began.
    held_back: Option<(u64, Instant)>,
}

impl RaftClient {
    /// Asks whether this voter still follows the leader of `vote`. Compares no logs, and waits for no disk.
    pub(super) async fn follows(&self, vote: Vote, limit: Duration) -> bool {
        let rpc = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let answer = self.call(RequestBody::Append(rpc), limit).await;
        matches!(answer, Ok(ReplyBody::Append(AppendEntriesResponse::Success)))
    }

    async fn call(&self, body: RequestBody, limit: Duration) -> Result<ReplyBody, CallError> {
        Ok(self.ask(body, limit).await?.body)
    }

    async fn ask(&self, body: RequestBody, limit: Duration) -> Result<RpcReply, CallError> {
        let hint = Some(self.node.addr.as_str());
        self.peers
            .call_database(self.target, self.node.database, hint, body, Delivery::Repeatably, limit)
            .await
    }

    /// Sends a snapshot, and returns the answer to its last piece, or to the piece that was not taken. `limit` is the
    /// timeout for one message.
    async fn send_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        data: Vec<u8>,
        limit: Duration,
    ) -> Result<RpcReply, CallError> {
        if self.peers.inner.state.borrow().level < Level::MANY_VOLUMES {
            return self.ask(RequestBody::Snapshot { vote, meta, data }, limit).await;
        }
        let mut offset = 0;
        let failure = loop {
            let end = data.len().min(offset + PIECE_LEN);
            let is_last = end == data.len();
            let piece = data[offset..end].to_vec();
            let body = RequestBody::SnapshotPiece {
                vote,
                meta: meta.clone(),
                offset: offset as u64,
                is_last,
                data: piece,
            };
            let installing =
                if is_last { INSTALL_TIMEOUT * (end / PIECE_LEN) as u32 } else { Duration::ZERO };
            match self.ask(body, limit + installing).await {
                Ok(RpcReply { body: ReplyBody::PieceTaken, .. }) if !is_last => offset = end,
                Ok(reply) => return Ok(reply),
                Err(e) => break e,
            }
        };
        drop(data);
        // openraft reads the snapshot anew for each try, so let it try again only when the node is back.
        let is_away = |e: &CallError| matches!(e, CallError::Unreachable { .. } | CallError::Timeout(_));
        while self.ask(RequestBody::Identify, limit).await.is_err_and(|e| is_away(&e)) {
            sleep(BACKOFF.0 * 2).await;
        }
        Err(failure)
    }

    /// Delays an entry for a vote-only node until the nodes that could lead have it. If only the vote-only node had the
    /// entry when the leader dies, that node would refuse every candidate, and it cannot lead itself.
    async fn hold_back(&mut self, leader: Vote, index: u64) {
        if !self.peers.inner.state.borrow().only_votes(self.target) {
            return;
        }
        // openraft cancels an append after a heartbeat interval and retries it. Count `HOLD_BACK_TIMEOUT` from the
        // first attempt, or it would never expire.
        let earlier = self.held_back.filter(|(held, _)| *held <= index);
        let (_, since) = *self.held_back.insert(earlier.unwrap_or((index, Instant::now())));
        while since.elapsed() < HOLD_BACK_TIMEOUT && self.peers.a_successor_lacks(leader, index) {
            sleep(Duration::from_millis(2)).await;
        }
        self.held_back = None;
    }
}

type RpcResult<T> = Result<T, RPCError<u64, RaftNode, RaftError<u64>>>;

/// Converts a failed call into openraft's error. openraft waits a little after `Unreachable`, and retries at once after
/// `Network`.
fn failed<E: std::error::Error>(e: &CallError) -> RPCError<u64, RaftNode, E> {
    match e {
        CallError::Timeout(_) => RPCError::Network(NetworkError::new(e)),
        _ => RPCError::Unreachable(Unreachable::new(e)),
    }
}

fn unexpected(body: &ReplyBody) -> io::Error {
    io::Error::other(format!("unexpected answer {body:?}"))
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> RaftClient {
        self.voter(target, node)
    }
}

impl RaftNetwork<TypeConfig> for RaftClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        let leader = rpc.vote;
        let before = rpc.prev_log_id.map(|id| id.index);
        let last = rpc.entries.last().map(|entry| entry.log_id.index);
        if let Some(last) = last {
            self.hold_back(leader, last).await;
        }
        let followers = &self.peers.inner.followers;
        let held = lock(followers).held(self.target, self.node.database, leader);
        let RpcReply { from, body } =
            self.ask(RequestBody::Append(rpc), option.hard_ttl()).await.map_err(|e| failed(&e))?;
        let ReplyBody::Append(response) = body else {
            return Err(RPCError::Unreachable(Unreachable::new(&unexpected(&body))));
        };
        match (&response, last.or(before), before) {
            (AppendEntriesResponse::Success, Some(index), _) => {
                lock(followers).acknowledged(&from, leader, index)
            }
            (AppendEntriesResponse::Conflict, _, Some(index))
                if lock(followers).has_lost(&from, index, held) =>
            {
                let reason = "it has lost entries of the log, so its cluster state was rolled back or copied";
                tracing::warn!(node = self.target.0, "refused a node: {reason}");
                return Err(failed(&CallError::Refused { node: self.target, reason: reason.into() }));
            }
            _ => {}
        }
        Ok(response)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> RpcResult<VoteResponse<u64>> {
        let last = rpc.last_log_id;
        // openraft's timeout for a vote request is its shortest election timeout, which is too short for a slow disk.
        let call = self.call(RequestBody::Vote(rpc), option.hard_ttl().max(VOTE_TIMEOUT));
        match OwnLimit::new(call).await {
            Ok(ReplyBody::Vote(response)) => {
                if response.last_log_id > last {
                    self.peers.inner.outrun.store(true, Ordering::Relaxed);
                }
                Ok(response)
            }
            Ok(other) => Err(RPCError::Unreachable(Unreachable::new(&unexpected(&other)))),
            Err(e) => Err(failed(&e)),
        }
    }

    async fn install_snapshot(
        &mut self,
        _rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RPCError<u64, RaftNode, RaftError<u64, InstallSnapshotError>>>
    {
        // Only openraft's own `full_snapshot` calls this.
        let e = io::Error::from(io::ErrorKind::Unsupported);
        Err(RPCError::Unreachable(Unreachable::new(&e)))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let data = snapshot.snapshot.into_inner();
        let last = snapshot.meta.last_log_id;
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = self.send_snapshot(vote, snapshot.meta, data, option.hard_ttl()) => answer,
        };
        match answer {
            Ok(RpcReply { from, body: ReplyBody::Snapshot(follows) }) => {
                if let Some(last) = last
                    && follows == vote
                {
                    lock(&self.peers.inner.followers).acknowledged(&from, vote, last.index);
                }
                Ok(SnapshotResponse::new(follows))
            }
            Ok(other) => Err(Unreachable::new(&unexpected(&other.body)).into()),
            Err(e) => Err(Unreachable::new(&e).into()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(50)))
    }
}

#[cfg(test)]
mod tests;
