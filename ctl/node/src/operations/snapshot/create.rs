//! `snapshot create`: reserves snapshot space if need be, and tries to make the point until a failover has passed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::request::SnapshotCreate;
use blkrepl_api::snapshots::text;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_host::random::random_id;
use blkrepl_membership::cluster::lookup::{check_level, check_open};
use blkrepl_membership::events::{NewEvent, wall_seconds};
use blkrepl_snapshots::{NewPoint, Origin, PointId};

use super::cut::{cut, settle};
use super::delete::remove;
use super::find_volumes;
use super::freeze::{frozen, parts};
use super::list::snapshots_of;
use super::primary::FAILOVER_TIMEOUT;
use super::standby::keep_recovery;
use crate::operations::Operations;
use crate::operations::failover::{RETRY_INTERVAL, may_pass};
use crate::operations::outcome::done;
use crate::operations::volume::snapshot_space;

/// The longest pause between two attempts. Each attempt may hold writes, so the pause grows.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Makes a snapshot or bookmark. A request with an id may be repeated.
pub(crate) async fn create(ops: &Arc<Operations>, request: &SnapshotCreate) -> Result<Done, Refusal> {
    let state = ops.state();
    let volumes = find_volumes(&state, &request.volumes, &request.name)?;
    if request.origin == Origin::Mirror {
        return Err(Refusal::invalid("only a mirror makes points of the origin `mirror`"));
    }
    if request.pin {
        check_level(&state, Level::STORE_2, "pin snapshots")?;
        if request.bookmark {
            return Err(Refusal::invalid("a bookmark keeps no content, and needs no pin"));
        }
    }
    let mut mirrors = volumes.iter().filter_map(|volume| state.mirror_of(volume.id));
    if let Some((name, _)) = mirrors.find(|(_, mirror)| mirror.role.is_standby()) {
        return keep_recovery(ops, name, &volumes, request).await;
    }
    // The volumes may be about to take a pass, of which a late cut would hold a part.
    let is_closed = |volume: &&&VolumeRecord| {
        state.mirror_of(volume.id).is_some_and(|(_, mirror)| !mirror.role.keeps_writers())
    };
    volumes.iter().filter(is_closed).try_for_each(|volume| check_open(&state, volume))?;
    // Refuse before any space is reserved.
    check_whole(&volumes, request)?;
    if request.freeze {
        parts(&state, &volumes, &request.name)?;
    }
    let (mut lines, again) = reserve_missing_space(ops, &volumes).await?;
    // A backup shows the steps on its way, but not the last answer, which only names its snapshot.
    if again || request.origin == Origin::Backup && !lines.is_empty() {
        return Ok(done(&ops.cluster, volumes[0].id, lines.join("\n")).going());
    }
    // The records have their snapshot space now.
    let state = ops.state();
    let volumes = find_volumes(&state, &request.volumes, &request.name)?;
    let id = request.id.map_or_else(|| random_id().map(PointId), Ok).map_err(Refusal::failed)?;
    let hook_failure = make(ops, &volumes, request, id, None).await?;
    let kind = if request.bookmark { "bookmark" } else { "snapshot" };
    let text = format!("made {kind} {}@{}", request.volumes.join(","), request.name);
    // A schedule would push all other events out of the ring.
    if request.origin != Origin::Schedule {
        for volume in &volumes {
            ops.events.record(Some(&volume.name), NewEvent::new(EventKind::SnapshotCreated, text.clone()));
        }
    }
    if let Some(failure) = hook_failure {
        return Err(failure.reworded(|why| format!("{text}, but then a hook failed: {why}")));
    }
    lines.push(text);
    Ok(done(&ops.cluster, volumes[0].id, lines.join("\n")))
}

