//! A node of the control plane, running: Raft, the listener, renewals and, while it leads, the failover
//! controller. [`Control`] is what the rest of the process sees of it.
//!
//! Runs on tokio and needs a runtime with I/O and time; disk writes happen on a thread of their own. The control plane
//! never touches block data, and knows of replicas only what their reactors report.

mod arrival;
mod batches;
mod bootstrap;
mod counts;
mod elections;
mod ending;
mod gather;
mod inner;
mod leader;
mod leader_state;
mod level;
mod outgoing;
mod renew;
mod reports;
mod server;
#[cfg(test)]
mod tests;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::command::{Applied, ClusterOp, RequestId};
use blkrepl_cluster::failover::Reports;
use blkrepl_cluster::lease::{LeaseSnapshot, LeaseView};
use blkrepl_cluster::state::{ClusterState, DatabaseId, NodeAddrs, NodeKind};
use blkrepl_core::types::{
    Health, Incarnation, Nanos, NodeId, Proposal, ProposalOutcome, ReplicaReport, VolumeId,
};
use tokio::sync::watch;

use crate::environment::{BoxFuture, Environment, System};
use crate::error::{CallError, ControlError, SubmitError};
use crate::network::Delivery;
use crate::rpc::{ADMIN_BYTES_MAX, ReplyBody, RequestBody};
use crate::{database, runtime};
pub use bootstrap::Missing;
pub use counts::Counts;
pub use ending::{EndNotice, NoticeReceiver};
use inner::Inner;

/// The default timeout of an admin call to another node. `call_within` can only lengthen it.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `shutdown` waits for the database to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that this node's config names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founder {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// The addresses at which the node is reached.
    pub addrs: NodeAddrs,
}

/// The settings of a node's control plane.
#[derive(Clone, Debug)]
pub struct ControlOptions {
    /// Directory of the database (`control.redb`, `boot`).
    pub dir: PathBuf,
    /// This node.
    pub me: NodeId,
    /// The address on which the control plane listens for other nodes.
    pub listen: SocketAddr,
    /// The nodes that the config names, including this node. Together they found the cluster if none of them belongs to
    /// a cluster; otherwise they are the contacts through which this node finds the cluster.
    pub founders: Vec<Founder>,
    /// Hash of the operating system's boot id.
    pub os_boot: u128,
    /// The lease length with which a new cluster is founded. Afterwards the cluster state holds the length.
    pub lease: Duration,
    /// How often the lease is renewed.
    pub renew: Duration,
    /// Interval of the Raft leader's heartbeats.
    pub heartbeat: Duration,
    /// Shortest and longest election timeout: how long a follower hears no leader before it stands for election.
    pub election: (Duration, Duration),
    /// This node keeps the feature level from rising above this one.
    pub level_max: Option<u32>,
}

impl ControlOptions {
    /// Options with the default timing and no founders.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, me: NodeId, listen: SocketAddr) -> Self {
        Self {
            dir: dir.into(),
            me,
            listen,
            founders: Vec::new(),
            os_boot: 0,
            lease: blkrepl_cluster::state::LEASE_DEFAULT,
            renew: Duration::from_millis(400),
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(400), Duration::from_millis(800)),
            level_max: None,
        }
    }
}

/// The function that answers admin calls. It gets the calling node and the request, and returns the reply.
pub type AdminHandler = Arc<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// What only the leader knows, for status.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LeaderView {
    /// Leases granted in this leadership; times are the leader's.
    pub leases: Vec<LeaseView>,
    /// The leader's clock.
    pub now: Nanos,
    /// Why volumes without a live primary stay without one.
    pub blocked: BTreeMap<VolumeId, String>,
    /// What the nodes reported with their last renewal.
    pub reports: Reports,
}

/// Creates the database of a new node with a random database id. Starting a node never creates a database [R13].
///
/// # Errors
/// [`ControlError::Exists`] if the directory holds a database; I/O errors.
pub fn init(dir: &Path, me: NodeId) -> Result<DatabaseId, ControlError> {
    init_in(&System::new(boot_time), dir, me)
}

/// As [`init`], in another environment.
///
/// # Errors
/// As [`init`].
pub fn init_in(env: &dyn Environment, dir: &Path, me: NodeId) -> Result<DatabaseId, ControlError> {
    database::create(env, dir, me, None)
}

/// Opens the node's database and starts the node. Returns once it listens; whether there is a leader shows in
/// [`Control::leader`]. `now` is CLOCK_BOOTTIME.
///
/// # Errors
/// The database is missing, in use or refused [R13]; the address is taken; the options contradict themselves.
pub async fn start(options: ControlOptions, now: fn() -> Nanos) -> Result<Control, ControlError> {
    start_in(options, Arc::new(System::new(now))).await
}

