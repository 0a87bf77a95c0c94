//! Tells of a lost quorum. Nothing can be committed then, so the message does not pass the outbox: of the voters that
//! still reach each other, the one with the lowest id sends it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::notice::{Channel, Kind, Notice};
use blkrepl_engine::types::NodeId;
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::pace::{Rate, backoff};
use super::{LOOK, Message, Node, deliver, now};

/// An election, or the restart of a node, is over sooner.
const PATIENCE: Duration = Duration::from_secs(3);

pub(super) async fn watch(node: Arc<Node>, posts: Sender<Notice>) {
    let (name, me) = (&node.config.name, node.config.id);
    let mut rate = Rate::default();
    loop {
        sleep(LOOK).await;
        let (since, time) = (Instant::now(), now());
        let (mut is_first, mut told, mut sending) = (false, BTreeSet::new(), JoinSet::new());
        while !node.has_lease() {
            let state = node.state();
            if since.elapsed() >= PATIENCE
                && let Some(outbox) = &state.outbox
                && let Some((present, text)) = minority(&node).await
            {
                is_first |= present.first() == Some(&me);
                let is_mine = |channel: &Channel| {
                    let can =
                        |id: &&NodeId| *channel != Channel::Command || state.services.hosts.contains(id);
                    present.iter().find(can) == Some(&me) && !told.contains(channel)
                };
                let mine: Vec<Channel> = outbox.settings.channels().filter(is_mine).collect();
                if !mine.is_empty() && rate.allows(&outbox.settings, Instant::now()) {
                    rate.count(&outbox.settings, Instant::now());
                    let message =
                        Message::direct(name, Notice::new(Kind::QuorumLost, name, &text, Some(time)));
                    for channel in mine {
                        told.insert(channel);
                        sending.spawn(insist(Arc::clone(&node), channel, message.clone()));
                    }
                }
            }
            sleep(LOOK).await;
        }
        // This also tells of a loss that could not be sent.
        if is_first {
            let text = format!("{name} has a quorum again, after {} s without", since.elapsed().as_secs());
            let _off = posts.send(Notice::new(Kind::QuorumBack, name, &text, Some(now()))).await;
        }
    }
}

/// The voters that this node reaches and a line about the others, if those that it reaches are no majority.
async fn minority(node: &Node) -> Option<(BTreeSet<NodeId>, String)> {
    // Twice: one late answer must not make a second node the sender.
    let mut missing = node.control.missing().await;
    let (still, state) = (node.control.missing().await, node.state());
    missing.retain(|first| still.iter().any(|second| second.node == first.node));
    let mut present = node.control.voters();
    present.retain(|id| missing.iter().all(|missing| missing.node != *id));
    let names: Vec<String> = missing.iter().map(|missing| state.node_label(missing.node)).collect();
    let text = format!(
        "{} has lost the quorum and serves nothing; it cannot reach {}",
        node.config.name,
        names.join(", ")
    );
    (present.len() <= missing.len() && !node.is_stopping()).then_some((present, text))
}

async fn insist(node: Arc<Node>, channel: Channel, message: Message) {
    let mut failures = 0u32;
    while deliver(Arc::clone(&node), channel, message.clone()).await.is_err() {
        failures = failures.saturating_add(1);
        sleep(backoff(failures)).await;
    }
}
