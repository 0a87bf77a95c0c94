//! What the leader does: confirm that it leads, grant leases, propose, and fail over [R1].
//!
//! Every decision about leases happens under one lock, with no await under it. A change of primary takes three steps:
//! exclude the volume from the old primary's grants, check that primary's lease, and propose. The exclusion outlives
//! the call that made it. The exclusion is lifted by the task that sees the entry applied, or by the tick that sees the
//! volume's epoch advance, or it ends with the leadership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::command::{Applied, ClusterOp, Command, Leadership};
use blkrepl_cluster::failover::{Reports, eligible_restarted};
use blkrepl_cluster::forecast::is_quorum;
use blkrepl_cluster::lease::{ExclusionId, Shortening, with_drift};
use blkrepl_cluster::service::ServiceOp;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::{Epoch, Health, LogIndex, Member, NodeId, VolumeId};
use openraft::ServerState;
use tokio::sync::{mpsc, oneshot};

use super::arrival::replaced_elsewhere;
use super::batches::{NOT_STORED, NotLeading, Unknown};
use super::elections::DATABASE_STALL_TIMEOUT;
use super::inner::{FLUSHES_OF_A_COMMAND, Inner};
use super::leader_state::LeaderState;
use crate::lock;
use crate::rpc::{Changes, Renewal, ReplyBody};
use crate::runtime::{Instant, Ticker, sleep, timeout};
use crate::type_config::{Response, Vote};

/// How often the failover controller runs.
const FAILOVER_INTERVAL: Duration = Duration::from_millis(50);
/// How often the Raft membership is compared with the nodes of the cluster state.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(200);
/// How long confirming the leadership may take.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a log entry to be applied. `write` adds time for a slow disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// If the outcome of a change of primary is unknown, the leader proposes the change again after this time.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a promotion checks whether the old primary's lease has run out.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// With more nodes, renewals share their confirmations, and so may wait for one more round. Otherwise each renewal of a
/// burst would open a connection to each voter, and the handshakes would outlast the renewals.
const SMALL_CLUSTER_MAX: usize = 7;
/// Maximum number of service commands that the leader has under way at once.
const PLACING_MAX: usize = 8;
/// Maximum number of volumes that one run of the failover controller names in the log.
const LOGGED_MAX: usize = 64;

/// A guard for an exclusion from lease grants, held until the command that needs the exclusion is proposed. Dropping
/// the guard, for whatever reason, lifts the exclusion: nothing was proposed, so there is no outcome to wait for.
pub(super) struct ExclusionGuard {
    inner: Arc<Inner>,
    id: Option<ExclusionId>,
}

impl ExclusionGuard {
    /// Disarms the guard, so that the exclusion from lease grants stays: the command may be in a Raft log from now on.
    /// The caller lifts the exclusion, by the returned id, when the command's outcome is known.
    fn into_id(mut self) -> Option<ExclusionId> {
        self.id.take()
    }
}

impl Drop for ExclusionGuard {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            lock(&self.inner.lead).table.lift(id, LogIndex(0));
        }
    }
}

/// A volume's name for log messages.
fn volume_name(state: &ClusterState, id: VolumeId) -> String {
    state.volumes.get(&id).map_or_else(|| id.to_string(), |volume| volume.name.clone())
}

/// The only task that watches Raft's metrics. Publishes the current leader, and resets the lease table when this node
/// gains or loses the leadership.
pub(super) async fn watch_raft(inner: Arc<Inner>) {
    let mut metrics = inner.raft.metrics();
    loop {
        {
            let m = metrics.borrow_and_update();
            if let Err(e) = &m.running_state {
                inner.fail(format!(
                    "Raft stopped: {e}; repair the disk of {} and restart",
                    inner.options.dir.display()
                ));
                return;
            }
            let mut lead = lock(&inner.lead);
            if m.state == ServerState::Leader {
                let leadership = Leadership { term: m.current_term, node: inner.me };
                if lead.table.leadership() != Some(leadership) {
                    *lead = LeaderState { table: std::mem::take(&mut lead.table), ..LeaderState::default() };
                    let last = LogIndex(m.last_log_index.unwrap_or(0));
                    lead.table.became_leader(leadership, inner.env.now(), last);
                    tracing::info!(node = inner.me.0, term = leadership.term, "leads the cluster");
                }
            } else if lead.table.leadership().is_some() {
                lead.table.lost_leadership();
                *lead = LeaderState { table: std::mem::take(&mut lead.table), ..LeaderState::default() };
                tracing::info!(node = inner.me.0, "does not lead the cluster any more");
            }
            drop(lead);
            let leader = m.current_leader.map(NodeId);
            let changed = inner.leader.send_if_modified(|l| std::mem::replace(l, leader) != leader);
            if changed && leader.is_some() {
                inner.renew_now.notify_one();
            }
        }
        if metrics.changed().await.is_err() {
            // The metrics channel has closed, so Raft has ended. A shutdown ends this task before it stops Raft, so
            // Raft must have panicked.
            inner.fail("Raft ended without a reason; restart the node and report the log above".into());
            return;
        }
    }
}

