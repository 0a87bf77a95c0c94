//! Reports a lost quorum. Nothing can be committed then, so the message does not pass the outbox: of the voters that
//! still reach each other, the one with the lowest id sends it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::notify::{Notice, NoticeKind, NotifyChannel};
use blkrepl_core::types::NodeId;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::events::wall_seconds;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use super::message::Notification;
use super::pace::{Rate, backoff};
use super::{Notifier, POLL_INTERVAL, deliver};

/// How long the lease may be missing before that is reported. An election or the restart of a node takes less time.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn watch(notifier: Arc<Notifier>, posts: Sender<Notice>) {
    let name = &notifier.cluster.config.name;
    let me = notifier.cluster.config.id;
    let mut rate = Rate::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let since = Instant::now();
        let time = wall_seconds();
        let mut is_first = false;
        let mut told = BTreeSet::new();
        let mut sending = JoinSet::new();
        while !notifier.cluster.has_lease() {
            let state = notifier.cluster.state();
            if since.elapsed() >= LEASE_TIMEOUT
                && let Some(outbox) = &state.outbox
                && let Some((present, text)) = minority(&notifier).await
            {
                is_first |= present.first() == Some(&me);
                let is_mine = |channel: &NotifyChannel| {
                    let can = |id: &&NodeId| {
                        *channel != NotifyChannel::Command || state.services.hosts.contains(id)
                    };
                    present.iter().find(can) == Some(&me) && !told.contains(channel)
                };
                let mine: Vec<NotifyChannel> = outbox.settings.channels().filter(is_mine).collect();
                if !mine.is_empty() && rate.allows(&outbox.settings, Instant::now()) {
                    rate.count(&outbox.settings, Instant::now());
                    let message = Notification::direct(
                        name,
                        Notice::new(NoticeKind::QuorumLost, name, &text, Some(time)),
                    );
                    for channel in mine {
                        told.insert(channel);
                        sending.spawn(insist(Arc::clone(&notifier), channel, message.clone()));
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        // This notice also tells the operator of the outage if the message about the lost quorum could not be sent.
        if is_first {
            let text = format!("{name} has a quorum again, after {} s without", since.elapsed().as_secs());
            let _off =
                posts.send(Notice::new(NoticeKind::QuorumBack, name, &text, Some(wall_seconds()))).await;
        }
    }
}

/// If the voters that this node reaches are not a majority, returns them with a text that names the missing voters.
async fn minority(notifier: &Notifier) -> Option<(BTreeSet<NodeId>, String)> {
    // Probe twice: one late answer must not make a second node the sender.
    let mut missing = notifier.cluster.control.missing().await;
    let still = notifier.cluster.control.missing().await;
    let state = notifier.cluster.state();
    missing.retain(|first| still.iter().any(|second| second.node == first.node));
    let mut present = notifier.cluster.control.voters();
    present.retain(|id| missing.iter().all(|missing| missing.node != *id));
    let names: Vec<String> = missing.iter().map(|missing| state.node_label(missing.node)).collect();
    let text = format!(
        "{} has lost the quorum and serves nothing; it cannot reach {}",
        notifier.cluster.config.name,
        names.join(", ")
    );
    (present.len() <= missing.len() && !notifier.cluster.is_stopping()).then_some((present, text))
}

async fn insist(notifier: Arc<Notifier>, channel: NotifyChannel, message: Notification) {
    let mut failures = 0u32;
    while deliver(Arc::clone(&notifier), channel, message.clone()).await.is_err() {
        failures = failures.saturating_add(1);
        sleep(backoff(failures)).await;
    }
}
