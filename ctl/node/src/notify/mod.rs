//! Sends notifications from this node (docs/how-to/notify.md). The tasks run only while notifications are configured.
//!
//! - `sender` empties the outbox in the cluster state, and `pace` decides when;
//! - `disks` and `quorum` report what only this node can see.

mod disks;
pub(crate) mod message;
mod pace;
mod program;
mod quorum;
pub(crate) mod send;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Refusal, notify};
use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::notify::{Notice, NoticeOp, NotifyChannel};
use blkrepl_cluster::quote::quoting;
use blkrepl_host::task::{self, JoinSet};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::{EventLog, NewEvent};
use blkrepl_raft::{SubmitError, boot_time};
use blkrepl_replicas::volumes::Volumes;
use tokio::sync::mpsc;

use message::Notification;

/// Interval between checks of the disks and the quorum.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many notices of this node may wait for a quorum. When this queue is full, the task that posts a notice waits.
const POSTS_MAX: usize = 256;

/// The state shared by the tasks that send notifications.
pub(crate) struct Notifier {
    pub cluster: Arc<Cluster>,
    pub events: Arc<EventLog>,
}

/// Runs the notification tasks whenever notifications are configured, until this task is dropped.
pub(crate) async fn run(notifier: Arc<Notifier>, volumes: Arc<Volumes>) {
    let mut states = notifier.cluster.control.cluster_state();
    while states.wait_for(|state| state.outbox.is_some()).await.is_ok() {
        let mut tasks = JoinSet::new();
        for channel in NotifyChannel::ALL {
            tasks.spawn(sender::run(Arc::clone(&notifier), channel));
        }
        let (posts, posted) = mpsc::channel(POSTS_MAX);
        tasks.spawn(disks::watch(Arc::clone(&notifier), Arc::clone(&volumes), posts.clone()));
        tasks.spawn(quorum::watch(Arc::clone(&notifier), posts));
        tasks.spawn(post(Arc::clone(&notifier), posted));
        if states.wait_for(|state| state.outbox.is_none()).await.is_err() {
            return;
        }
    }
}

/// Puts this node's notices into the outbox, in order.
async fn post(notifier: Arc<Notifier>, mut notices: mpsc::Receiver<Notice>) {
    while let Some(notice) = notices.recv().await {
        let post = NoticeOp::Post { by: notifier.cluster.me(), serial: boot_time().0, notice };
        commit(&notifier, ClusterOp::Notice(post)).await;
    }
}

/// Submits a command until it is applied or refused.
async fn commit(notifier: &Notifier, op: ClusterOp) {
    while let Err(SubmitError::Unknown(_)) = notifier.cluster.control.submit(op.clone()).await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tries to send a message once, and records the result as an event.
pub(crate) async fn deliver(
    notifier: Arc<Notifier>,
    channel: NotifyChannel,
    message: Notification,
) -> Result<(), Refusal> {
    let sending = task::spawn_blocking(move || {
        let state = notifier.cluster.state();
        let settings = &state.outbox.as_ref().ok_or_else(|| Refusal::failed(notify::OFF))?.settings;
        let what = format!("{} from {}", channel.word(), notifier.cluster.config.name);
        let result = send::send(&notifier.cluster.config, settings, channel, &message)
            .map_err(|why| quoting(&what, &why.to_string()));
        let event = match &result {
            Ok(()) => NewEvent::new(EventKind::Notified, format!("{what}: sent")),
            Err(why) => NewEvent::new(EventKind::NotifyFailed, why),
        };
        notifier.events.record(None, event);
        result.map_err(Refusal::failed)
    });
    sending.await.map_err(Refusal::failed)?
}
