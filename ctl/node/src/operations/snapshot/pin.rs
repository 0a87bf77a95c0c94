//! `snapshot pin`.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotPin;
use blkrepl_api::snapshots::check_one_instant;
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::Level;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::Origin;

use super::find_volumes;
use super::list::snapshots_of;
use super::primary::on_all;
use crate::operations::Operations;
use crate::operations::outcome::done;

/// Pins a snapshot in all of the volumes, or takes its pins away. May be repeated.
pub(crate) async fn pin(ops: &Arc<Operations>, request: &SnapshotPin) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.name;
    let is_pinned = !request.off;
    let volumes = find_volumes(&state, &request.volumes, name)?;
    check_level(&state, Level::STORE_2, "pin snapshots")?;
    let all = snapshots_of(ops, &volumes).await?;
    let mut points = Vec::new();
    for snapshots in &all {
        let point = if is_pinned { snapshots.snapshot(name) } else { snapshots.point(name) };
        points.push((snapshots.volume.as_str(), point?));
    }
    check_one_instant(&points)?;
    let names = request.volumes.join(",");
    let point = points[0].1;
    if is_pinned && matches!(point.origin, Origin::Mirror | Origin::Backup) {
        return Err(Refusal::invalid(format!(
            "{names}@{name} belongs to a mirror or a backup, which deletes it by itself; take a snapshot of your own \
             with `blkrepl snapshot create {names} --pin`"
        )));
    }
    on_all(ops, &volumes, SnapshotStep::Pin { id: point.id, is_pinned }).await?;
    let text = format!("{names}@{name} is {}", if is_pinned { "pinned" } else { "not pinned" });
    for (volume, _) in points.iter().filter(|(_, point)| point.is_pinned != is_pinned) {
        ops.events.record(Some(volume), NewEvent::new(EventKind::SettingsChanged, text.clone()));
    }
    Ok(done(&ops.cluster, volumes[0].id, text))
}
