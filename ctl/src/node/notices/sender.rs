//! Empties the outbox through one channel. Every node tries; the one whose claim is committed sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::notice::{Channel, NoticeOp};
use blkrepl_engine::control::{Applied, ClusterOp};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::pace::{Rate, patience};
use super::{Message, Node, commit, deliver, now};

/// How often the time is looked at while notices wait.
const TICK: Duration = Duration::from_millis(100);

pub(super) async fn run(node: Arc<Node>, channel: Channel) {
    let (mut states, by) = (node.control.cluster_state(), node.config.id);
    let (mut rate, mut sent) = (Rate::default(), None);
    let mut seen = BTreeMap::new();
    // The turn that this node waits to follow, and since when.
    let mut waits = None;
    let mut sending = JoinSet::new();
    loop {
        let state = states.borrow_and_update().clone();
        if let Some(outbox) = &state.outbox
            && let Some(queue) = outbox.queues.get(&channel)
        {
            // Every node counts every message, so the limit holds whoever sends.
            if sent.replace(queue.sent).is_some_and(|before| before < queue.sent) {
                rate.count(&outbox.settings, Instant::now());
            }
            seen =
                outbox.waiting(queue).map(|(n, _)| (*n, seen.get(n).copied().unwrap_or_else(now))).collect();
            sending.try_join_next();
            // Time without a quorum does not count: a sender cannot release its claim then.
            let is_able = sending.is_empty() && node.has_lease() && !node.is_stopping();
            let is_due = is_able && !seen.is_empty() && rate.allows(&outbox.settings, Instant::now());
            waits = is_due.then(|| {
                waits.filter(|(turn, _)| *turn == queue.turn).unwrap_or((queue.turn, Instant::now()))
            });
            if let Some((turn, since)) = waits
                && since.elapsed() >= patience(queue, state.nodes.keys().copied(), by)
            {
                let claim = NoticeOp::Claim { channel, turn, by, seen: seen.clone() };
                sending.spawn(take_turn(Arc::clone(&node), channel, claim));
            }
        } else {
            seen.clear();
        }
        if !seen.is_empty() {
            sleep(TICK).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

async fn take_turn(node: Arc<Node>, channel: Channel, claim: NoticeOp) {
    let Ok(Applied::Done { index: turn, .. }) = node.control.submit(ClusterOp::Notice(claim)).await else {
        return;
    };
    let state = node.state();
    if let Some(outbox) = &state.outbox
        && let Some(queue) = outbox.queues.get(&channel).filter(|queue| queue.turn == turn)
    {
        let message = Message::waiting(&node.config.name, outbox, queue);
        let result = deliver(Arc::clone(&node), channel, message).await.map(|()| outbox.last);
        commit(&node, NoticeOp::Release { channel, turn, result }).await;
    }
}
