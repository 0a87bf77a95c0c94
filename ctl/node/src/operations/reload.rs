//! `blkrepl config reload` and SIGHUP: reads `node.toml` again, and applies what can change at run time.
//!
//! Most parts of the node read the config whenever they need a value, and so follow by themselves.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Refusal, Reloaded};
use blkrepl_host::config::live::{Activities, Changes};
use blkrepl_host::config::{self, NodeConfig};
use blkrepl_host::log::levels;
use blkrepl_host::task;
use blkrepl_membership::events::NewEvent;
use tokio::signal::unix::Signal;

use super::Operations;

/// How long the disk may take to deliver the file.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Held from the reading of the file until it is applied, so that an older content never replaces a newer one.
static RELOADING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Reloads at each signal, until the task is dropped.
pub(crate) async fn at_each(mut hangup: Signal, ops: Arc<Operations>) {
    while hangup.recv().await.is_some() {
        let _in_the_events = reload(&ops).await;
    }
}

/// Reloads, and records the outcome as an event.
pub(crate) async fn reload(ops: &Arc<Operations>) -> Result<Reloaded, Refusal> {
    let _turn = RELOADING.lock().await;
    let (file, text) = read(ops).await.inspect_err(|refusal| {
        ops.events.record(None, NewEvent::new(EventKind::ReloadFailed, refusal.text.clone()));
    })?;
    // No `await` from here on: no replica is opened between the look at the activities and the change.
    let state = ops.state();
    let me = ops.config.id;
    let busy = Activities {
        replicas: ops.volumes.open_homes(),
        runs_service: state.services.runs_on(me).next().is_some(),
        takes_services: state.services.hosts.contains(&me),
    };
    let Changes { applied, need_restart } = ops.config.apply(&file, &text, &busy);
    levels::configure(ops.config.log_levels.as_deref());
    applied.iter().filter_map(|key| key.strip_prefix("volume.")).for_each(|home| ops.volumes.relocate(home));
    let node = ops.config.name.clone();
    let file = ops.config.file.clone();
    let mut text = format!("{node} has read {} again", file.display());
    for (keys, what) in [(&applied, "Applied"), (&need_restart, "Not applied until the node restarts")] {
        if !keys.is_empty() {
            text += &format!(". {what}: {}", keys.join(", "));
        }
    }
    if applied.is_empty() && need_restart.is_empty() {
        text += ". Nothing has changed";
    }
    let kind = if need_restart.is_empty() { EventKind::Reloaded } else { EventKind::RestartNeeded };
    ops.events.record(None, NewEvent::new(kind, text.clone()));
    Ok(Reloaded { node, file, applied, need_restart, text })
}

async fn read(ops: &Operations) -> Result<(NodeConfig, String), Refusal> {
    let path = ops.config.file.clone();
    let reading = task::spawn_blocking(move || config::load_with_text(&path));
    let refusal = match tokio::time::timeout(READ_TIMEOUT, reading).await {
        Ok(Ok(Ok(read))) => return Ok(read),
        Ok(Ok(Err(error))) => Refusal::invalid(error.to_string()),
        _ => Refusal::failed(format!("{} was not read within {READ_TIMEOUT:?}", ops.config.file.display())),
    };
    Err(refusal.reworded(|why| format!("{} keeps its settings: {why}", ops.config.name)))
}
