//! `notify set`, `notify off` and `notify test` on the node.

use std::sync::Arc;

use blkrepl_api::notify::{NO_HOST, OFF};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::notify::{Notice, NoticeKind, NoticeOp, Settings};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::wall_seconds;

use super::Operations;
use crate::notify::deliver;
use crate::notify::message::Notification;
use crate::notify::send::may_use;

/// Replaces the notification settings.
pub(crate) async fn set(cluster: &Cluster, settings: Box<Settings>) -> Result<Done, Refusal> {
    settings.validate().map_err(Refusal::invalid)?;
    check_level(&cluster.state(), Level::SERVICES, "send notifications")?;
    let mut text = "notifications are on; try `blkrepl notify test` on every node".to_owned();
    if settings.command.is_some() && cluster.state().services.hosts.is_empty() {
        text += &format!(". But {NO_HOST}");
    }
    cluster.submit(ClusterOp::Notice(NoticeOp::Set(settings))).await?;
    Ok(Done::of_cluster(text))
}

/// Turns notifications off, and deletes their settings and the outbox.
pub(crate) async fn off(cluster: &Cluster) -> Result<Done, Refusal> {
    cluster.submit(ClusterOp::Notice(NoticeOp::Off)).await?;
    Ok(Done::of_cluster("notifications are off".into()))
}

/// Sends a test message through every configured channel from this node. Needs no quorum.
pub(crate) async fn test(ops: &Arc<Operations>) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &ops.config.name;
    let outbox = state.outbox.as_ref().ok_or_else(|| RefusalKind::NotFound.with(OFF))?;
    let message = Notification::direct(
        name,
        Notice::new(NoticeKind::Test, name, &format!("a test from {name}"), Some(wall_seconds())),
    );
    let mut lines = Vec::new();
    let mut failed = false;
    for channel in outbox.settings.channels() {
        let result = deliver(Arc::clone(&ops.notifier), channel, message.clone()).await;
        // If this node may not run the notification command, that fails the test only if no node offers to run
        // services, and thus the command.
        failed |= result.is_err() && (may_use(&ops.config, channel) || state.services.hosts.is_empty());
        lines.push(result.map_or_else(|why| why.text, |()| format!("{} from {name}: sent", channel.word())));
    }
    let text = lines.join("\n");
    if failed { Err(Refusal::failed(text)) } else { Ok(Done::of_cluster(text)) }
}
