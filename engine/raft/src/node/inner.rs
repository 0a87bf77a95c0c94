//! What the tasks of a running node share, and submitting commands from any node.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use blkrepl_cluster::command::{Applied, ClusterOp, Command, ENTRIES_PER_MESSAGE_MAX, RequestId};
use blkrepl_cluster::failover::VolumeReport;
use blkrepl_cluster::lease::{LeaseSnapshot, NodeLease, with_drift};
use blkrepl_cluster::state::{ClusterState, LEASE_MAX, LEASE_MIN};
use blkrepl_cluster::{Refused, older};
use blkrepl_core::types::{Health, Incarnation, LogIndex, Member, NodeId, ReplicaReport, VolumeId};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::{Notify, broadcast, watch};

use super::batches::Batches;
use super::elections::Signs;
use super::leader_state::LeaderState;
use super::reports::OwnReports;
use super::{AdminHandler, ControlOptions, LeaderView};
use crate::database::{Closed, DatabaseHandle, LogStorage, OpenDatabase, StateMachine};
use crate::environment::Environment;
use crate::error::{CallError, ControlError, SubmitError};
use crate::lock;
use crate::network::Peers;
use crate::pieces::Pieces;
use crate::rpc::{ADMIN_BYTES_MAX, Attempt, HEALTH_TEXT_MAX, ReplyBody, RequestBody, Sender, only_votes};
use crate::runtime::{Instant, TaskSet, sleep, timeout_at};
use crate::type_config::{Raft, Vote};

/// Timeouts for commands allow for this many consecutive flushes: the flushes needed to commit and apply a command,
/// plus a margin.
pub(super) const FLUSHES_OF_A_COMMAND: u32 = 12;
/// Total time for which a command is retried. A promotion gets one lease length more, because it waits for the old
/// primary's lease to end.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one attempt to submit a command waits for the leader's answer.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to submit a command.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for sending this node's registration, with its possibly new address, to a node that may be the leader.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// What all tasks of a node share.
pub(super) struct Inner {
    /// A weak reference to this struct, for the tasks that it starts.
    pub(super) this: Weak<Self>,
    pub(super) me: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) options: ControlOptions,
    /// The database was created to join an existing cluster.
    pub(super) joins: bool,
    pub(super) env: Arc<dyn Environment>,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) state: watch::Receiver<Arc<ClusterState>>,
    pub(super) leader: watch::Sender<Option<NodeId>>,
    pub(super) failed: watch::Sender<Option<String>>,
    /// The leader's state; empty while this node does not lead.
    pub(super) lead: Mutex<LeaderState>,
    pub(super) lease: Mutex<NodeLease>,
    pub(super) lease_out: watch::Sender<LeaseSnapshot>,
    /// The other incarnations, as their sentries report their end.
    pub(super) ends: broadcast::Sender<Member>,
    pub(super) reports: Mutex<OwnReports>,
    pub(super) batches: Batches,
    pub(super) pieces: Mutex<Pieces>,
    /// Triggers a lease renewal before it is due.
    pub(super) renew_now: Notify,
    /// When a leader or candidate was heard last.
    pub(super) signs: Signs,
    /// For each node: the new incarnation for which a probe found that the previous incarnation is gone, and the time
    /// of that probe.
    pub(super) silent: Mutex<BTreeMap<NodeId, (Incarnation, Instant)>>,
    database: Mutex<Option<DatabaseHandle>>,
    closed: Closed,
    admin: Mutex<Option<AdminHandler>>,
    requests: AtomicU64,
    /// Counts this node's attempts to register; `whom_to_ask` uses it to take the other nodes in turn.
    told: AtomicUsize,
    tasks: Mutex<TaskSet>,
}

