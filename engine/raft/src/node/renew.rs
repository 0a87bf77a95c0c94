//! The node's own registration and the renewal of its lease.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::command::ClusterOp;
use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::{Incarnation, Member};

use super::inner::Inner;
use super::leader::CONFIRM_TIMEOUT;
use crate::error::SubmitError;
use crate::lock;
use crate::network::Delivery;
use crate::rpc::{ReplyBody, RequestBody, newer_run, removed};
use crate::runtime::{sleep, timeout};

/// Pause before another try after a renewal that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(30);
/// How often a node without a lease asks another node whether it has been removed from the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Registers this incarnation in the cluster state, then renews its lease as long as the node runs.
pub(super) async fn renew(inner: Arc<Inner>) {
    loop {
        let state = inner.current();
        let member = Member { node: inner.me, incarnation: inner.incarnation };
        let renew = renewal_pause(inner.options.renew, state.lease);
        let pause = if state.retired.contains(&inner.me) {
            inner.fail(removed(inner.me));
            return;
        } else if state.nodes.get(&inner.me).is_none_or(|known| known.database != inner.peers.me().database) {
            // The state does not have this node's database yet: the cluster's founding, or this node's join or rejoin,
            // is not applied.
            RETRY_INTERVAL
        } else if let Some(newest) = newer_run(&state, &inner.peers.me()) {
            inner.give_up(newest).await;
            return;
        } else if !state.is_newest(member) {
            if !register(&inner).await {
                return;
            }
            RETRY_INTERVAL
        } else if renew_once(&inner, member).await {
            renew
        } else {
            RETRY_INTERVAL
        };
        // Woken early when a replica's health or the leader changes.
        let _ = timeout(pause, inner.renew_now.notified()).await;
        if pause == RETRY_INTERVAL {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Registers this incarnation again if it has a second address that the cluster could not record the first time: the
/// feature level rises only after the nodes have registered.
pub(super) async fn register_second(inner: Arc<Inner>) {
    let mine = inner.options.founders.iter().find(|f| f.id == inner.me);
    let Some(second) = mine.map(|mine| &mine.addrs.second).filter(|second| !second.is_empty()) else {
        return;
    };
    let member = Member { node: inner.me, incarnation: inner.incarnation };
    let is_due = |state: &Arc<ClusterState>| {
        let lacks_it = state.nodes.get(&inner.me).is_some_and(|known| known.addrs.second != *second);
        state.level >= Level::HEALTH && state.is_newest(member) && lacks_it
    };
    let mut states = inner.state.clone();
    while states.wait_for(&is_due).await.is_ok() && register(&inner).await {
        sleep(RETRY_INTERVAL).await;
    }
}

/// The pause between two renewals. The cluster state sets the lease length, so the pause is capped: even a short lease
/// is renewed before it expires.
fn renewal_pause(wanted: Duration, lease: Duration) -> Duration {
    wanted.min(lease / 3)
}

/// How long a renewal waits for its answer. A later answer is lost, so only a longer wait lets a long lease outlast an
/// overloaded leader. A leader gives up after [`CONFIRM_TIMEOUT`] itself.
fn answer_timeout(renew: Duration, lease: Duration) -> Duration {
    renew.max(CONFIRM_TIMEOUT.min(lease / 4))
}

/// Waits until another node reports a newer incarnation of this database, then fails this node [R13].
pub(super) async fn watch_outdated(inner: Arc<Inner>) {
    let mut outdated = inner.peers.outdated();
    let me = Member { node: inner.me, incarnation: inner.incarnation };
    // A node whose cluster state lags may have reported an older incarnation of this node as alive. Ignore that report
    // if this incarnation is registered by now.
    let counts = |run: &Option<Incarnation>| {
        run.is_some_and(|run| run.boot >= me.incarnation.boot || !inner.current().is_newest(me))
    };
    let newest = outdated.wait_for(counts).await.ok().and_then(|newest| *newest);
    if let Some(newest) = newest {
        inner.give_up(newest).await;
    }
}

/// Waits until another node reports that this node was removed, then fails this node. A node that was removed while it
/// was away just gets no lease, so it has to ask.
pub(super) async fn watch_removed(inner: Arc<Inner>) {
    let mut removed = inner.peers.removed();
    for round in 0.. {
        if let Ok(Ok(reason)) = timeout(REMOVAL_CHECK_INTERVAL, removed.wait_for(Option::is_some)).await {
            inner.fail(reason.clone().unwrap_or_default());
            return;
        }
        let state = inner.current();
        let mut others = state.nodes.keys().filter(|node| **node != inner.me).cycle();
        let has_lease = inner.lease_out.borrow().until > inner.env.now();
        if !has_lease && let Some(node) = others.nth(round) {
            // Send an empty admin request. If this node was removed, the other node refuses it, and the refusal sets
            // `removed`.
            let answer = inner
                .peers
                .call_as(*node, RequestBody::Admin(Vec::new()), Delivery::Once, REMOVAL_CHECK_INTERVAL)
                .await;
            tracing::debug!(node = node.0, ?answer, "asked whether this node is of the cluster");
        }
    }
}

/// Registers this incarnation. Returns false, and fails the node, if the registration is refused. After a timeout it
/// returns true, and the caller tries again.
async fn register(inner: &Arc<Inner>) -> bool {
    let mine = inner.options.founders.iter().find(|f| f.id == inner.me);
    let Some(mine) = mine else {
        inner.fail(format!("{} is not among the nodes that its config names", inner.me));
        return false;
    };
    let op = ClusterOp::Register {
        node: inner.me,
        incarnation: inner.incarnation,
        os_boot: inner.options.os_boot,
        addrs: mine.addrs.at_level(inner.current().level),
    };
    match inner.submit(inner.next_request(), op).await {
        Ok(applied) => {
            tracing::info!(node = inner.me.0, %applied, "registered run {}", inner.incarnation);
            true
        }
        Err(SubmitError::Refused(why)) => {
            inner.fail(why.to_string());
            false
        }
        Err(e) => {
            tracing::debug!(node = inner.me.0, %e, "could not register yet");
            true
        }
    }
}

async fn renew_once(inner: &Arc<Inner>, member: Member) -> bool {
    let leader = *inner.leader.borrow();
    let Some(leader) = leader else { return false };
    let nonce = inner.next_request().number;
    let (renewal, changes) = lock(&inner.reports).renewal(leader, member, nonce);
    // Read the clock before the request is sent, because the lease counts from this time [R1].
    let sent = inner.env.now();
    lock(&inner.lease).on_send(nonce, sent);
    let reply = if leader == inner.me {
        Ok(inner.grant(renewal, changes).await)
    } else {
        let body = match changes {
            Some(changes) => RequestBody::RenewChanged(renewal, changes),
            None => RequestBody::Renew(renewal),
        };
        inner.peers.call(leader, body, answer_timeout(inner.options.renew, inner.current().lease)).await
    };
    match reply {
        Ok(ReplyBody::Grant(grant)) => {
            let applied = inner.current().applied;
            let counted = lock(&inner.lease).on_grant(&grant, applied);
            publish(inner);
            let mut reports = lock(&inner.reports);
            reports.on_grant(leader, nonce);
            if inner.current().level < Level::MANY_VOLUMES {
                reports.send_all();
            }
            counted
        }
        Ok(ReplyBody::ReportAll) => {
            lock(&inner.reports).send_all();
            inner.renew_now.notify_one();
            false
        }
        Ok(other) => {
            tracing::debug!(node = inner.me.0, leader = leader.0, ?other, "no lease");
            false
        }
        Err(e) => {
            tracing::debug!(node = inner.me.0, leader = leader.0, %e, "no lease");
            false
        }
    }
}

/// Activates each pending lease grant as soon as this node has applied the log index that the grant names.
pub(super) async fn follow_applied(inner: Arc<Inner>) {
    let mut state = inner.state.clone();
    loop {
        let applied = state.borrow_and_update().applied;
        lock(&inner.lease).on_applied(applied);
        publish(&inner);
        if state.changed().await.is_err() {
            return;
        }
    }
}

fn publish(inner: &Inner) {
    // Under the lease's lock, so that an older snapshot never replaces a newer one.
    let lease = lock(&inner.lease);
    inner.lease_out.send_if_modified(|out| {
        let changed = out != lease.snapshot();
        if changed {
            out.clone_from(lease.snapshot());
        }
        changed
    });
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::state::LEASE_MIN;

    use super::*;

    #[test]
    fn a_long_lease_waits_longer_for_a_slow_leader() {
        let of = |lease| answer_timeout(Duration::from_millis(400), Duration::from_millis(lease)).as_millis();
        assert_eq!([1500, 3000, 60_000].map(of), [400, 750, 1000]);
    }

    #[test]
    fn r1_a_short_lease_is_renewed_before_it_is_over() {
        let wanted = Duration::from_millis(400);
        assert_eq!(renewal_pause(wanted, Duration::from_millis(1500)), wanted);
        assert!(renewal_pause(wanted, LEASE_MIN) * 2 < LEASE_MIN);
    }
}