/// Reserves snapshot space for the volumes that have none. Returns a line for each of them, and whether the request
/// must be repeated because a reservation goes on.
pub(crate) async fn reserve_missing_space(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
) -> Result<(Vec<String>, bool), Refusal> {
    let mut lines = Vec::new();
    let mut again = false;
    for volume in volumes {
        if volume.geometry.store().is_none() {
            let step = snapshot_space::reserve(ops, volume, None).await?;
            again |= step.again;
            lines.push(step.text);
        }
    }
    Ok((lines, again))
}

fn check_whole(volumes: &[&VolumeRecord], request: &SnapshotCreate) -> Result<(), Refusal> {
    // `snapshot receive` makes its snapshot before it finishes the volume, and a restore in place before it writes.
    volumes
        .iter()
        .filter(|volume| request.origin != Origin::Received && volume.before_restore() != Some(&request.name))
        .try_for_each(|volume| volume.check_finished())?;
    Ok(())
}

/// Makes attempts until all volumes have the point. After a failure none has it, or the refusal says otherwise.
/// Returns the failure of a hook that ran after the point was made.
pub(crate) async fn make(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
    request: &SnapshotCreate,
    id: PointId,
    transient_since: Option<PointId>,
) -> Result<Option<Refusal>, Refusal> {
    check_whole(volumes, request)?;
    let give_up = Instant::now() + FAILOVER_TIMEOUT;
    let mut pause = RETRY_INTERVAL;
    loop {
        match count_made(ops, volumes, &request.name, id).await? {
            0 => {}
            made if made == volumes.len() => return Ok(None),
            // An interrupted request has left a part of the group. The rest would be of a later instant.
            _ => remove(&ops.cluster, volumes, id, false).await?,
        }
        let settled = settle(&ops.cluster, volumes).await;
        let point = NewPoint {
            id,
            name: request.name.clone(),
            time: request.time.unwrap_or_else(wall_seconds),
            origin: request.origin,
            group: u16::try_from(volumes.len()).map_err(Refusal::invalid)?,
            keeps_content: !request.bookmark,
            transient_since,
            is_pinned: request.pin,
        };
        let cut = cut(&ops.cluster, volumes, &point);
        let made = match settled {
            Ok(()) if request.freeze => frozen(ops, volumes, &request.name, cut).await,
            Ok(()) => cut.await.map(|()| None),
            Err(why) => Err(why),
        };
        let Err(refusal) = made else { return made };
        let goes_on = may_pass(&refusal) && Instant::now() < give_up;
        // A single point is good whenever it was cut, unless its file systems had to be frozen then.
        let may_stay = goes_on && volumes.len() == 1 && !request.freeze;
        if !may_stay && let Err(why) = remove(&ops.cluster, volumes, id, false).await {
            return Err(RefusalKind::Uncertain.with(format!(
                "{}@{} may have been made, or a part of it: {why}. `blkrepl snapshot list` will show it",
                request.volumes.join(","),
                request.name
            )));
        }
        if !goes_on {
            return Err(refusal.reworded(|why| format!("no snapshot was made: {why}")));
        }
        // Two groups with common volumes can make each other's holds lapse, so they must not retry in step.
        let spread = u32::from(id.0.to_le_bytes()[0]);
        tokio::time::sleep(pause + pause * spread / 256).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// How many of the volumes have the point already. Fails if another point has its name or its id, and during a
/// rollback.
async fn count_made(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
    name: &str,
    id: PointId,
) -> Result<usize, Refusal> {
    let mut made = 0;
    for snapshots in snapshots_of(ops, volumes).await? {
        if let Some(rollback) = &snapshots.rollback {
            return Err(RefusalKind::InUse.with(text::rollback(&snapshots.volume, rollback)));
        }
        for point in snapshots.points.iter().filter(|point| point.id == id || point.name == name) {
            if point.id != id || point.name != name || usize::from(point.group) != volumes.len() {
                let taken = format!("{}@{}", snapshots.volume, point.name);
                return Err(RefusalKind::Exists.with(format!(
                    "{taken} exists; choose another name, or delete it first with `blkrepl snapshot delete {taken}`"
                )));
            }
            made += 1;
        }
    }
    Ok(made)
}
