//! Snapshots at the standby of a mirror. Its live volumes may hold half a pass, so nothing is cut there. Instead the
//! recovery point gets the wanted name, and the mirror then leaves it alone.

use std::sync::Arc;

use blkrepl_api::request::SnapshotCreate;
use blkrepl_api::snapshots::dated_name;
use blkrepl_api::verify::date;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::VolumeRecord;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_snapshots::{Origin, PointId};

use super::delete::remove;
use super::list::snapshots_of;
use super::primary::on_all;
use crate::operations::Operations;
use crate::operations::outcome::done;

/// How often a newer recovery point may replace the one that is being named.
const ATTEMPTS_MAX: usize = 5;

/// The name of a point that belongs to a mirror.
pub(crate) fn mirror_point_name(id: PointId, time: u64) -> String {
    format!("mirror-{}-{:08x}", dated_name(time), id.0 as u32)
}

/// Keeps the recovery point of the mirror `name` as the snapshot that `request` asks for.
pub(super) async fn keep_recovery(
    ops: &Arc<Operations>,
    name: &str,
    volumes: &[&VolumeRecord],
    request: &SnapshotCreate,
) -> Result<Done, Refusal> {
    if request.bookmark || !matches!(request.origin, Origin::Manual | Origin::Schedule) {
        return Err(Refusal::failed(format!(
            "this site is the standby of mirror {name}, which takes only plain snapshots; make backups and bookmarks \
             at the source, or of a copy from `blkrepl mirror test {name}`"
        )));
    }
    let label = format!("{}@{}", request.volumes.join(","), request.name);
    let mut refusal = Refusal::failed("no attempt was made");
    for _ in 0..ATTEMPTS_MAX {
        let state = ops.state();
        let mirror =
            state.mirrors.get(name).filter(|mirror| volumes.iter().all(|v| mirror.volumes.contains(&v.id)));
        let mirror =
            mirror.ok_or_else(|| Refusal::invalid(format!("name only volumes of mirror {name}, or none")))?;
        let none =
            || RefusalKind::NotInSync.with(format!("mirror {name} has no recovery point at this site yet"));
        let recovery = mirror.recovery.ok_or_else(none)?;
        for snapshots in snapshots_of(ops, volumes).await? {
            let own = snapshots.points.iter().find(|point| point.id == recovery.point);
            if let Some(kept) =
                own.filter(|point| point.origin != Origin::Mirror && point.name != request.name)
            {
                return Err(RefusalKind::Exists.with(format!(
                    "the recovery point of mirror {name} is kept as {}@{} already; the next pass brings a newer one",
                    snapshots.volume, kept.name
                )));
            }
        }
        let step =
            SnapshotStep::Rename { id: recovery.point, name: request.name.clone(), origin: request.origin };
        let mut kept = on_all(ops, volumes, step).await;
        if kept.is_ok() && request.pin {
            kept = on_all(ops, volumes, SnapshotStep::Pin { id: recovery.point, is_pinned: true }).await;
        }
        let Err(why) = kept else {
            let text = format!("kept the recovery point of {} as snapshot {label}", date(recovery.time));
            return Ok(done(&ops.cluster, volumes[0].id, text));
        };
        remove(&ops.cluster, volumes, recovery.point, false).await?;
        refusal = why;
        if ops.state().mirrors.get(name).is_none_or(|now| now.recovery == Some(recovery)) {
            break;
        }
    }
    Err(refusal.reworded(|why| format!("no snapshot was made: {why}")))
}
