//! Changing what is set of a volume: all that is asked for, or nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_engine::control::{Applied, ClusterOp, ClusterState, Command, RequestId, apply};
use blkrepl_engine::types::{LogIndex, Member};

use super::{CHANGE_TIMEOUT, clients, done, find, not_shown, security, submit, wait_for};
use crate::admin::events::NewEvent;
use crate::admin::render;
use crate::admin::security::Access;
use crate::admin::{Done, Refusal, RefusalKind, SettingsChange, SharingWord};
use crate::node::daemon::Node;

/// Changes settings and, if that is asked for, which and how many clients are let in. Fails if another change of the
/// volume came first.
pub(super) async fn set(
    node: &Arc<Node>,
    name: &str,
    change: SettingsChange,
    sharing: Option<SharingWord>,
    allow: Option<BTreeMap<String, Access>>,
) -> Result<Done, Refusal> {
    let Some(clients) = allow else { return set_and_share(node, name, change, sharing).await };
    security::check_clients(node, clients.keys()).await?;
    if change == SettingsChange::default() && sharing.is_none() {
        return security::allow(node, name, clients).await;
    }
    let set = set_and_share(node, name, change, sharing).await?;
    let but = |why| format!("{}. Its clients were not changed: {why}", set.text);
    let allowed = security::allow(node, name, clients).await.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", set.text, allowed.text), ..allowed })
}

async fn set_and_share(
    node: &Arc<Node>,
    name: &str,
    change: SettingsChange,
    sharing: Option<SharingWord>,
) -> Result<Done, Refusal> {
    // Sharing may be refused because of clients that are connected, settings only for what they are: that can be told
    // before.
    if let Some(op) = command(&node.state(), name, change)? {
        judge(&node.state(), node.me(), op)?;
    }
    let Some(sharing) = sharing else { return set_settings(node, name, change).await };
    let shared = clients::share(node, name, sharing).await?;
    let set = set_settings(node, name, change).await;
    let but = |why| format!("{}. Its settings were not changed: {why}", shared.text);
    let set = set.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", set.text, shared.text), ..set })
}

async fn set_settings(node: &Arc<Node>, name: &str, change: SettingsChange) -> Result<Done, Refusal> {
    let state = node.state();
    let record = find(&state, name)?;
    let (id, settings) = (record.id, change.of(record.settings));
    let Some(op) = command(&state, name, change)? else {
        return Ok(done(node, id, format!("volume {name} has these settings already")));
    };
    submit(node, op).await?;
    if !wait_for(node, id, CHANGE_TIMEOUT, |v| v.settings == settings).await {
        return Err(not_shown(name, "the change of settings"));
    }
    let text = format!("volume {name} has its new settings: {}", render::settings(&settings.into()));
    node.events.record(Some(name), NewEvent::new("settings_changed", text.clone()));
    Ok(done(node, id, text))
}

/// What makes the change; nothing if all is set already.
fn command(state: &ClusterState, name: &str, change: SettingsChange) -> Result<Option<ClusterOp>, Refusal> {
    let record = find(state, name)?;
    let (volume, expected_epoch, settings) = (record.id, record.epoch, change.of(record.settings));
    let op = ClusterOp::ChangeSettings { volume, expected_epoch, settings };
    Ok((settings != record.settings).then_some(op))
}

/// Fails if the cluster would refuse a command now, which fits the volume as it is.
fn judge(state: &ClusterState, me: Member, op: ClusterOp) -> Result<(), Refusal> {
    let request = RequestId { node: me.node, incarnation: me.incarnation, volume: None, number: u64::MAX };
    let next = LogIndex(state.applied.0 + 1);
    match apply(&mut state.clone(), next, Command { request, only_under: None, op }) {
        Applied::Refused(why) => Err(RefusalKind::Invalid.with(why)),
        _ => Ok(()),
    }
}