/// The leader's periodic task: fails volumes over, and places services.
pub(super) async fn lead(inner: Arc<Inner>) {
    let mut tick = Ticker::new(FAILOVER_INTERVAL);
    loop {
        tick.tick().await;
        inner.fail_over();
        inner.place_services();
    }
}

/// Sends heartbeats while Raft waits for the leader's disk and sends none. Without them the other nodes would elect
/// another leader.
pub(super) async fn speak_up(inner: Arc<Inner>) {
    let pause = inner.options.heartbeat;
    let mut tick = Ticker::new(pause);
    loop {
        tick.tick().await;
        let leadership = lock(&inner.lead).table.leadership();
        if let Some(leadership) = leadership
            && inner.busy() > pause / 2
        {
            let this = Arc::clone(&inner);
            inner.spawn(async move {
                this.ask_voters(leadership, pause * 2).await;
            });
        }
    }
}

/// The leader's slower periodic task: writes `InitCluster` in a new cluster, matches the Raft membership to the nodes
/// of the cluster state, raises the feature level, and forgets long leases that are over.
pub(super) async fn keep_membership(inner: Arc<Inner>) {
    let mut tick = Ticker::new(MEMBERSHIP_INTERVAL);
    let mut led: Option<(Leadership, Instant)> = None;
    let mut shortening = Shortening::default();
    loop {
        tick.tick().await;
        let Some(leadership) = lock(&inner.lead).table.leadership() else { continue };
        let (_, since) = *led.insert(match led {
            Some((same, since)) if same == leadership => (same, since),
            _ => (leadership, Instant::now()),
        });
        inner.found_state().await;
        inner.reconcile_membership(since).await;
        inner.raise_level().await;
        if let Some(op) = shortening.due(&inner.current(), inner.env.now()) {
            let _is_due_again =
                timeout(CONFIRM_TIMEOUT, inner.submit_here(Command::new(inner.next_request(), op))).await;
        }
    }
}

impl Inner {
    /// Confirms with a quorum, by requests sent after this call began, that this node leads, and waits until everything
    /// committed before the call is applied [R1]. Only that wait depends on a disk, so a primary keeps its lease while
    /// log writes are slow.
    pub(super) async fn confirm(&self) -> Result<(Leadership, LogIndex), NotLeading> {
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        let (leadership, found) = {
            let lead = lock(&self.lead);
            (lead.table.leadership(), lead.table.must_apply())
        };
        let Some(leadership) = leadership else {
            return Err(NotLeading("another node leads, or none"));
        };
        let committed = found.max(LogIndex(self.database().map_or(0, |database| database.committed())));
        if !self.ask_voters(leadership, CONFIRM_TIMEOUT).await {
            return Err(NotLeading("no quorum answered"));
        }
        if !self.wait_applied(committed, deadline).await {
            return Err(NotLeading("the log is not applied yet"));
        }
        Ok((leadership, committed))
    }

