//! Renames a volume. No file moves: nodes know a volume's files by the name that it was created with. So a rename is
//! one change of cluster state, and a node that was away has nothing to make up for.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_host::config::check_name;
use blkrepl_membership::cluster::lookup::{check_level, find_volume, renamed_from};
use blkrepl_membership::events::NewEvent;

use super::users::{CLOSING_TIMEOUT, check_unused};
use crate::operations::Operations;
use crate::operations::outcome::done;

/// Renames a volume that no client uses, because a client would look for it under the old name. May be repeated.
pub(crate) async fn rename(ops: &Arc<Operations>, volume: &str, to: &str) -> Result<Done, Refusal> {
    check_name(to).map_err(Refusal::invalid)?;
    let state = ops.state();
    if state.volume_by_name(volume).is_none()
        && let Some(renamed) = renamed_from(&state, volume).find(|renamed| renamed.name == to)
    {
        // An earlier rename took effect, but its command was interrupted.
        return Ok(done(&ops.cluster, renamed.id, told(renamed.file_stem(), volume, to)));
    }
    let record = find_volume(&state, volume)?;
    if volume == to {
        return Ok(done(&ops.cluster, record.id, format!("volume {to} has that name")));
    }
    if state.volume_by_name(to).is_some() {
        return Err(RefusalKind::Exists.with(format!("a volume named '{to}' exists; choose another name")));
    }
    check_level(&state, Level::REPLACING, "rename a volume")?;
    ops.cluster.check_quorum().await?;
    check_unused(&ops.cluster, record, |user| !user.is_mirror(), CLOSING_TIMEOUT).await?;
    let from = volume.to_owned();
    let to_name = to.to_owned();
    ops.cluster.submit(ClusterOp::RenameVolume { volume: record.id, from, to: to_name }).await?;
    let mut text = told(record.file_stem(), volume, to);
    let now = ops.state();
    for (name, plan) in now.plans.by_name.iter() {
        let next = now.volumes.get(&record.id).and_then(|renamed| now.planned_place(plan, renamed));
        if let Some((before, next)) =
            state.planned_place(plan, record).zip(next).filter(|(before, next)| before != next)
        {
            text += &format!(
                ". Plan {name} goes on in {next}; its backups in {before} stay until you delete them"
            );
        }
    }
    ops.events.record(Some(to), NewEvent::new(EventKind::Renamed, text.clone()));
    Ok(done(&ops.cluster, record.id, text))
}

/// The success message of a rename, which also says what keeps the old name.
fn told(home: &str, from: &str, to: &str) -> String {
    format!(
        "volume {from} is named {to} now. Its files and its section of node.toml keep the name {home}. Clients have \
         to use the new name: `blkrepl map {to}`, blkrepl-map@{to}.service"
    )
}
