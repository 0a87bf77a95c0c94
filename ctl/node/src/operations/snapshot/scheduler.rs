//! The turn of a snapshot schedule, on the leader.
//!
//! A snapshot is named after its period, and a catalog refuses a name twice. So each period gets one snapshot, even
//! while two nodes believe that they lead. Only the present period is ever due, so nothing piles up in an outage.

use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_api::protection::is_in_future;
use blkrepl_api::request::SnapshotCreate;
use blkrepl_api::verify::date;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{Retention, Schedule, VolumeRecord};
use blkrepl_membership::events::NewEvent;
use blkrepl_snapshots::{Origin, Point, PointId, PointKind};

use super::create::create;
use super::delete::remove;
use super::list::inventory;
use crate::operations::Operations;
use crate::operations::poll::until_done;

fn is_in_force(ops: &Operations, schedule: &Schedule) -> bool {
    ops.cluster.leads() && ops.state().schedules.contains(schedule)
}

/// Does the turn of a schedule for a period. A failure gets an event, unless it is the one that was `told` last.
pub(crate) async fn run(
    ops: &Arc<Operations>,
    schedule: &Schedule,
    period: u64,
    told: Option<Refusal>,
) -> Result<(), Refusal> {
    let Err(why) = turn(ops, schedule, &name_at(&schedule.keep, period)).await else { return Ok(()) };
    if told.as_ref() != Some(&why) {
        let names = ops.state().scheduled_names(schedule);
        let text = format!("the schedule of {} has failed, and tries again: {why}", names.join(","));
        for name in &names {
            ops.events.record(Some(name), NewEvent::new(EventKind::ScheduleFailed, text.clone()));
        }
    }
    Err(why)
}

/// The name of the snapshot for the period in which `time` lies, such as `auto-2026-03-01T14-00Z`. It is as precise as
/// the periods need.
fn name_at(keep: &Retention, time: u64) -> String {
    let start = date(keep.period_start(time)).replace(':', "-");
    match keep.interval() {
        seconds if seconds % 86_400 == 0 => format!("auto-{}", &start[..10]),
        seconds if seconds % 60 == 0 => format!("auto-{}Z", &start[..16]),
        _ => format!("auto-{start}"),
    }
}

/// The name for this period. If the clock has gone back, the period may have a snapshot from its first time round.
fn free_name(name: &str, points: &[Point], now: u64) -> String {
    let has_gone_back =
        points.iter().any(|point| point.origin == Origin::Schedule && is_in_future(point.time, now));
    if has_gone_back { format!("{name}-again") } else { name.into() }
}

/// Takes the snapshot `name` unless it exists, and prunes.
async fn turn(ops: &Arc<Operations>, schedule: &Schedule, name: &str) -> Result<(), Refusal> {
    let state = ops.state();
    let volumes: Vec<&VolumeRecord> =
        schedule.volumes.iter().filter_map(|id| state.volumes.get(id)).collect();
    let points = points_of(ops, &volumes).await?;
    // That may have waited for a failover.
    if !is_in_force(ops, schedule) || name_at(&schedule.keep, wall_ms() / 1000) != name {
        return Ok(());
    }
    let name = &free_name(name, &points, wall_ms() / 1000);
    let taken = take(ops, schedule, &volumes, &points, name).await;
    // Prune after a failure, too: the catalog may be full. An operator may have changed the retention meanwhile.
    let points = points_of(ops, &volumes).await?;
    for id in surplus(&schedule.keep, &points, wall_ms() / 1000) {
        // A later turn deletes a snapshot that a clone still has to read.
        let is_free = volumes.iter().all(|volume| ops.state().check_not_copied(volume.id, Some(id)).is_ok());
        if is_free && is_in_force(ops, schedule) {
            let removed = remove(&ops.cluster, &volumes, id, false).await;
            if let Err(why) = removed {
                return taken.and(Err(why.reworded(|why| format!("an old snapshot was not deleted: {why}"))));
            }
        }
    }
    taken
}

/// The points of all volumes. A point of a group is there once for each volume.
async fn points_of(ops: &Arc<Operations>, volumes: &[&VolumeRecord]) -> Result<Vec<Point>, Refusal> {
    let mut all = Vec::new();
    for volume in volumes {
        all.extend(inventory(ops, volume).await?.points.into_iter().map(|listed| listed.point));
    }
    Ok(all)
}