pub(super) fn check_options(o: &ControlOptions) -> Result<(), ControlError> {
    let bad = |what: String| Err(ControlError::Options(what));
    if !o.founders.iter().any(|f| f.id == o.me) {
        return bad(format!("{} is not among the nodes that its own config names; add it", o.me));
    }
    let mut ids: Vec<_> = o.founders.iter().map(|f| f.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != o.founders.len() {
        return bad("the config names a node id twice".into());
    }
    if !(LEASE_MIN..=LEASE_MAX).contains(&o.lease) {
        // The cluster state refuses any other lease length, so the cluster would never be founded.
        return bad(format!(
            "a lease of {:?} is not between {LEASE_MIN:?} and {LEASE_MAX:?}; change [timing] lease_ms in node.toml",
            o.lease
        ));
    }
    raft_config(o).map(drop)
}

/// How long a voter refuses candidates after it has heard a leader that may still run. That time has to be over when
/// the first follower stands for election.
pub(super) fn stands_by(o: &ControlOptions) -> Duration {
    o.election.1.saturating_sub(o.heartbeat * 3 / 2) / 2
}

/// Derives openraft's config from the options.
fn raft_config(o: &ControlOptions) -> Result<Config, ControlError> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let heartbeat = ms(o.heartbeat).max(1);
    let shortest = ms(o.election.0);
    let longest = ms(o.election.1);
    let max = ms(stands_by(o));
    let min = shortest.saturating_sub(max).max(heartbeat + 1);
    if min >= max || shortest > longest || o.renew.is_zero() {
        return Err(ControlError::Options(format!(
            "timing does not fit: the longest election timeout {longest} ms must be at least four heartbeats of \
             {heartbeat} ms and not below the shortest, {shortest} ms"
        )));
    }
    let config = Config {
        cluster_name: "blkrepl".into(),
        heartbeat_interval: heartbeat,
        election_timeout_min: min,
        // openraft refuses candidates for this long after it has heard any leader, even one that has ended since. So it
        // gets the least value, and `Inner::vote` does the rest.
        election_timeout_max: min + 1,
        install_snapshot_timeout: 2000,
        max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
        // The module `elections` starts elections instead of openraft. It counts from when a leader's message arrived,
        // and not from when openraft, which may be waiting for the disk, read the message.
        enable_elect: false,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(256),
        max_in_snapshot_log_to_keep: 64,
        replication_lag_threshold: 512,
        ..Config::default()
    };
    config.validate().map_err(|e| ControlError::Options(e.to_string()))
}

