//! `notify set`, `off` and `test`, carried out.

use std::sync::Arc;

use blkrepl_engine::control::notice::{Kind, Notice, NoticeOp, Settings};
use blkrepl_engine::control::{ClusterOp, Level};

use super::{Message, Node, deliver, now};
use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::operate::{check_level, submit};
use crate::notify::send::may_use;
use crate::notify::view::{NO_HOST, OFF};

/// Replaces the settings.
pub(in crate::node) async fn set(node: &Node, settings: Box<Settings>) -> Result<Done, Refusal> {
    settings.validate().map_err(|why| RefusalKind::Invalid.with(why))?;
    check_level(&node.state(), Level::SERVICES, "send notifications")?;
    let mut text = "notifications are on; try `blkrepl notify test` on every node".to_owned();
    if settings.command.is_some() && node.state().services.hosts.is_empty() {
        text += &format!(". But {NO_HOST}");
    }
    submit(node, ClusterOp::Notice(NoticeOp::Set(settings))).await?;
    Ok(Done::of_cluster(text))
}

/// Forgets the settings and the outbox.
pub(in crate::node) async fn off(node: &Node) -> Result<Done, Refusal> {
    submit(node, ClusterOp::Notice(NoticeOp::Off)).await?;
    Ok(Done::of_cluster("notifications are off".into()))
}

/// Tries every channel once from this node. Needs no quorum.
pub(in crate::node) async fn test(node: &Arc<Node>) -> Result<Done, Refusal> {
    let (state, name) = (node.state(), &node.config.name);
    let outbox = state.outbox.as_ref().ok_or_else(|| RefusalKind::NotFound.with(OFF))?;
    let message =
        Message::direct(name, Notice::new(Kind::Test, name, &format!("a test from {name}"), Some(now())));
    let (mut lines, mut failed) = (Vec::new(), false);
    for channel in outbox.settings.channels() {
        let result = deliver(Arc::clone(node), channel, message.clone()).await;
        // A command that other nodes run is no failure of this one.
        failed |= result.is_err() && (may_use(&node.config, channel) || state.services.hosts.is_empty());
        lines.push(result.err().unwrap_or_else(|| format!("{} from {name}: sent", channel.word())));
    }
    let text = lines.join("\n");
    if failed { Err(text.into()) } else { Ok(Done::of_cluster(text)) }
}
