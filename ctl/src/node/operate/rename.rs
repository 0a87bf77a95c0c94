//! Another name for a volume. No file moves: nodes know a volume's files by the name that it was created with. So a
//! rename is one change of cluster state, and a node that was away has nothing to make up for.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::{ClusterOp, ClusterState, Level, VolumeRecord};

use super::{check_level, done, find, no_quorum, release, submit};
use crate::admin::events::NewEvent;
use crate::admin::{Done, Refusal, RefusalKind};
use crate::config::check_name;
use crate::node::daemon::Node;

/// How long the connections of a client may take to end that has just left.
const CLOSING_PATIENCE: Duration = Duration::from_secs(1);

/// The volumes that had this name until they were renamed last.
pub(super) fn from<'a>(state: &'a ClusterState, name: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
    state.volumes.values().filter(move |volume| volume.formerly.as_deref() == Some(name))
}

/// Renames a volume that nobody uses: a client would look for it under the old name. May be repeated.
pub(super) async fn rename(node: &Arc<Node>, volume: &str, to: &str) -> Result<Done, Refusal> {
    check_name(to).map_err(|why| RefusalKind::Invalid.with(why))?;
    let state = node.state();
    if state.volume_by_name(volume).is_none()
        && let Some(renamed) = from(&state, volume).find(|renamed| renamed.name == to)
    {
        // This was cut short after it had taken effect.
        return Ok(done(node, renamed.id, told(renamed.home(), volume, to)));
    }
    let record = find(&state, volume)?;
    if volume == to {
        return Ok(done(node, record.id, format!("volume {to} has that name")));
    }
    if state.volume_by_name(to).is_some() {
        return Err(RefusalKind::Exists.with(format!("a volume named '{to}' exists; choose another name")));
    }
    check_level(&state, Level::REPLACING, "rename a volume")?;
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    release::check_unused(node, record, CLOSING_PATIENCE).await?;
    let (from, to_name) = (volume.to_owned(), to.to_owned());
    submit(node, ClusterOp::RenameVolume { volume: record.id, from, to: to_name }).await?;
    let text = told(record.home(), volume, to);
    node.events.record(Some(to), NewEvent::new("renamed", text.clone()));
    Ok(done(node, record.id, text))
}

/// What was done, and what else has the old name.
fn told(home: &str, from: &str, to: &str) -> String {
    format!(
        "volume {from} is named {to} now. Its files and its section of node.toml keep the name {home}. Clients have \
         to use the new name: `blkrepl map {to}`, blkrepl-map@{to}.service"
    )
}
