//! Calls to other nodes over persistent TCP connections, and openraft's network on top of them.
//!
//! One request is under way per connection; a connection whose call did not end well is dropped. Every
//! call has a deadline. A node that cannot be connected is left alone for a short, growing while. Where it is
//! looked for: at the address that it registered, and where this node's config has it, in turn. Each
//! connection begins with a greeting, so it is known which feature levels a node speaks.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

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

use crate::types::{ClusterId, Incarnation, NodeId};

use super::codec::CodecError;
use super::environment::{Environment, Stream};
use super::error::CallError;
use super::followers::Followers;
use super::level::Speaks;
use super::lock;
use super::raft::{RaftNode, Snapshot, TypeConfig, Vote};
use super::rpc::{self, Reply, ReplyBody, Request, RequestBody, Sender};
use super::runtime::{Instant, OwnLimit, sleep, timeout_at};
use super::state::{ClusterState, StoreId};

/// Idle connections kept per node.
const IDLE_MAX: usize = 4;
/// First and longest pause after a failed connect. Short: a node that is back must be noticed well within
/// a lease.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

/// A node that has said nothing for longer may live at another of its addresses.
const SILENT: Duration = Duration::from_secs(5);
/// How long one address may take to answer when there is another to try.
const CONNECT_MAX: Duration = Duration::from_millis(300);
/// How long a vote may take: the other side writes it down before it answers, and its disk may be slow.
const VOTE_DEADLINE: Duration = Duration::from_secs(5);

/// Entries are held back from a node that only votes while a node that has answered within this lacks them.
const HELD_BACK_FOR: Duration = Duration::from_millis(300);
/// And no longer than this.
const HELD_BACK_MAX: Duration = Duration::from_secs(1);

/// How often a request may arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// Once at most. It goes over a new connection, which costs a handshake.
    Once,
    /// Twice does no harm. It goes over an idle connection, and again over a new one if that is dead.
    Repeatably,
}

#[derive(Default)]
struct Target {
    idle: Vec<Box<dyn Stream>>,
    /// Where it may be reached.
    addrs: Vec<String>,
    /// Which of them is next: the one that worked last, or the one behind it that did not.
    turn: usize,
    pause: Duration,
    retry_at: Option<Instant>,
    /// Why it could not be connected.
    failure: String,
    /// What the node said in its last greeting.
    speaks: Option<Speaks>,
    /// When it last answered anything.
    answered: Option<Instant>,
}

struct Inner {
    env: Arc<dyn Environment>,
    node: NodeId,
    store: StoreId,
    incarnation: Incarnation,
    cluster: Mutex<Option<ClusterId>>,
    /// Addresses from this node's own config. What a node registered since is newer, and comes first; if it is not
    /// there, the config may know better: so an operator moves a whole cluster that is down.
    contacts: BTreeMap<NodeId, String>,
    state: watch::Receiver<Arc<ClusterState>>,
    targets: Mutex<BTreeMap<NodeId, Target>>,
    outdated: watch::Sender<Option<Incarnation>>,
    removed: watch::Sender<Option<String>>,
    /// A voter has refused this node's candidacy because its log goes further.
    outrun: AtomicBool,
    followers: Mutex<Followers>,
}

/// The way to all other nodes. Clones share connections.
#[derive(Clone)]
pub(super) struct Peers {
    inner: Arc<Inner>,
}

