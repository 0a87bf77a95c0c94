//! What the tasks of a running node share, and submitting commands from any node.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use tokio::sync::{Notify, watch};

use crate::types::{Health, Incarnation, LogIndex, NodeId, ReplicaReport, VolumeId};

use super::super::command::{Applied, ClusterOp, Command, RequestId};
use super::super::environment::Environment;
use super::super::error::{ControlError, SubmitError};
use super::super::failover::VolumeReport;
use super::super::lease::{LeaseSnapshot, NodeLease, with_drift};
use super::super::lock;
use super::super::network::Peers;
use super::super::raft::{Raft, Vote};
use super::super::rpc::{ADMIN_BYTES_MAX, ReplyBody, RequestBody, Sender, only_votes};
use super::super::rpc::{ENTRIES_PER_MESSAGE_MAX, HEALTH_TEXT_MAX};
use super::super::runtime::{Instant, TaskSet, sleep, timeout_at};
use super::super::state::{ClusterState, LEASE_MAX, LEASE_MIN, VOLUMES_MAX};
use super::super::store::{Closed, Opened, StateMachine, StoreHandle};
use super::elections::Signs;
use super::leader::{FLUSHES_OF_A_COMMAND, Lead};
use super::{AdminHandler, ControlOptions, LeaderView};

/// How long a command is retried in all; a promotion gets the lease that it waits out on top.
const SUBMIT_DEADLINE: Duration = Duration::from_secs(5);
/// How long one attempt waits for the leader's answer.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// Pause between attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(20);
/// How long a node that may lead has for the news that this one has moved.
const TELLING_LIMIT: Duration = Duration::from_millis(500);

/// What all tasks of a node share.
pub(super) struct Inner {
    /// Itself, for the tasks that it starts.
    pub(super) this: Weak<Self>,
    pub(super) me: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) options: ControlOptions,
    /// Its store was made for a cluster that exists.
    pub(super) joins: bool,
    pub(super) env: Arc<dyn Environment>,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) state: watch::Receiver<Arc<ClusterState>>,
    pub(super) leader: watch::Sender<Option<NodeId>>,
    pub(super) failed: watch::Sender<Option<String>>,
    /// The leader's side; empty while another node leads.
    pub(super) lead: Mutex<Lead>,
    pub(super) lease: Mutex<NodeLease>,
    pub(super) lease_out: watch::Sender<LeaseSnapshot>,
    pub(super) reports: Mutex<BTreeMap<VolumeId, VolumeReport>>,
    /// Wakes the renewal before its time.
    pub(super) renew_now: Notify,
    /// How long a voter stands by a leader that it has heard.
    pub(super) stands_by: Duration,
    /// When a leader or candidate was heard last.
    pub(super) signs: Signs,
    /// The new run of each node for which its registered run was asked in vain, and when.
    pub(super) silent: Mutex<BTreeMap<NodeId, (Incarnation, Instant)>>,
    store: Mutex<Option<StoreHandle>>,
    closed: Closed,
    admin: Mutex<Option<AdminHandler>>,
    requests: AtomicU64,
    /// How often this node has told another one where it is.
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
        // The cluster state takes no other: the cluster would never be founded.
        return bad(format!(
            "a lease of {:?} is not between {LEASE_MIN:?} and {LEASE_MAX:?}; change [timing] lease_ms in node.toml",
            o.lease
        ));
    }
    raft_config(o).map(drop)
}