    /// Asks all voters whether they still follow this node. True once a quorum of them does.
    async fn ask_voters(&self, leadership: Leadership, limit: Duration) -> bool {
        if self.busy() > DATABASE_STALL_TIMEOUT {
            return false;
        }
        let membership = self.raft.metrics().borrow().membership_config.membership().clone();
        let vote = Vote::new_committed(leadership.term, leadership.node.0);
        let (answers, mut heard) = mpsc::unbounded_channel();
        for id in membership.voter_ids().filter(|id| *id != self.me.0) {
            let Some(node) = membership.get_node(&id) else { continue };
            let voter = self.peers.voter(id, node);
            let answers = answers.clone();
            // Each call runs to its end in a task of its own, because a cancelled call would lose its connection.
            self.spawn(async move {
                if voter.follows(vote, limit).await {
                    // The receiver is gone if the quorum was reached already.
                    let _ = answers.send(id);
                }
            });
        }
        drop(answers);
        let mut following = BTreeSet::from([self.me.0]);
        let quorum_of = |voters: &BTreeSet<u64>, of: &BTreeSet<u64>| {
            is_quorum(voters.intersection(of).count(), voters.len())
        };
        while !membership.get_joint_config().iter().all(|voters| quorum_of(voters, &following)) {
            let Some(id) = heard.recv().await else { return false };
            following.insert(id);
        }
        // This node counts towards the quorum, so it must not have voted for another leader since.
        self.follows(&vote)
    }

    /// Handles a lease renewal. The leadership is confirmed after the request has arrived, as leases require [R1].
    pub(super) async fn grant(&self, renewal: Renewal, changes: Option<Changes>) -> ReplyBody {
        let Renewal { member, nonce, .. } = renewal;
        let is_large = self.current().nodes.len() > SMALL_CLUSTER_MAX;
        let confirmed = if is_large { self.confirm_together().await } else { self.confirm().await };
        let (leadership, read) = match confirmed {
            Ok(confirmed) => confirmed,
            Err(NotLeading(why)) => {
                tracing::debug!(node = self.me.0, why, "cannot grant a lease");
                return ReplyBody::NotLeader(*self.leader.borrow());
            }
        };
        let mut lead = lock(&self.lead);
        // Read the cluster state under the lock. A change of primary suspends the old primary's lease grants only
        // until the change is applied, so an older state could give that primary a lease again.
        let state = self.current();
        // Record each replica's health first, so that the lease does not cover a volume whose replica is unhealthy.
        if state.is_newest(member) && lead.table.leadership() == Some(leadership) {
            let LeaderState { table, reports, idle_at, .. } = &mut *lead;
            match reports.take(&state, table, renewal, changes) {
                None => return ReplyBody::ReportAll,
                Some(true) => *idle_at = None,
                Some(false) => {}
            }
        }
        let LeaderState { table, placer, .. } = &mut *lead;
        let now = self.env.now();
        match placer
            .grant(&state, member.node, now, || table.grant(&state, leadership, read, member, nonce, now))
        {
            Ok(grant) => ReplyBody::Grant(grant),
            Err(why) => ReplyBody::Declined(why.to_string()),
        }
    }

    /// Handles a command as leader.
    pub(super) async fn submit_here(&self, command: Command) -> ReplyBody {
        // Only the leader may set `only_under`, so discard the sender's value.
        let command = Command { only_under: None, ..command };
        if let Some(why) = command.unfit(self.current().level) {
            return ReplyBody::Declined(why.to_string());
        }
        if matches!(command.op, ClusterOp::Service(ServiceOp::Lapse { .. })) {
            return ReplyBody::Declined("only the leader's own judgement lets a run lapse".into());
        }
        if matches!(command.op, ClusterOp::Batch(_)) {
            return ReplyBody::Declined(
                "only the leader makes a batch, of commands that it has checked".into(),
            );
        }
        // A node's new incarnation may have to wait for the end of the old lease, because the old process may still
        // run, as with a cloned machine. A cluster's only voter does not wait: its old process would be a quorum by
        // itself, and could renew its own lease.
        let is_alone = |node| node == self.me && self.voters().into_iter().eq([node]);
        if let Some(node) = replaced_elsewhere(&self.current(), &command).filter(|node| !is_alone(*node)) {
            return self.register_elsewhere(node, command).await;
        }
        let Some((volume, epoch)) = command.op.changes_primary() else {
            return self.write(command).await.1;
        };
        let Ok((leadership, _)) = self.confirm_together().await else {
            return ReplyBody::NotLeader(*self.leader.borrow());
        };
        let (held, primary) = match self.exclude_primary(leadership, volume, epoch) {
            Ok(held) => held,
            Err(reply) => return reply,
        };
        if command.op.needs_lease_over()
            && let Err(reply) = self.wait_lease_over(leadership, &command.op, volume, primary).await
        {
            return reply;
        }
        self.propose_held(leadership, command, held).await
    }