/// As [`start`], in another environment.
///
/// # Errors
/// As [`start`].
pub fn start_in(
    options: ControlOptions,
    env: Arc<dyn Environment>,
) -> BoxFuture<'static, Result<Control, ControlError>> {
    Box::pin(open_and_run(options, env))
}

async fn open_and_run(options: ControlOptions, env: Arc<dyn Environment>) -> Result<Control, ControlError> {
    inner::check_options(&options)?;
    let opened = database::open(env.as_ref(), &options.dir, options.me)?;
    let listener = env
        .listen(options.listen)
        .await
        .map_err(|source| ControlError::Listen { addr: options.listen, source })?;
    let remembers = opened.remembers;
    let inner = Inner::start(options, opened, env).await?;
    batches::start(&inner);
    inner.spawn_vital("serve", server::serve(Arc::clone(&inner), listener));
    inner.spawn_vital("watch_raft", leader::watch_raft(Arc::clone(&inner)));
    inner.spawn_vital("arrive", arrival::arrive(Arc::clone(&inner), remembers));
    inner.spawn_vital("speak_up", leader::speak_up(Arc::clone(&inner)));
    inner.spawn_vital("lead", leader::lead(Arc::clone(&inner)));
    inner.spawn_vital("keep_membership", leader::keep_membership(Arc::clone(&inner)));
    inner.spawn_vital("watch_outdated", renew::watch_outdated(Arc::clone(&inner)));
    inner.spawn_vital("watch_removed", renew::watch_removed(Arc::clone(&inner)));
    inner.spawn_vital("follow_applied", renew::follow_applied(Arc::clone(&inner)));
    inner.spawn_vital("found", bootstrap::found(Arc::clone(&inner)));
    Ok(Control { running: Arc::new(Running { inner }) })
}

/// Stops the node's tasks when the last handle is dropped.
struct Running {
    inner: Arc<Inner>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.inner.abort();
        if runtime::is_running() {
            let raft = self.inner.raft.clone();
            runtime::spawn(async move { raft.shutdown().await });
        }
    }
}

/// A running node of the control plane. Clones are handles to the same node; when the last handle is dropped, the node
/// stops as if it had been killed.
#[derive(Clone)]
pub struct Control {
    running: Arc<Running>,
}

impl Control {
    fn inner(&self) -> &Arc<Inner> {
        &self.running.inner
    }