/// openraft's longest timeout is how long a voter stands by a leader that it has heard. It has to be over when the
/// first follower stands for election.
fn raft_config(o: &ControlOptions) -> Result<Config, ControlError> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let heartbeat = ms(o.heartbeat).max(1);
    let tick = heartbeat * 3 / 2;
    let (shortest, longest) = (ms(o.election.0), ms(o.election.1));
    let max = longest.saturating_sub(tick) / 2;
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
        election_timeout_max: max,
        install_snapshot_timeout: 2000,
        max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
        // `elections` does that, by when a leader was heard and not by when the disk let Raft listen.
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
        opened: Opened,
        env: Arc<dyn Environment>,
    ) -> Result<Arc<Self>, ControlError> {
        let config = raft_config(&options)?;
        let stands_by = Duration::from_millis(config.election_timeout_max);
        let (me, incarnation) = (options.me, opened.incarnation);
        let sender = Sender { cluster: opened.cluster, node: me, store: opened.identity.store, incarnation };
        let (store, closed) = StoreHandle::start(env.as_ref(), opened.db)
            .map_err(ControlError::io("cannot start the store's thread"))?;
        let followed = store.vote().is_committed();
        let (machine, state) = StateMachine::load(Arc::clone(&env), store.clone())
            .await
            .map_err(ControlError::io(format!("cannot read the store in {}", options.dir.display())))?;
        let contacts = options.founders.iter().map(|f| (f.id, f.addrs.control.clone())).collect();
        let peers = Peers::new(Arc::clone(&env), sender, contacts, state.clone());
        let raft = Raft::new(me.0, Arc::new(config), peers.clone(), store.clone(), machine)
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
            lease_out: watch::channel(LeaseSnapshot::default()).0,
            reports: Mutex::default(),
            renew_now: Notify::new(),
            stands_by,
            signs: Signs::new(followed),
            silent: Mutex::default(),
            store: Mutex::new(Some(store)),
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

    /// As `spawn`, for a task without which this is no node any more: should it panic, the node fails. Else
    /// it would go on renewing its lease, or leading, with a part of it standing still.
    pub(super) fn spawn_vital(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let guard = FailsOnPanic { node: Weak::clone(&self.this), name };
        self.spawn(async move {
            let _guard = guard;
            task.await;
        });
    }

    /// Stops all tasks, some time soon.
    pub(super) fn abort(&self) {
        lock(&self.tasks).abort_all();
    }

    /// Stops all tasks and waits until they are gone. Tasks started later run on until `abort`.
    pub(super) async fn stop_tasks(&self) {
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
    }

    /// Gives up this node's hold on the store.
    pub(super) fn close_store(&self) -> Closed {
        lock(&self.store).take();
        self.closed.clone()
    }

    /// This node's hold on the store, unless it stops.
    pub(super) fn store(&self) -> Option<StoreHandle> {
        lock(&self.store).clone()
    }

    /// For how long the store has been busy with one thing.
    pub(super) fn busy(&self) -> Duration {
        self.store().map_or(Duration::ZERO, |store| store.busy())
    }

    /// How long a flush of the store takes as a rule.
    pub(super) fn flush_time(&self) -> Duration {
        self.store().map_or(Duration::ZERO, |store| store.flush_time())
    }

    /// True if this node has not voted for another leader since it did for this one. Waits for no disk.
    pub(super) fn follows(&self, vote: &Vote) -> bool {
        self.store().is_some_and(|store| *vote >= store.vote())
    }

    /// A leader speaks.
    pub(super) fn hear(&self, vote: &Vote) {
        if self.follows(vote) {
            self.signs.leader();
        }
    }

    pub(super) fn current(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }

    /// This node cannot go on. The first reason stays.
    pub(super) fn fail(&self, reason: String) {
        tracing::error!(node = self.me.0, reason, "the control plane stopped");
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(reason);
            first
        });
    }

    /// The cluster knows more of this store than the store does, so it was rolled back or copied. It says so to every
    /// later run: counting on, it would be believed again, and it has forgotten votes [R13].
    pub(super) async fn give_up(&self, newest: Incarnation) {
        if let Some(store) = self.store()
            && let Err(e) = store.run(move |db| db.set_outdated(newest)).await
        {
            tracing::error!(node = self.me.0, %e, "cannot record that the store was rolled back");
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
        let mut reports = lock(&self.reports);
        if reports.len() >= VOLUMES_MAX && !reports.contains_key(&volume) {
            tracing::warn!(%volume, "more replicas report than a cluster has volumes; this one is left out");
            return;
        }
        let new = VolumeReport { health, report };
        let old = reports.insert(volume, new.clone());
        drop(reports);
        let was_healthy = old.as_ref().map(|o| o.health == Health::Healthy);
        if was_healthy != Some(new.health == Health::Healthy) {
            self.renew_now.notify_one();
        }
    }

    pub(super) fn remove_volume_report(&self, volume: VolumeId) {
        lock(&self.reports).remove(&volume);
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
            reports: lead.reports.clone(),
        })
    }

    /// Waits until this node has applied `index`. False if it has not by the deadline, or stops.
    pub(super) async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> bool {
        let mut state = self.state.clone();
        let applied = timeout_at(deadline, state.wait_for(|s| s.applied >= index)).await;
        matches!(applied, Ok(Ok(_)))
    }

    /// Hands a command to the leader, again and again under one id, until its fate is known.
    pub(super) async fn submit(&self, request: RequestId, op: ClusterOp) -> Result<Applied, SubmitError> {
        let command = Command { request, only_under: None, op };
        if let Some(why) = command.unfit(self.current().level) {
            return Err(SubmitError::Refused(why));
        }
        if self.current().only_votes(self.me) && !matches!(command.op, ClusterOp::Register { .. }) {
            return Err(SubmitError::Refused(only_votes(&self.current(), self.me)));
        }
        let slow = self.flush_time() * FLUSHES_OF_A_COMMAND;
        let mut attempt_limit = ATTEMPT_DEADLINE + slow;
        let mut limit = SUBMIT_DEADLINE + slow * 2;
        if command.op.needs_lease_over() {
            let lease = with_drift(self.current().lease_longest);
            attempt_limit += lease;
            limit += lease;
        }
        let deadline = Instant::now() + limit;
        // An attempt whose answer did not come may still be in somebody's log.
        let mut uncertain = false;
        let mut last = String::from("no leader is known");
        while Instant::now() < deadline {
            let (whom, limit) = self.whom_to_ask(&command.op, attempt_limit);
            let limit = limit.min(deadline - Instant::now());
            match self.attempt(whom, command.clone(), limit).await {
                Attempt::Applied(Applied::Refused(why)) => return Err(SubmitError::Refused(why)),
                Attempt::Applied(applied) => {
                    let Applied::Done { index, .. } = &applied else { continue };
                    if self.wait_applied(*index, deadline).await {
                        return Ok(applied);
                    }
                    return Err(SubmitError::Unknown("it took effect but did not arrive here yet".into()));
                }
                Attempt::Declined(why) if uncertain => return Err(SubmitError::Unknown(why)),
                Attempt::Declined(why) => return Err(SubmitError::Refused(why)),
                Attempt::NoEffect(why) => last = why,
                Attempt::Uncertain(why) => {
                    uncertain = true;
                    last = why;
                }
            }
            sleep(ATTEMPT_PAUSE).await;
        }
        Err(SubmitError::Unknown(last))
    }

    /// Who gets a command, and how long it may take to answer: the leader. A node that has moved may not know it, since
    /// the leader looks for it where it was: so it tells the others in turn where it is now, one of whom leads. The
    /// turn outlasts a command: machines that are off take all of its time.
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
            Some(other) if leader.is_none() || told % 2 == 1 => (Some(*other), limit.min(TELLING_LIMIT)),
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
            Some(leader) => match self.peers.call(leader, RequestBody::Submit(command), limit).await {
                Ok(reply) => reply,
                Err(e) => return Attempt::Uncertain(e.to_string()),
            },
        };
        match reply {
            ReplyBody::Applied(applied) => Attempt::Applied(applied),
            ReplyBody::Declined(why) => Attempt::Declined(why),
            ReplyBody::NotLeader(_) => Attempt::NoEffect("the leader has changed".into()),
            ReplyBody::Failed(why) => Attempt::Uncertain(why),
            other => Attempt::Uncertain(format!("unexpected answer {other:?}")),
        }
    }
}

/// Dropped by the unwinding of a task, it fails the node.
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

/// What one attempt to submit gave.
enum Attempt {
    /// It went through the log.
    Applied(Applied),
    /// The leader did not propose it.
    Declined(String),
    /// Nothing happened; try again.
    NoEffect(String),
    /// Something may have happened; try again.
    Uncertain(String),
}

#[cfg(test)]
mod tests {
    use super::super::super::state::{NodeAddrs, NodeKind};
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

    /// A cluster with such options would never be founded, or would elect without end.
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
        (slow.heartbeat, slow.election) = (ms(1000), (ms(5000), ms(9000)));
        check_options(&slow).unwrap();
    }
}
