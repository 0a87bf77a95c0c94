//! A node's part in notifications (docs/notify.md). Its tasks run only while those are configured.
//!
//! - `sender`: empties the outbox of cluster state; `pace`: when;
//! - `disks`, `quorum`: what only this node can see; `requests`: what an operator asks.

mod disks;
mod pace;
mod quorum;
pub mod requests;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::notice::{Channel, Notice, NoticeOp};
use blkrepl_engine::control::{ClusterOp, SubmitError, boot_time};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::daemon::Node;
use crate::admin::events::NewEvent;
use crate::notify::message::{Message, now};
use crate::notify::{send, view};
use crate::process::task;

/// How often disks and quorum are looked at.
const LOOK: Duration = Duration::from_secs(1);
/// Notices of this node that wait for a quorum. Whoever has more waits, too.
const POSTS_MAX: usize = 256;

/// Runs until the task is dropped.
pub async fn run(node: Arc<Node>) {
    let mut states = node.control.cluster_state();
    while states.wait_for(|state| state.outbox.is_some()).await.is_ok() {
        let mut tasks = JoinSet::new();
        for channel in Channel::ALL.into_iter().filter(|channel| send::may_use(&node.config, *channel)) {
            tasks.spawn(sender::run(Arc::clone(&node), channel));
        }
        let (posts, posted) = mpsc::channel(POSTS_MAX);
        tasks.spawn(disks::watch(Arc::clone(&node), posts.clone()));
        tasks.spawn(quorum::watch(Arc::clone(&node), posts));
        tasks.spawn(post(Arc::clone(&node), posted));
        if states.wait_for(|state| state.outbox.is_none()).await.is_err() {
            return;
        }
    }
}

/// Puts this node's notices into the outbox, in order.
async fn post(node: Arc<Node>, mut notices: mpsc::Receiver<Notice>) {
    while let Some(notice) = notices.recv().await {
        commit(&node, NoticeOp::Post { by: node.me(), serial: boot_time().0, notice }).await;
    }
}

/// Submits a command until it is applied or refused.
async fn commit(node: &Node, op: NoticeOp) {
    while let Err(SubmitError::Unknown(_)) = node.control.submit(ClusterOp::Notice(op.clone())).await {
        tokio::time::sleep(LOOK).await;
    }
}

/// Tries to send a message once, and records the result as an event.
async fn deliver(node: Arc<Node>, channel: Channel, message: Message) -> Result<(), String> {
    let sending = task::spawn_blocking(move || {
        let state = node.state();
        let settings = &state.outbox.as_ref().ok_or(view::OFF)?.settings;
        let what = format!("{} from {}", channel.word(), node.config.name);
        let result =
            send::send(&node.config, settings, channel, &message).map_err(|why| format!("{what}: {why}"));
        let event = match &result {
            Ok(()) => NewEvent::new("notified", format!("{what}: sent")),
            Err(why) => NewEvent::new("notify_failed", why),
        };
        node.events.record(None, event);
        result
    });
    sending.await.map_err(|error| error.to_string())?
}