    /// This node's current incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.inner().incarnation
    }

    /// A watch of the cluster state that this node has applied.
    #[must_use]
    pub fn cluster_state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.inner().state.clone()
    }

    /// A watch of this node's lease: which volumes the node may serve, and until when.
    #[must_use]
    pub fn leases(&self) -> watch::Receiver<LeaseSnapshot> {
        self.inner().lease_out.subscribe()
    }

    /// The Raft leader as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        *self.inner().leader.borrow()
    }

    /// A watch that gets the reason when this node cannot go on: its database failed, or the cluster refuses it [R13].
    /// The process should then tell the operator and exit.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.inner().failed.subscribe()
    }

    /// True if this node has learnt that it was removed from the cluster.
    #[must_use]
    pub fn was_removed(&self) -> bool {
        let inner = self.inner();
        inner.current().retired.contains(&inner.me) || inner.peers.removed().borrow().is_some()
    }

    /// True if this node was set up to join a cluster, and not to found one.
    #[must_use]
    pub fn joins(&self) -> bool {
        self.inner().joins
    }

    /// The nodes that vote, as far as this node knows.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.inner().voters()
    }

    /// The same without the nodes that are only becoming voters, and so cannot make up for a lost voter yet.
    #[must_use]
    pub fn settled_voters(&self) -> BTreeSet<NodeId> {
        voters::settled(self.inner().raft.metrics().borrow().membership_config.membership())
    }

    /// The nodes that this node needs and cannot reach, with the addresses tried: founders until the cluster is formed,
    /// then the voters. Takes as long as the slowest probe, up to half a second.
    pub fn missing(&self) -> BoxFuture<'_, Vec<Missing>> {
        Box::pin(self.inner().missing())
    }

    /// The median time of the Raft database's recent flushes; zero before the first flush.
    #[must_use]
    pub fn flush_time(&self) -> Duration {
        self.inner().flush_time()
    }

    /// What the leader knows beyond the cluster state; `None` if this node does not lead.
    #[must_use]
    pub fn leader_view(&self) -> Option<LeaderView> {
        self.inner().leader_view()
    }

    /// Nodes that cannot take part because of their release, with the reason. Covers only nodes that this node has been
    /// in contact with.
    #[must_use]
    pub fn refused(&self) -> BTreeMap<NodeId, String> {
        let inner = self.inner();
        let state = self.inner().current();
        let refusal = |node: &NodeId| {
            inner
                .peers
                .speaks_since(*node, state.newest(*node))?
                .refusal(&state.node_label(*node), state.level)
        };
        state.nodes.keys().filter_map(|node| Some((*node, refusal(node)?))).collect()
    }

    /// True if the feature level stays below the newest one only because of this node, as far as the others have told.
    #[must_use]
    pub fn holds_level(&self, node: NodeId) -> bool {
        self.inner().holds_level(node)
    }

    /// Changes the cluster state: sends the command to the leader, and waits until both the leader and this node have
    /// applied it. Retries under one request id for some seconds.
    ///
    /// # Errors
    /// [`SubmitError::Refused`] with the reason, or [`SubmitError::Unknown`] if no leader answered in time.
    pub async fn submit(&self, op: ClusterOp) -> Result<Applied, SubmitError> {
        self.submit_as(self.inner().next_request(), op).await
    }

    fn submit_as(&self, request: RequestId, op: ClusterOp) -> BoxFuture<'_, Result<Applied, SubmitError>> {
        Box::pin(self.inner().submit(request, op))
    }

    /// Submits a replica's proposal. When the result is `Applied`, this node has already published the cluster state
    /// that contains the change.
    pub async fn propose(&self, proposal: Proposal) -> ProposalOutcome {
        let request = RequestId::of_proposal(&proposal);
        match self.submit_as(request, ClusterOp::Propose(proposal)).await {
            Ok(_) => ProposalOutcome::Applied,
            Err(SubmitError::Refused(why)) => ProposalOutcome::Refused(why.to_string()),
            Err(SubmitError::Unknown(_)) => ProposalOutcome::Unknown,
        }
    }

    /// Sets the report of this node's replica of `volume`, which the next renewal carries. A change between
    /// healthy and unhealthy triggers a renewal at once.
    pub fn set_volume_report(&self, volume: VolumeId, health: Health, report: ReplicaReport) {
        self.inner().set_volume_report(volume, health, report);
    }

    /// Stops reporting on `volume` in renewals. Call when this node no longer has a replica of it.
    pub fn remove_volume_report(&self, volume: VolumeId) {
        self.inner().remove_volume_report(volume);
    }

    /// Sets the function that answers admin calls, from other nodes and from this node itself.
    pub fn set_admin_handler(&self, handler: AdminHandler) {
        self.inner().set_admin_handler(handler);
    }

    /// Sends an admin request to a node.
    ///
    /// # Errors
    /// The node could not be reached, refused the request, or did not answer in time. The request may still have taken
    /// effect.
    pub fn call(
        &self,
        node: NodeId,
        request: Vec<u8>,
        sent: Delivery,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallError>> {
        self.call_within(node, request, sent, CALL_TIMEOUT)
    }

    /// As [`call`](Self::call), with `limit` as the timeout if that is longer than the default of 30 seconds.
    pub fn call_within(
        &self,
        node: NodeId,
        request: Vec<u8>,
        sent: Delivery,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallError>> {
        Box::pin(self.send_call(node, request, sent, limit.max(CALL_TIMEOUT)))
    }

    async fn send_call(
        &self,
        node: NodeId,
        request: Vec<u8>,
        sent: Delivery,
        limit: Duration,
    ) -> Result<Vec<u8>, CallError> {
        if request.len() > ADMIN_BYTES_MAX {
            let reason = format!("an admin request has at most {ADMIN_BYTES_MAX} bytes");
            return Err(CallError::Refused { node, reason });
        }
        let inner = self.inner();
        let reply = if node == inner.me {
            inner.handle_admin(node, request).await
        } else {
            inner.peers.call_as(node, RequestBody::Admin(request), sent, limit).await?
        };
        match reply {
            ReplyBody::Admin(bytes) => Ok(bytes),
            ReplyBody::Failed(reason) => Err(CallError::Refused { node, reason }),
            other => Err(CallError::Refused { node, reason: format!("unexpected answer {other:?}") }),
        }
    }

    /// Stops the node and closes its database. The other nodes are not notified: to them it looks like a crash, which
    /// the design tolerates.
    pub async fn shutdown(&self) {
        let inner = self.inner();
        inner.stop_tasks().await;
        // An error means that Raft's task panicked or was cancelled, so it is stopped as well.
        let _ = inner.raft.shutdown().await;
        let mut closed = inner.close_database();
        // Raft's last tasks may hold the database a moment longer. Ignore a timeout: if the database stays open, the
        // next start reports that.
        let _ = runtime::timeout(CLOSE_TIMEOUT, closed.wait_for(|closed| *closed)).await;
    }
}

/// Reads CLOCK_BOOTTIME, the monotonic clock that keeps counting while the machine is suspended.
#[must_use]
pub fn boot_time() -> Nanos {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(t.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(t.tv_nsec).unwrap_or(0);
    Nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}