    /// First step of every change of primary [R1]: stops granting leases for the volume to the old primary, that is, to
    /// the node that is primary at the epoch that the command expects.
    pub(super) fn exclude_primary(
        &self,
        leadership: Leadership,
        volume: VolumeId,
        epoch: Epoch,
    ) -> Result<(ExclusionGuard, Option<Member>), ReplyBody> {
        let Some(inner) = self.this.upgrade() else { return Err(ReplyBody::NotLeader(None)) };
        let mut lead = lock(&self.lead);
        let state = self.current();
        if lead.table.leadership() != Some(leadership) {
            return Err(ReplyBody::NotLeader(None));
        }
        let Some(v) = state.volumes.get(&volume) else {
            // The volume does not exist, so the command is a retry of an applied command, or a mistake. Applying the
            // entry gives the right result in both cases.
            return Ok((ExclusionGuard { inner, id: None }, None));
        };
        if v.epoch < epoch {
            return Err(ReplyBody::Declined(format!(
                "volume {} is at epoch {}, the request expects {epoch}, which does not exist",
                v.name, v.epoch
            )));
        }
        // If the volume is past the expected epoch, the command cannot take effect any more, so the primary keeps
        // getting leases. Applying the command's log entry gives the result.
        let primary = if v.epoch == epoch { v.primary } else { None };
        let id = primary.map(|p| lead.table.exclude(volume, p.node, epoch));
        Ok((ExclusionGuard { inner, id }, primary))
    }

    /// Excludes a node from all further leases, if its last lease is over and it has no service run left [R30].
    pub(super) fn hold_node(&self, node: NodeId) -> Option<(Leadership, ExclusionGuard)> {
        let inner = self.this.upgrade()?;
        let mut lead = lock(&self.lead);
        let state = self.current();
        let leadership = lead.table.leadership()?;
        if state.services.runs_on(node).next().is_some() {
            return None;
        }
        let id = lead.table.exclude_node_if_over(&state, node, self.env.now())?;
        Some((leadership, ExclusionGuard { inner, id: Some(id) }))
    }

    /// Second step of a change of primary: waits until the old primary's last lease is certainly over, and checks
    /// whether the command may be proposed at all.
    async fn wait_lease_over(
        &self,
        leadership: Leadership,
        op: &ClusterOp,
        volume: VolumeId,
        primary: Option<Member>,
    ) -> Result<(), ReplyBody> {
        let longest = self.current().lease_longest;
        let deadline = Instant::now() + with_drift(longest) + CONFIRM_TIMEOUT;
        loop {
            {
                let lead = lock(&self.lead);
                let state = self.current();
                let now = self.env.now();
                if lead.table.leadership() != Some(leadership) {
                    return Err(ReplyBody::NotLeader(None));
                }
                check_restarted(&state, &lead.reports.current, op)?;
                let Some(primary) = primary else { return Ok(()) };
                if lead.table.lease_over(&state, volume, primary, now) {
                    return Ok(());
                }
                let operator = matches!(op, ClusterOp::Promote { .. } | ClusterOp::PromoteRestarted { .. });
                if operator
                    && lead.table.is_alive(primary, now)
                    && !is_sick(&lead.reports.current, volume, primary)
                {
                    return Err(ReplyBody::Declined(format!(
                        "{} is primary and alive; use `blkrepl move`, which loses nothing",
                        state.node_label(primary.node)
                    )));
                }
            }
            if Instant::now() >= deadline {
                return Err(ReplyBody::Declined("the old primary's lease did not run out; try again".into()));
            }
            sleep(LEASE_POLL_INTERVAL).await;
        }
    }

    /// Third step of a change of primary: writes the command, and lifts the old primary's exclusion from lease grants
    /// once the command is applied. Both happen in a task of their own, so that the exclusion stays even if the caller
    /// gives up.
    pub(super) async fn propose_held(
        &self,
        leadership: Leadership,
        command: Command,
        held: ExclusionGuard,
    ) -> ReplyBody {
        let (done, result) = oneshot::channel();
        let this = Arc::clone(&held.inner);
        self.spawn(async move {
            // The caller may have given up.
            let say = |reply| drop(done.send(reply));
            this.settle(leadership, command, held, say).await;
        });
        result.await.unwrap_or_else(|_| ReplyBody::Failed("the node is stopping".into()))
    }