impl Inner {
    pub(super) async fn start(
        options: ControlOptions,
        opened: OpenDatabase,
        env: Arc<dyn Environment>,
    ) -> Result<Arc<Self>, ControlError> {
        let config = raft_config(&options)?;
        let me = options.me;
        let incarnation = opened.incarnation;
        let sender =
            Sender { cluster: opened.cluster, node: me, database: opened.identity.database, incarnation };
        let (database, closed) = DatabaseHandle::start(env.as_ref(), opened.db)
            .map_err(ControlError::io("cannot start the thread of the cluster state"))?;
        let followed = database.vote().is_committed();
        let (machine, state) = StateMachine::load(Arc::clone(&env), database.clone()).await.map_err(
            ControlError::io(format!("cannot read the cluster state in {}", options.dir.display())),
        )?;
        let contacts = options.founders.iter().map(|f| (f.id, f.addrs.control.clone())).collect();
        let peers = Peers::new(Arc::clone(&env), sender, contacts, state.clone());
        let log = LogStorage { database: database.clone(), state: state.clone() };
        let raft = Raft::new(me.0, Arc::new(config), peers.clone(), log, machine)
            .await
            .map_err(|e| ControlError::Raft(e.to_string()))?;
        Ok(Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            me,
            incarnation,
            options,
            joins: opened.joins,
            env,
            raft,
            peers,
            state,
            leader: watch::channel(None).0,
            failed: watch::channel(None).0,
            lead: Mutex::default(),
            lease: Mutex::new(NodeLease::new(me, incarnation)),
            ends: broadcast::channel(16).0,
            lease_out: watch::channel(LeaseSnapshot::default()).0,
            reports: Mutex::default(),
            batches: Batches::default(),
            pieces: Mutex::default(),
            renew_now: Notify::new(),
            signs: Signs::new(followed),
            silent: Mutex::default(),
            database: Mutex::new(Some(database)),
            closed,
            admin: Mutex::default(),
            requests: AtomicU64::new(1),
            told: AtomicUsize::new(0),
            tasks: Mutex::default(),
        }))
    }

    /// Runs a task until it ends or the node stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = lock(&self.tasks);
        tasks.reap();
        tasks.spawn(task);
    }

    /// As `spawn`, for a task that the node cannot work without: if the task panics, the node fails. Otherwise the node
    /// would go on renewing its lease, or leading, while a part of it has stopped.
    pub(super) fn spawn_vital(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let guard = FailsOnPanic { node: Weak::clone(&self.this), name };
        self.spawn(async move {
            let _guard = guard;
            task.await;
        });
    }

    /// Aborts all tasks, without waiting for them to end.
    pub(super) fn abort(&self) {
        lock(&self.tasks).abort_all();
    }

    /// Stops all tasks and waits until they are gone. Tasks started later run on until `abort`.
    pub(super) async fn stop_tasks(&self) {
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
    }

    /// Drops this node's handle of the database. The result tells when the database has closed.
    pub(super) fn close_database(&self) -> Closed {
        lock(&self.database).take();
        self.closed.clone()
    }

    /// A handle of the database; `None` while the node is stopping.
    pub(super) fn database(&self) -> Option<DatabaseHandle> {
        lock(&self.database).clone()
    }

    /// For how long the database's present job has been running.
    pub(super) fn busy(&self) -> Duration {
        self.database().map_or(Duration::ZERO, |database| database.busy())
    }

    /// The median time of the database's recent flushes.
    pub(super) fn flush_time(&self) -> Duration {
        self.database().map_or(Duration::ZERO, |database| database.flush_time())
    }

    /// True if this node has given no higher vote than `vote`, so it still accepts that leader. Does not wait for the
    /// disk.
    pub(super) fn follows(&self, vote: &Vote) -> bool {
        self.database().is_some_and(|database| *vote >= database.vote())
    }

    /// Records a message from a leader, unless this node has given a higher vote.
    pub(super) fn hear(&self, vote: &Vote) {
        if self.follows(vote) {
            self.signs.leader();
        }
    }

    pub(super) fn current(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }

    /// Marks this node as failed. Only the first reason is kept.
    pub(super) fn fail(&self, reason: String) {
        tracing::error!(node = self.me.0, reason, "the control plane stopped");
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(reason);
            first
        });
    }

    /// Fails the node because its database was rolled back or copied: the cluster knows an incarnation, vote or log
    /// entry of this node that the database lacks. Records that in the database for all later starts: otherwise the
    /// growing boot counter would get the database accepted again, although it has forgotten votes [R13].
    pub(super) async fn give_up(&self, newest: Incarnation) {
        if let Some(database) = self.database()
            && let Err(e) = database.run(move |db| db.set_outdated(newest)).await
        {
            tracing::error!(node = self.me.0, %e, "cannot record that the cluster state was rolled back");
        }
        let path = self.options.dir.clone();
        self.fail(ControlError::Outdated { path, newest }.to_string());
    }

    pub(super) fn next_request(&self) -> RequestId {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        RequestId { node: self.me, incarnation: self.incarnation, volume: None, number }
    }

    pub(super) fn set_volume_report(&self, volume: VolumeId, health: Health, report: ReplicaReport) {
        let health = match health {
            Health::Unhealthy(mut why) => {
                let cut = (0..=HEALTH_TEXT_MAX.min(why.len())).rev().find(|at| why.is_char_boundary(*at));
                why.truncate(cut.unwrap_or(0));
                Health::Unhealthy(why)
            }
            Health::Healthy => health,
        };
        if lock(&self.reports).set(volume, VolumeReport { health, report }) {
            self.renew_now.notify_one();
        }
    }

    pub(super) fn remove_volume_report(&self, volume: VolumeId) {
        lock(&self.reports).remove(volume);
    }

    pub(super) fn set_admin_handler(&self, handler: AdminHandler) {
        *lock(&self.admin) = Some(handler);
    }

    pub(super) async fn handle_admin(&self, from: NodeId, request: Vec<u8>) -> ReplyBody {
        let handler = lock(&self.admin).clone();
        let Some(handler) = handler else {
            return ReplyBody::Failed(format!("{} is still starting; ask again", self.me));
        };
        let answer = handler(from, request).await;
        if answer.len() > ADMIN_BYTES_MAX {
            return ReplyBody::Failed(format!("the answer has more than {ADMIN_BYTES_MAX} bytes"));
        }
        ReplyBody::Admin(answer)
    }

    pub(super) fn leader_view(&self) -> Option<LeaderView> {
        let lead = lock(&self.lead);
        lead.table.leadership()?;
        Some(LeaderView {
            leases: lead.table.views().collect(),
            now: self.env.now(),
            blocked: lead.blocked.clone(),
            reports: lead.reports.current.clone(),
        })
    }

    /// Waits until this node has applied `index`. False if the deadline passes or the node stops first.
    pub(super) async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> bool {
        let mut state = self.state.clone();
        let applied = timeout_at(deadline, state.wait_for(|s| s.applied >= index)).await;
        matches!(applied, Ok(Ok(_)))
    }

    /// Sends a command to the leader, and retries under the same request id until the outcome is known or the deadline
    /// has passed.
    pub(super) async fn submit(&self, request: RequestId, op: ClusterOp) -> Result<Applied, SubmitError> {
        let command = Command::new(request, op);
        if let Some(why) = command.unfit(self.current().level) {
            return Err(SubmitError::Refused(why));
        }
        if self.current().only_votes(self.me) && !matches!(command.op, ClusterOp::Register { .. }) {
            return Err(SubmitError::Refused(Refused::WrongState(only_votes(&self.current(), self.me))));
        }
        let slow = self.flush_time() * FLUSHES_OF_A_COMMAND;
        let mut attempt_limit = self.attempt_timeout();
        let mut limit = SUBMIT_TIMEOUT + slow * 2;
        if command.op.needs_lease_over() {
            let lease = with_drift(self.current().lease_longest);
            attempt_limit += lease;
            limit += lease;
        }
        let deadline = Instant::now() + limit;
        // Set once an attempt has an unknown outcome: the command may then be in some node's log, and still take
        // effect.
        let mut uncertain = false;
        let mut last = String::from("no leader is known");
        while Instant::now() < deadline {
            let (whom, limit) = self.whom_to_ask(&command.op, attempt_limit);
            let limit = limit.min(deadline - Instant::now());
            match self.attempt(whom, command.clone(), limit).await {
                Attempt::Applied(Applied::Refused(why)) => {
                    return Err(SubmitError::Refused(older::refusal(why)));
                }
                Attempt::Applied(applied) => {
                    let Applied::Done { index, .. } = &applied else { continue };
                    if self.wait_applied(*index, deadline).await {
                        return Ok(applied);
                    }
                    return Err(SubmitError::Unknown("it took effect but did not arrive here yet".into()));
                }
                Attempt::Declined(why) => match older::refusal(Refused::Sentence(why)) {
                    // This node has applied the feature level that the command needs. The leader has committed that
                    // level, but may apply it a moment later than a follower.
                    why @ Refused::NeedsLevel => last = why.to_string(),
                    why if uncertain => return Err(SubmitError::Unknown(why.to_string())),
                    why => return Err(SubmitError::Refused(why)),
                },
                Attempt::NoEffect(why) => last = why,
                Attempt::Uncertain(why) => {
                    uncertain = true;
                    last = why;
                }
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
        Err(SubmitError::Unknown(last))
    }

    /// How long the leader's answer to a command may take.
    pub(super) fn attempt_timeout(&self) -> Duration {
        ATTEMPT_TIMEOUT + self.flush_time() * FLUSHES_OF_A_COMMAND
    }

    /// The node to send a command to, normally the leader, and the timeout for its answer. A node whose address has
    /// changed may not know the leader, because the leader calls the old address. So a registration goes to the other
    /// nodes in turn, one of which leads. The rotation continues across commands, because machines that are off can use
    /// up the whole deadline of one command.
    fn whom_to_ask(&self, op: &ClusterOp, limit: Duration) -> (Option<NodeId>, Duration) {
        let leader = *self.leader.borrow();
        if !matches!(op, ClusterOp::Register { .. }) {
            return (leader, limit);
        }
        let state = self.current();
        let is_other = |node: &NodeId| *node != self.me && Some(*node) != leader;
        let others: Vec<NodeId> = state.nodes.keys().copied().filter(is_other).collect();
        let told = self.told.fetch_add(1, Ordering::Relaxed);
        let turn = if leader.is_some() { told / 2 } else { told };
        match others.get(turn % others.len().max(1)) {
            Some(other) if leader.is_none() || told % 2 == 1 => (Some(*other), limit.min(ANNOUNCE_TIMEOUT)),
            _ => (leader, limit),
        }
    }

    async fn attempt(&self, leader: Option<NodeId>, command: Command, limit: Duration) -> Attempt {
        let reply = match leader {
            None => return Attempt::NoEffect("no leader is known".into()),
            Some(leader) if leader == self.me => {
                let here = self.submit_here(command);
                match timeout_at(Instant::now() + limit, here).await {
                    Ok(reply) => reply,
                    Err(_) => return Attempt::Uncertain("the leader, this node, found no quorum".into()),
                }
            }
            Some(leader) if self.may_share_call(&command.op) => {
                let attempt = timeout_at(Instant::now() + limit, self.forward(command)).await;
                return attempt
                    .unwrap_or_else(|_| Attempt::Uncertain(CallError::Timeout(leader).to_string()));
            }
            Some(leader) => match self.peers.call(leader, RequestBody::Submit(command), limit).await {
                Ok(reply) => reply,
                Err(e) => return Attempt::Uncertain(e.to_string()),
            },
        };
        reply.into()
    }
}

/// A guard that fails the node if it is dropped while its task panics.
struct FailsOnPanic {
    node: Weak<Inner>,
    name: &'static str,
}

impl Drop for FailsOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(node) = self.node.upgrade()
        {
            node.fail(format!(
                "its task `{}` panicked, which is a bug; restart the node and report the log above",
                self.name
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::state::{NodeAddrs, NodeKind};

    use super::super::Founder;
    use super::*;

    fn options() -> ControlOptions {
        let founder = |id| Founder {
            id: NodeId(id),
            name: format!("n{id}"),
            kind: NodeKind::Data,
            addrs: NodeAddrs::default(),
        };
        let listen = "127.0.0.1:7000".parse().unwrap();
        let mut options = ControlOptions::new("/nowhere", NodeId(1), listen);
        options.founders = vec![founder(1), founder(2)];
        options
    }

    /// With such options, the cluster would never be founded, or its elections would never end.
    #[test]
    fn options_that_cannot_work_are_refused_before_anything_starts() {
        type Break = (fn(&mut ControlOptions), &'static str);
        check_options(&options()).unwrap();
        let ms = Duration::from_millis;
        let breaks: [Break; 7] = [
            (|o| o.me = NodeId(3), "not among the nodes"),
            (|o| o.founders[1].id = NodeId(1), "twice"),
            (|o| o.lease = Duration::from_millis(1), "lease of 1ms"),
            (|o| o.lease = Duration::from_secs(3600), "lease of 3600s"),
            (|o| o.heartbeat = o.election.1, "timing does not fit"),
            (|o| o.election.0 = o.election.1 * 2, "timing does not fit"),
            (|o| o.renew = Duration::ZERO, "timing does not fit"),
        ];
        for (break_it, expected) in breaks {
            let mut bad = options();
            break_it(&mut bad);
            let why = check_options(&bad).unwrap_err().to_string();
            assert!(why.contains(expected), "{why:?} does not say {expected:?}");
        }
        let mut slow = options();
        slow.heartbeat = ms(1000);
        slow.election = (ms(5000), ms(9000));
        check_options(&slow).unwrap();
    }
}