async fn take(
    ops: &Arc<Operations>,
    schedule: &Schedule,
    volumes: &[&VolumeRecord],
    points: &[Point],
    name: &str,
) -> Result<(), Refusal> {
    let named: Vec<&Point> = points.iter().filter(|point| point.name == name).collect();
    let is_ours =
        |point: &&Point| point.origin == Origin::Schedule && usize::from(point.group) == volumes.len();
    if let Some(first) = named.first() {
        if named.len() == volumes.len() || !named.iter().all(is_ours) {
            return Ok(());
        }
        // A leader has died between the cuts of a group [P12].
        remove(&ops.cluster, volumes, first.id, false).await?;
    }
    let request = SnapshotCreate {
        volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        name: name.into(),
        freeze: schedule.freeze,
        origin: Origin::Schedule,
        ..SnapshotCreate::default()
    };
    // A volume that has lost its snapshot space gets some again, which takes several steps.
    let step = || async { Ok(create(ops, &request).await?.again && is_in_force(ops, schedule)) };
    match until_done(step).await {
        // Look again: an earlier leader was quicker, or has left a part of the group.
        Err(refusal) if refusal.kind == RefusalKind::Exists => {
            let points = points_of(ops, volumes).await?;
            let is_whole = points.iter().filter(|point| point.name == name).count() == volumes.len();
            if is_whole { Ok(()) } else { Err(refusal) }
        }
        created => created,
    }
}

/// The points to delete: a schedule's snapshots that `keep` does not keep, and those that no volume has the content of
/// any more. One decision holds for all volumes, so that groups stay whole.
fn surplus(keep: &Retention, points: &[Point], now: u64) -> Vec<PointId> {
    // A bookmark or a pin was an operator's choice.
    let is_spared = |id| {
        points.iter().any(|point| point.id == id && (point.kind == PointKind::Bookmark || point.is_pinned))
    };
    let scheduled = || points.iter().filter(|point| point.origin == Origin::Schedule && !is_spared(point.id));
    let snapshots = scheduled().filter(|point| point.kind == PointKind::Snapshot);
    // By name: volumes that had separate schedules have a snapshot each for a period.
    let times: BTreeMap<&str, u64> = snapshots.map(|point| (point.name.as_str(), point.time)).collect();
    let kept = keep.keeps(&Vec::from_iter(times.values().copied()), now);
    let kept: Vec<&str> = times.into_keys().zip(kept).filter(|(_, is)| *is).map(|(name, _)| name).collect();
    let mut ids: Vec<_> =
        scheduled().filter(|point| !kept.contains(&point.name.as_str())).map(|p| p.id).collect();
    ids.sort();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep(text: &str) -> Retention {
        text.parse().unwrap()
    }

    #[test]
    fn a_name_tells_the_beginning_of_its_period() {
        // Friday, 16 February 2024, 10:17:05.
        for (text, name) in [
            ("9x2s", "auto-2024-02-16T10-17-04Z"),
            ("7x1d,24x1h", "auto-2024-02-16T10-00Z"),
            ("7x1d", "auto-2024-02-16"),
            ("4x1w", "auto-2024-02-12"),
            ("4x1mo", "auto-2024-02-01"),
        ] {
            assert_eq!(name_at(&keep(text), 1_708_078_625), name);
        }
    }

    #[test]
    fn only_a_schedules_old_and_evicted_snapshots_are_deleted_unless_they_are_pinned() {
        use Origin::{Backup, Manual, Received, Schedule};
        use PointKind::{Bookmark, Evicted, Snapshot};
        let points = [
            (0, Schedule, Snapshot),
            (1, Manual, Snapshot),
            (2, Backup, Evicted),
            (3, Received, Snapshot),
            (4, Schedule, Bookmark),
            (5, Schedule, Snapshot),
            (5, Schedule, Snapshot),
            (6, Schedule, Evicted),
            (6, Schedule, Snapshot),
            (7, Schedule, Evicted),
            (8, Schedule, Snapshot),
            (9, Manual, Snapshot),
        ];
        let points = points.map(|(time, origin, kind): (u64, _, _)| Point {
            id: PointId(time.into()),
            name: format!("p{time}"),
            time,
            origin,
            group: 2,
            kind,
            size: 4096,
            is_pinned: time == 0,
        });
        assert_eq!(surplus(&keep("2x1s"), &points, 1000), [PointId(5), PointId(7)]);
    }

    #[test]
    fn a_schedule_goes_on_and_can_be_overdue_after_the_clock_has_gone_back() {
        let mut all = blkrepl_api::fixture::inventory(&[PointKind::Snapshot; 10], 0);
        all.points.iter_mut().for_each(|listed| listed.point.origin = Origin::Schedule);
        let points = Vec::from_iter(all.points.iter().map(|listed| listed.point.clone()));
        assert_eq!([900, 100].map(|now| free_name("auto", &points, now)), ["auto", "auto-again"]);
        assert_eq!(blkrepl_api::protection::PointsSummary::of(&all, 100).last_scheduled, Some(400));
    }
}