    /// Writes a change of primary, and passes the first reply to `say`. Returns once the outcome is known or the
    /// leadership is over.
    async fn settle(
        &self,
        leadership: Leadership,
        command: Command,
        held: ExclusionGuard,
        say: impl FnOnce(ReplyBody) + Send,
    ) {
        let id = held.into_id();
        let command = Command { only_under: Some(leadership), ..command };
        let (mut fate, reply) = self.write(command.clone()).await;
        let lift = |applied| {
            if let (Some(id), Some(index)) = (id, applied) {
                lock(&self.lead).table.lift(id, index);
            }
        };
        lift(fate);
        say(reply);
        // If the outcome is unknown, one task per request keeps retrying. That task keeps its exclusion from lease
        // grants in place, so other attempts of the same request can lift theirs.
        if fate.is_some() || id.is_none() {
            return;
        }
        if !lock(&self.lead).unsettled.insert(command.request) {
            return lift(Some(LogIndex(0)));
        }
        // Without an applied index, the entry may or may not be in a log, so write the command again. The second entry
        // comes after the first, and a request takes effect at most once, so the outcome of the second entry is the
        // outcome of both.
        while fate.is_none() && lock(&self.lead).table.leadership() == Some(leadership) {
            sleep(SETTLE_INTERVAL).await;
            if self.confirm_together().await.is_ok() {
                fate = self.write(command.clone()).await.0;
                lift(fate);
            }
        }
        lock(&self.lead).unsettled.remove(&command.request);
    }

    /// Writes a command to the Raft log, and waits for its result. Also returns the index at which the entry was
    /// applied; `None` if the outcome is unknown.
    async fn write(&self, command: Command) -> (Option<LogIndex>, ReplyBody) {
        let command = command.timed(self.current().level, self.env.wall_ms());
        match timeout(self.write_timeout(), self.append(command)).await {
            Ok(Ok((index, Response::Applied(applied)))) => (Some(index), ReplyBody::Applied(applied)),
            Ok(Ok((index, Response::Stale))) => (Some(index), ReplyBody::NotLeader(None)),
            Ok(Ok((index, Response::Nothing | Response::Batch(_)))) => {
                (Some(index), ReplyBody::Failed("another leader replaced the log entry".into()))
            }
            Ok(Err(Unknown(why))) => (None, ReplyBody::Failed(why)),
            Err(_) => (None, ReplyBody::Failed(NOT_STORED.into())),
        }
    }

    /// How long it may take until a command is applied.
    pub(super) fn write_timeout(&self) -> Duration {
        WRITE_TIMEOUT + self.flush_time() * FLUSHES_OF_A_COMMAND
    }

    /// One run of the failover controller. Under one lock, it decides on changes of primary and stops the old
    /// primaries' lease grants. Then it proposes the changes.
    fn fail_over(&self) {
        let decided = self.decide();
        if decided.len() > LOGGED_MAX {
            tracing::info!("{} volumes fail over, among them these {LOGGED_MAX}", decided.len());
        }
        for (number, (leadership, command, held)) in decided.into_iter().enumerate() {
            let Some((volume, epoch)) = command.op.changes_primary() else { continue };
            let state = self.current();
            let name = volume_name(&state, volume);
            if let ClusterOp::Promote { to, .. } | ClusterOp::PromoteRestarted { to, .. } = command.op
                && number < LOGGED_MAX
            {
                tracing::info!(volume = name, "fails over to {}", state.node_label(to.node));
            }
            let this = Arc::clone(&held.inner);
            self.spawn(async move {
                let say = |reply| {
                    if !matches!(reply, ReplyBody::Applied(Applied::Done { .. })) && number < LOGGED_MAX {
                        tracing::warn!(volume = name, ?reply, "a failover was not carried out");
                    }
                };
                this.settle(leadership, command, held, say).await;
                let mut lead = lock(&this.lead);
                if lead.under_way.get(&volume) == Some(&epoch) {
                    lead.under_way.remove(&volume);
                }
            });
        }
    }

