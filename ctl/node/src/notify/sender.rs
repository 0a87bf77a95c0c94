//! Empties the outbox through one channel. Every node tries to claim the channel, and the node whose claim is committed
//! sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::notify::{NoticeOp, NotifyChannel};
use blkrepl_cluster::{Applied, ClusterOp};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::events::wall_seconds;
use tokio::time::{Instant, sleep};

use super::message::Notification;
use super::pace::{Rate, takeover_delay};
use super::send::may_use;
use super::{Notifier, commit, deliver};

/// Polling interval while notices are waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(notifier: Arc<Notifier>, channel: NotifyChannel) {
    let mut states = notifier.cluster.control.cluster_state();
    let by = notifier.cluster.config.id;
    let mut rate = Rate::default();
    let mut sent = None;
    let mut seen = BTreeMap::new();
    // While this node waits to claim the channel (to become its sender): the value of `queue.turn`, and when the wait
    // began. The wait restarts when `queue.turn` changes.
    let mut waits = None;
    let mut sending = JoinSet::new();
    let mut configs = notifier.cluster.config.watch();
    while configs.wait_for(|config| may_use(config, channel)).await.is_ok() {
        let state = states.borrow_and_update().clone();
        if let Some(outbox) = &state.outbox
            && let Some(queue) = outbox.queues.get(&channel)
        {
            // Every node counts every message, so the limit holds whichever node sends.
            if sent.replace(queue.sent).is_some_and(|before| before < queue.sent) {
                rate.count(&outbox.settings, Instant::now());
            }
            seen = outbox
                .waiting(queue)
                .map(|(n, _)| (*n, seen.get(n).copied().unwrap_or_else(wall_seconds)))
                .collect();
            sending.try_join_next();
            // Without a lease, reset the wait for the channel. The current sender cannot release its claim while there
            // is no quorum, and must not be taken for dead because of that.
            let is_able =
                sending.is_empty() && notifier.cluster.has_lease() && !notifier.cluster.is_stopping();
            let is_due = is_able && !seen.is_empty() && rate.allows(&outbox.settings, Instant::now());
            waits = is_due.then(|| {
                waits.filter(|(turn, _)| *turn == queue.turn).unwrap_or((queue.turn, Instant::now()))
            });
            if let Some((turn, since)) = waits
                && since.elapsed() >= takeover_delay(queue, state.nodes.keys().copied(), by)
            {
                let claim = NoticeOp::Claim { channel, turn, by, seen: seen.clone() };
                sending.spawn(take_turn(Arc::clone(&notifier), channel, claim));
            }
        } else {
            seen.clear();
        }
        if !seen.is_empty() {
            sleep(POLL_INTERVAL).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

async fn take_turn(notifier: Arc<Notifier>, channel: NotifyChannel, claim: NoticeOp) {
    let Ok(Applied::Done { index: turn, .. }) =
        notifier.cluster.control.submit(ClusterOp::Notice(claim)).await
    else {
        return;
    };
    let state = notifier.cluster.state();
    if let Some(outbox) = &state.outbox
        && let Some(queue) = outbox.queues.get(&channel).filter(|queue| queue.turn == turn)
    {
        let message = Notification::waiting(&notifier.cluster.config.name, outbox, queue);
        let result = deliver(Arc::clone(&notifier), channel, message).await.map(|()| outbox.last);
        let release = NoticeOp::Release { channel, turn, result: result.map_err(|why| why.text) };
        commit(&notifier, ClusterOp::Notice(release)).await;
    }
}