impl Peers {
    pub(super) fn new(
        env: Arc<dyn Environment>,
        me: Sender,
        contacts: BTreeMap<NodeId, String>,
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> Self {
        let inner = Inner {
            env,
            node: me.node,
            store: me.store,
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

    /// Who this node says it is.
    pub(super) fn me(&self) -> Sender {
        let Inner { node, store, incarnation, .. } = *self.inner;
        Sender { cluster: *lock(&self.inner.cluster), node, store, incarnation }
    }

    /// From now on this node belongs to `cluster`. The caller has made that durable.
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

    /// True if a voter's log went further than this node's when it last stood for election.
    pub(super) fn take_outrun(&self) -> bool {
        self.inner.outrun.swap(false, Ordering::Relaxed)
    }

    /// The way to a member of the Raft group.
    pub(super) fn voter(&self, target: u64, node: &RaftNode) -> Client {
        Client { peers: self.clone(), target: NodeId(target), node: node.clone(), held_back: None }
    }

    /// Asks a node who it is. The answer is not checked.
    pub(super) async fn identify(&self, node: NodeId, limit: Duration) -> Result<Sender, CallError> {
        let request = Request { from: self.me(), to: None, body: RequestBody::Identify };
        Ok(self.exchange(node, None, &request, limit, Sent::Repeatably).await?.from)
    }

    /// Calls a node that the cluster state knows.
    pub(super) async fn call(
        &self,
        node: NodeId,
        body: RequestBody,
        limit: Duration,
    ) -> Result<ReplyBody, CallError> {
        self.call_as(node, body, Sent::Repeatably, limit).await
    }

    /// The same, for a request that may have to arrive no more than once.
    pub(super) async fn call_as(
        &self,
        node: NodeId,
        body: RequestBody,
        sent: Sent,
        limit: Duration,
    ) -> Result<ReplyBody, CallError> {
        let store = self.inner.state.borrow().nodes.get(&node).map(|n| n.store);
        let Some(store) = store else {
            return Err(unreachable(node, "", "it is not in the cluster state here"));
        };
        Ok(self.call_store(node, store, None, body, sent, limit).await?.body)
    }

    /// Calls a node with the store that is expected there [R13]; `hint` is an address to use if no other is
    /// known.
    async fn call_store(
        &self,
        node: NodeId,
        store: StoreId,
        hint: Option<&str>,
        body: RequestBody,
        sent: Sent,
        limit: Duration,
    ) -> Result<Reply, CallError> {
        let request = Request { from: self.me(), to: Some((node, store)), body };
        let reply = self.exchange(node, hint, &request, limit, sent).await?;
        if (reply.from.node, reply.from.store) != (node, store) {
            // Perhaps another node lives there now.
            self.turn_away(node, None);
        }
        if let ReplyBody::Refused(reason) = reply.body {
            return Err(CallError::Refused { node, reason });
        }
        let (mine, from) = (request.from, reply.from);
        let known = rpc::check_sender(&self.inner.state.borrow(), &from);
        // The other side may have adopted its cluster in answering; a node without one answers nothing.
        let same = from.node == node && from.store == store && from.cluster == mine.cluster;
        if !same || known.is_err() || self.is_refused(&from) {
            return Err(CallError::Impostor {
                node,
                expected: store,
                found: from.store,
                cluster: from.cluster,
                what: known.err().unwrap_or_else(|| "its answer is not believed".into()),
            });
        }
        // The word of a node that only votes ends no other node.
        let ends = matches!(reply.body, ReplyBody::Outdated(_) | ReplyBody::Removed(_));
        if ends && self.inner.state.borrow().only_votes(node) {
            return Err(CallError::Refused { node, reason: "it does not believe this node".into() });
        }
        if let ReplyBody::Outdated(newest) = reply.body {
            self.inner.outdated.send_replace(Some(newest));
            let reason =
                format!("this node has run as {newest} already; its store was rolled back or copied");
            return Err(CallError::Refused { node, reason });
        }
        if let ReplyBody::Removed(reason) = reply.body {
            self.inner.removed.send_replace(Some(reason.clone()));
            return Err(CallError::Refused { node, reason });
        }
        Ok(reply)
    }

    /// True if this run of another node has lost entries that it had acknowledged [R13].
    pub(super) fn is_refused(&self, sender: &Sender) -> bool {
        lock(&self.inner.followers).is_refused(sender)
    }

    /// True if a node that could lead answers, and has not acknowledged the entry at `index` yet.
    fn a_successor_lacks(&self, leader: Vote, index: u64) -> bool {
        let state = Arc::clone(&self.inner.state.borrow());
        let mut others = state.nodes.values().filter(|n| n.id != self.inner.node && !state.only_votes(n.id));
        others.any(|node| {
            let held = lock(&self.inner.followers).held(node.id, node.store, leader);
            held < Some(index) && self.answered_within(node.id, HELD_BACK_FOR)
        })
    }

    /// Turns to what a node of the cluster says once this one was removed from it.
    pub(super) fn removed(&self) -> watch::Receiver<Option<String>> {
        self.inner.removed.subscribe()
    }

    /// Turns to the newest run of this node once a node of the cluster says that it is not this one [R13].
    pub(super) fn outdated(&self) -> watch::Receiver<Option<Incarnation>> {
        self.inner.outdated.subscribe()
    }

    /// Remembers what a node speaks.
    pub(super) fn heard(&self, node: NodeId, speaks: Speaks) {
        lock(&self.inner.targets).entry(node).or_default().speaks = Some(speaks);
    }

    /// What a node speaks, as it said when it was last connected.
    pub(super) fn speaks(&self, node: NodeId) -> Option<Speaks> {
        lock(&self.inner.targets).get(&node)?.speaks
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
        request: &Request,
        limit: Duration,
        sent: Sent,
    ) -> Result<Reply, CallError> {
        let deadline = Instant::now() + limit;
        let mut addrs = self.addrs(node);
        if addrs.is_empty() {
            addrs.extend(hint.map(Into::into));
        }
        self.set_addrs(node, addrs);
        let idle = if sent == Sent::Repeatably { self.take_idle(node) } else { None };
        if let Some(mut stream) = idle {
            match timeout_at(deadline, transact(&mut stream, request)).await {
                Ok(Ok(reply)) => return self.finish(node, request, stream, reply),
                // The other side may have restarted since; try once more from scratch.
                Ok(Err(_)) => {}
                Err(_) => {
                    self.forget_idle(node);
                    return Err(CallError::Timeout(node));
                }
            }
            self.forget_idle(node);
        }
        let (mut stream, addr) = self.connect(node, deadline).await?;
        match timeout_at(deadline, self.greet_and_transact(node, &mut stream, request)).await {
            Ok(Ok(reply)) => self.finish(node, request, stream, reply),
            Ok(Err(e)) => {
                self.turn_away(node, Some(&addr));
                Err(unreachable(node, &addr, &e.to_string()))
            }
            Err(_) => {
                // A node that answered lately is busy, and its other address leads nowhere.
                if !self.answered_within(node, SILENT) {
                    self.turn_away(node, Some(&addr));
                }
                Err(CallError::Timeout(node))
            }
        }
    }

    /// The greeting and the first request leave together, so that a new connection costs no round trip more.
    async fn greet_and_transact(
        &self,
        node: NodeId,
        stream: &mut Box<dyn Stream>,
        request: &Request,
    ) -> io::Result<Result<Reply, CodecError>> {
        rpc::write_frame(stream, &Request::greeting(self.me())).await?;
        rpc::write_frame(stream, request).await?;
        let greeted = match read_reply(stream).await? {
            Ok(greeted) => greeted,
            Err(e) => return Ok(Err(e)),
        };
        if is_meant(request, &greeted) {
            let speaks = if let ReplyBody::Speaks(speaks) = greeted.body { speaks } else { Speaks::FIRST };
            self.heard(node, speaks);
        }
        read_reply(stream).await
    }

    fn finish(
        &self,
        node: NodeId,
        request: &Request,
        stream: Box<dyn Stream>,
        reply: Result<Reply, CodecError>,
    ) -> Result<Reply, CallError> {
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

    /// Where a node is to be looked for from now on.
    fn set_addrs(&self, node: NodeId, addrs: Vec<String>) {
        let mut targets = lock(&self.inner.targets);
        let target = targets.entry(node).or_default();
        if target.addrs != addrs {
            *target = Target { addrs, ..Target::default() };
        }
    }

    /// Whoever is there does not answer as the node: the next call goes to another address, if there is one.
    /// `addr`: where, if that is known; another call may have turned already.
    fn turn_away(&self, node: NodeId, addr: Option<&str>) {
        let mut targets = lock(&self.inner.targets);
        let Some(target) = targets.get_mut(&node) else { return };
        let present = target.addrs.get(target.turn % target.addrs.len().max(1));
        if addr.is_none() || addr == present.map(String::as_str) {
            target.idle.clear();
            target.turn += 1;
        }
    }

    /// Connects to the first of a node's addresses that answers, and says which.
    async fn connect(&self, node: NodeId, deadline: Instant) -> Result<(Box<dyn Stream>, String), CallError> {
        let (addrs, first) = {
            let mut targets = lock(&self.inner.targets);
            let target = targets.entry(node).or_default();
            if target.retry_at.is_some_and(|at| Instant::now() < at) {
                return Err(unreachable(node, &target.addrs.join(" or "), &target.failure));
            }
            (target.addrs.clone(), target.turn % target.addrs.len().max(1))
        };
        let mut what = String::from("its address is not known");
        for turn in first..first + addrs.len() {
            let addr = &addrs[turn % addrs.len()];
            // Beforehand: whoever called may not wait for the end of this.
            lock(&self.inner.targets).entry(node).or_default().turn = turn + 1;
            let last = turn + 1 == first + addrs.len();
            let limit = if last { deadline } else { deadline.min(Instant::now() + CONNECT_MAX) };
            match timeout_at(limit, self.inner.env.connect(node, addr.clone())).await {
                Ok(Ok(stream)) => {
                    let mut targets = lock(&self.inner.targets);
                    let target = targets.entry(node).or_default();
                    (target.turn, target.pause, target.retry_at) = (turn, Duration::ZERO, None);
                    return Ok((stream, addr.clone()));
                }
                Ok(Err(e)) => what = e.to_string(),
                Err(_) => what = "no answer".into(),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let mut targets = lock(&self.inner.targets);
        let target = targets.entry(node).or_default();
        target.pause = (target.pause * 2).clamp(BACKOFF.0, BACKOFF.1);
        target.retry_at = Some(Instant::now() + target.pause);
        target.failure.clone_from(&what);
        Err(unreachable(node, &addrs.join(" or "), &what))
    }
}

/// Whoever answers is the node that was asked, not a stranger at its address.
fn is_meant(request: &Request, reply: &Reply) -> bool {
    request.to.is_none_or(|to| to == (reply.from.node, reply.from.store))
}

async fn transact(stream: &mut Box<dyn Stream>, request: &Request) -> io::Result<Result<Reply, CodecError>> {
    rpc::write_frame(stream, request).await?;
    read_reply(stream).await
}

async fn read_reply(stream: &mut Box<dyn Stream>) -> io::Result<Result<Reply, CodecError>> {
    rpc::read_frame(stream).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn unreachable(node: NodeId, addr: &str, what: &str) -> CallError {
    CallError::Unreachable { node, addr: addr.into(), what: what.into() }
}

/// A voter, or one that may become one.
pub(super) struct Client {
    peers: Peers,
    target: NodeId,
    node: RaftNode,
    /// The entry that was held back last, and since when.
    held_back: Option<(u64, Instant)>,
}

impl Client {
    /// Asks whether `vote` still leads, as far as this voter knows. Says nothing about logs, and waits for no disk.
    pub(super) async fn follows(&self, vote: Vote, limit: Duration) -> bool {
        let rpc = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let answer = self.call(RequestBody::Append(rpc), limit).await;
        matches!(answer, Ok(ReplyBody::Append(AppendEntriesResponse::Success)))
    }

    async fn call(&self, body: RequestBody, limit: Duration) -> Result<ReplyBody, CallError> {
        Ok(self.ask(body, limit).await?.body)
    }

    async fn ask(&self, body: RequestBody, limit: Duration) -> Result<Reply, CallError> {
        let hint = Some(self.node.addr.as_str());
        self.peers.call_store(self.target, self.node.store, hint, body, Sent::Repeatably, limit).await
    }

    /// A node that only votes gets an entry last. If it alone had the entry when the leader dies, it would vote for
    /// nobody, and it does not lead.
    async fn hold_back(&mut self, leader: Vote, index: u64) {
        if !self.peers.inner.state.borrow().only_votes(self.target) {
            return;
        }
        // openraft gives up after a heartbeat, and asks again.
        let earlier = self.held_back.filter(|(held, _)| *held <= index);
        let (_, since) = *self.held_back.insert(earlier.unwrap_or((index, Instant::now())));
        while since.elapsed() < HELD_BACK_MAX && self.peers.a_successor_lacks(leader, index) {
            sleep(Duration::from_millis(2)).await;
        }
        self.held_back = None;
    }
}

type RpcResult<T> = Result<T, RPCError<u64, RaftNode, RaftError<u64>>>;

/// openraft waits a little after `Unreachable` and retries at once after `Network`.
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
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> Client {
        self.voter(target, node)
    }
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        let (leader, before) = (rpc.vote, rpc.prev_log_id.map(|id| id.index));
        let last = rpc.entries.last().map(|entry| entry.log_id.index);
        if let Some(last) = last {
            self.hold_back(leader, last).await;
        }
        let followers = &self.peers.inner.followers;
        let held = lock(followers).held(self.target, self.node.store, leader);
        let Reply { from, body } =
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
                let reason = "it has lost entries of the log, so its store was rolled back or copied";
                tracing::warn!(node = self.target.0, "refused a node: {reason}");
                return Err(failed(&CallError::Refused { node: self.target, reason: reason.into() }));
            }
            _ => {}
        }
        Ok(response)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> RpcResult<VoteResponse<u64>> {
        let last = rpc.last_log_id;
        // openraft gives a vote as long as its shortest election timeout, which no slow disk keeps.
        let call = self.call(RequestBody::Vote(rpc), option.hard_ttl().max(VOTE_DEADLINE));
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
        // Snapshots are small and travel whole, see `full_snapshot`.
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
        let (data, last) = (snapshot.snapshot.into_inner(), snapshot.meta.last_log_id);
        let body = RequestBody::Snapshot { vote, meta: snapshot.meta, data };
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = self.ask(body, option.hard_ttl()) => answer,
        };
        match answer {
            Ok(Reply { from, body: ReplyBody::Snapshot(follows) }) => {
                if let Some(last) = last.filter(|_| follows == vote) {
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