    /// One run of the placer, which decides where services run. The placer decides under the same lock under which
    /// leases are granted [R28].
    fn place_services(self: &Arc<Self>) {
        let mut guard = lock(&self.lead);
        let lead = &mut *guard;
        let only_under = lead.table.leadership();
        let mut ops = lead.placer.decide(&self.current(), &lead.table, self.env.now());
        ops.retain(|op| !lead.placing.contains(op));
        // Limit the commands under way: each is applied on the thread that grants leases, and Raft applies all ready
        // entries in one go.
        ops.truncate(PLACING_MAX.saturating_sub(lead.placing.len()));
        lead.placing.extend_from_slice(&ops);
        drop(guard);
        for op in ops {
            let command = Command {
                request: self.next_request(),
                only_under,
                op: ClusterOp::Service(op.clone()),
                time_ms: None,
            };
            let this = Arc::clone(self);
            self.spawn(async move {
                // Write the command only if a quorum still follows this leader. Otherwise the log would fill with
                // entries that cannot be committed.
                if this.confirm().await.is_ok() {
                    let (_, reply) = this.write(command).await;
                    tracing::debug!(?op, ?reply, "placed a service");
                } else {
                    sleep(FAILOVER_INTERVAL * 4).await;
                }
                lock(&this.lead).placing.retain(|other| *other != op);
            });
        }
    }

    fn decide(&self) -> Vec<(Leadership, Command, ExclusionGuard)> {
        let mut out = Vec::new();
        let mut guard = lock(&self.lead);
        let lead = &mut *guard;
        let state = self.current();
        let now = self.env.now();
        let Some(leadership) = lead.table.leadership() else { return out };
        lead.table.lift_void(&state);
        // Without a quorum no lease is granted, so every node looks dead. Do not log advice to force a promotion in
        // that case.
        let grants = lead.table.views().any(|lease| lease.until > now.after(state.lease / 2));
        let inputs = Some((state.applied, lead.table.standing(&state, now), grants));
        if lead.idle_at == inputs {
            return out;
        }
        let decisions = lead.failover.decide(&state, &lead.table, &lead.reports.current, now);
        lead.idle_at =
            if decisions.proposals.is_empty() && !lead.failover.is_waiting() { inputs } else { None };
        lead.logged.retain(|volume, why| decisions.blocked.get(volume) == Some(why));
        let new = decisions.blocked.iter().filter(|(volume, _)| grants && !lead.logged.contains_key(volume));
        let new: Vec<_> = new.map(|(volume, why)| (*volume, why.clone())).collect();
        for (volume, why) in new.iter().take(LOGGED_MAX) {
            tracing::warn!(volume = volume_name(&state, *volume), why, "no live primary");
        }
        if new.len() > LOGGED_MAX {
            tracing::warn!("{} more volumes have no live primary", new.len() - LOGGED_MAX);
        }
        lead.logged.extend(new);
        lead.blocked = decisions.blocked;
        for op in decisions.proposals {
            let Some((volume, epoch)) = op.changes_primary() else { continue };
            let Some(primary) = state.volumes.get(&volume).and_then(|v| v.primary) else { continue };
            let Some(inner) = self.this.upgrade() else { continue };
            if lead.under_way.get(&volume) == Some(&epoch) {
                continue;
            }
            let excluded = lead.table.exclude_if_over(&state, volume, primary, epoch, now);
            let Some(id) = excluded else { continue };
            lead.under_way.insert(volume, epoch);
            let command = Command::new(self.next_request(), op);
            out.push((leadership, command, ExclusionGuard { inner, id: Some(id) }));
        }
        out
    }
}

/// [R6, R16]: an operator's promotion of a restarted member must pass the same checks as a promotion by the failover
/// controller.
fn check_restarted(state: &ClusterState, reports: &Reports, op: &ClusterOp) -> Result<(), ReplyBody> {
    let ClusterOp::PromoteRestarted { volume, to, .. } = op else { return Ok(()) };
    let Some(v) = state.volumes.get(volume) else { return Ok(()) };
    let Some(named) = v.member(to.node) else { return Ok(()) };
    let said = reports.get(&to.node).filter(|r| r.member == *to).and_then(|r| r.volumes.get(volume));
    let verdict = match said {
        Some(said) => eligible_restarted(v, named, said),
        None => Err(blkrepl_cluster::Refused::NotInSync("has not reported yet".into())),
    };
    let name = state.node_label(to.node);
    verdict.map_err(|why| ReplyBody::Declined(format!("{name} {why}; choose another, or force")))
}

fn is_sick(reports: &Reports, volume: VolumeId, member: Member) -> bool {
    let said = reports.get(&member.node).filter(|r| r.member == member).and_then(|r| r.volumes.get(&volume));
    said.is_some_and(|said| said.health != Health::Healthy)
}
