//! A volume's snapshots and its schedule, as the status shows them: a few figures each, and their lines of text.

use blkrepl_cluster::history::EntryKind;
use blkrepl_cluster::{ClusterState, Schedule, VolumeRecord};
use blkrepl_snapshots::{Inventory, Origin, Point, PointId, PointKind, Rollback};
use serde::{Deserialize, Serialize};

use crate::size::bytes;
use crate::time::span;

/// How the name of the snapshot begins that keeps what a restore in place has replaced.
pub const BEFORE_RESTORE: &str = "before-restore-";
/// Snapshot space counts as low from this percentage of its room on.
const LOW_PERCENT_MIN: u64 = 80;
/// Snapshot space that is low stays so down to this percentage, so that the finding does not flap.
const STILL_LOW_PERCENT_MIN: u64 = 70;
/// An eviction under a schedule counts as recent for this long, or for two of the schedule's periods.
const RECENT_SECONDS_MIN: u64 = 86_400;
/// So many snapshots are named in a summary.
const RECENT_MAX: usize = 6;
/// The seconds by which the clocks of two nodes may differ.
const CLOCK_SKEW_MAX: u64 = 300;

/// The snapshot space of a volume, and what it holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SnapshotStatus {
    /// The size of the snapshot space.
    pub space_bytes: u64,
    /// The space is so full that the oldest snapshot may soon be evicted.
    pub is_low: bool,
    /// What it holds; `null` while no primary says so.
    pub points: Option<PointsSummary>,
}

/// What a primary reports of its snapshots and bookmarks. Its size does not depend on their number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointsSummary {
    /// The number of snapshots.
    pub snapshots: usize,
    /// The number of bookmarks, with the evicted snapshots.
    pub bookmarks: usize,
    /// The number of bookmarks that were snapshots until the space was full or damaged, without those of a mirror.
    pub evicted: usize,
    /// The bytes that points take.
    pub used_bytes: u64,
    /// The bytes that points may take before the oldest snapshot is evicted.
    pub room_bytes: u64,
    /// Further writes can make the present snapshots need more than the room.
    pub may_fill: bool,
    /// The newest snapshot.
    pub newest: Option<DatedPoint>,
    /// The newest whole snapshots that an operator can return to, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent: Vec<DatedPoint>,
    /// The name of the snapshot that is evicted next.
    pub next_evicted: Option<String>,
    /// The name of the newest snapshot that was evicted, and not pinned.
    pub last_evicted: Option<String>,
    /// The name of the newest snapshot that was evicted although it was pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_pinned: Option<String>,
    /// The name of the newest snapshot of which a part cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_damaged: Option<String>,
    /// When a schedule last made a point, in seconds since 1970.
    pub last_scheduled: Option<u64>,
    /// The rollback that is under way.
    pub rollback: Option<Rollback>,
}

/// A snapshot and its age.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DatedPoint {
    /// Its name.
    pub name: String,
    /// Its id, which the snapshots of one instant share; `null` from a node of an earlier release.
    #[serde(default)]
    pub id: Option<PointId>,
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// The seconds since then.
    pub age_s: u64,
}

/// The schedule that takes a volume's snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ScheduleStatus {
    /// Its retention, such as `24x1h,7x1d`.
    pub keep: String,
    /// The names of its other volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
    /// The time from one snapshot to the next, such as `1h`.
    pub every: String,
    /// The next snapshot should have been made by now. False while the snapshots are not known.
    pub is_overdue: bool,
    /// The seconds since a recent eviction, if neither the space nor the schedule was changed since. A schedule deletes
    /// its evicted snapshots, so the points do not tell of them for long.
    pub evicted_age_s: Option<u64>,
}

/// True of a time that only a clock explains which has stepped. It must not keep anything from being overdue.
pub fn is_in_future(time: u64, now: u64) -> bool {
    time > now.saturating_add(CLOCK_SKEW_MAX)
}

impl PointsSummary {
    /// Sums up an inventory. `now` is in seconds since 1970.
    pub fn of(inventory: &Inventory, now: u64) -> Self {
        let all = || inventory.points.iter().map(|listed| &listed.point);
        let of_kind = |kind| all().filter(move |point| point.kind == kind);
        let snapshots = || of_kind(PointKind::Snapshot);
        // A mirror makes room for the snapshot that it needs, and deletes its other points itself.
        let is_operators = |point: &&Point| point.origin != Origin::Mirror;
        let evicted = || of_kind(PointKind::Evicted).filter(is_operators);
        let is_target = |point: &Point| inventory.rollback.as_ref().is_some_and(|to| to.name == point.name);
        let dated = |point: &Point| DatedPoint {
            name: point.name.clone(),
            id: Some(point.id),
            time: point.time,
            age_s: now.saturating_sub(point.time),
        };
        let whole =
            inventory.points.iter().filter(|listed| listed.lost_bytes == 0).map(|listed| &listed.point);
        let lasts = |point: &&Point| point.kind == PointKind::Snapshot && point.origin != Origin::Backup;
        let is_advisable =
            |point: &&Point| !point.name.starts_with(BEFORE_RESTORE) && !is_in_future(point.time, now);
        let whole = Vec::from_iter(whole.filter(is_operators).filter(lasts).filter(is_advisable));
        // No snapshot needs more than a whole copy of the volume.
        let left = |listed: &blkrepl_snapshots::ListedPoint| match listed.point.kind {
            PointKind::Snapshot => listed.point.size.saturating_sub(listed.kept_bytes),
            PointKind::Bookmark | PointKind::Evicted => 0,
        };
        let most = inventory.points.iter().map(left).fold(inventory.used_bytes, u64::saturating_add);
        Self {
            snapshots: snapshots().count(),
            bookmarks: all().count() - snapshots().count(),
            evicted: evicted().count(),
            used_bytes: inventory.used_bytes,
            room_bytes: inventory.room_bytes,
            may_fill: most > inventory.room_bytes,
            newest: snapshots().next_back().map(dated),
            recent: whole[whole.len().saturating_sub(RECENT_MAX)..].iter().copied().map(dated).collect(),
            next_evicted: snapshots()
                .filter(is_operators)
                .filter(|point| !is_target(point))
                .min_by_key(|point| point.is_pinned)
                .map(|point| point.name.clone()),
            last_evicted: evicted().rfind(|point| !point.is_pinned).map(|point| point.name.clone()),
            lost_pinned: evicted().rfind(|point| point.is_pinned).map(|point| point.name.clone()),
            last_damaged: (inventory.points.iter().rfind(|listed| listed.lost_bytes > 0))
                .map(|listed| listed.point.name.clone()),
            last_scheduled: all()
                .filter(|point| point.origin == Origin::Schedule)
                .map(|point| point.time)
                .filter(|time| !is_in_future(*time, now))
                .max(),
            rollback: inventory.rollback.clone(),
        }
    }

    /// How much of the room is used.
    pub fn percent(&self) -> u64 {
        (self.used_bytes.saturating_mul(100) / self.room_bytes.max(1)).min(100)
    }
}

impl SnapshotStatus {
    /// The status of a snapshot space. `was_low`: the cluster has on record that it is low.
    pub fn of(
        space_bytes: u64,
        points: Option<PointsSummary>,
        was_low: bool,
        schedule: Option<&ScheduleStatus>,
    ) -> Self {
        let least = match (was_low, schedule.and_then(|schedule| schedule.evicted_age_s)) {
            (false, _) => LOW_PERCENT_MIN,
            (true, None) => STILL_LOW_PERCENT_MIN,
            // What an eviction has freed, the schedule fills again.
            (true, Some(_)) => 0,
        };
        let is_low = points.as_ref().map_or(was_low, |points| {
            points.next_evicted.is_some()
                && (points.may_fill || schedule.is_some())
                && points.percent() >= least
        });
        Self { space_bytes, is_low, points }
    }

    /// True if a primary has said that the newest snapshot, if any, has another name.
    pub fn has_other_newest(&self, name: &str) -> bool {
        self.points.as_ref().is_some_and(|points| points.newest.as_ref().is_none_or(|it| it.name != name))
    }

    /// The rollback that is under way.
    pub fn rollback(&self) -> Option<&Rollback> {
        self.points.as_ref()?.rollback.as_ref()
    }

    /// One line, such as "snapshots: 3, the newest is mon, made 5 min ago; space: 12 MiB of 90 MiB used".
    pub fn line(&self) -> String {
        let Some(points) = &self.points else {
            return format!("snapshots: not reported by a primary; space: {}", bytes(self.space_bytes));
        };
        let mut line = match &points.newest {
            Some(DatedPoint { name, age_s, .. }) => {
                format!("snapshots: {}, the newest is {name}, made {} ago", points.snapshots, span(*age_s))
            }
            None => "snapshots: none".into(),
        };
        if points.bookmarks > 0 {
            line += &format!("; bookmarks: {}", points.bookmarks);
        }
        if points.evicted > 0 {
            line += &format!(" ({} evicted)", points.evicted);
        }
        format!("{line}; space: {} of {} used", bytes(points.used_bytes), bytes(points.room_bytes))
    }

    /// The same for a table, such as "3, 13% full".
    pub fn cell(&self) -> String {
        let known = |points: &PointsSummary| format!("{}, {}% full", points.snapshots, points.percent());
        self.points.as_ref().map_or_else(|| "?".into(), known)
    }
}

impl ScheduleStatus {
    /// The status of a volume's schedule, if it has one. `now` is in seconds since 1970.
    pub fn of(
        state: &ClusterState,
        volume: &VolumeRecord,
        points: Option<&PointsSummary>,
        now: u64,
    ) -> Option<Self> {
        let schedule = state.schedule_of(volume.id)?;
        let since = if is_in_future(schedule.since, now) { 0 } else { schedule.since };
        let due = Schedule { since, ..schedule.clone() }
            .overdue_at(points.and_then(|points| points.last_scheduled));
        let is_known = points.is_some() || volume.geometry.store().is_none();
        let entries = state.history.after(0).map(|(_, entry)| entry);
        let last = entries
            .filter(|entry| {
                matches!(entry.kind, EntryKind::SnapshotEvicted | EntryKind::SnapshotSpaceChanged)
            })
            .filter(|entry| entry.name.as_ref() == Some(&volume.name))
            .last();
        let evicted =
            last.filter(|entry| entry.kind == EntryKind::SnapshotEvicted).map(|entry| entry.time_ms / 1000);
        let age = evicted.filter(|time| *time >= schedule.since).map(|time| now.saturating_sub(time));
        Some(Self {
            keep: schedule.keep.to_string(),
            with: state.scheduled_names(schedule).into_iter().filter(|name| *name != volume.name).collect(),
            every: schedule.keep.interval_text(),
            is_overdue: is_known && now > due,
            evicted_age_s: age.filter(|age| *age < RECENT_SECONDS_MIN.max(2 * schedule.keep.interval())),
        })
    }

    /// One line, such as "schedule: every 1h, keeps 24x1h,7x1d".
    pub fn line(&self) -> String {
        let late = if self.is_overdue { "; the next snapshot is overdue" } else { "" };
        format!("schedule: every {}, keeps {}{late}", self.every, self.keep)
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::fixture::{Cluster, VOL};
    use blkrepl_cluster::history::Entry;
    use blkrepl_core::types::Store;

    use super::*;
    use crate::fixture::inventory;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_summary_counts_each_kind_and_names_the_ends() {
        use PointKind::{Bookmark, Evicted, Snapshot};
        let mut all = inventory(&[Evicted, Evicted, Snapshot, Snapshot, Snapshot, Bookmark], 12 * MIB);
        all.points[3].point.origin = Origin::Schedule;
        let points = PointsSummary::of(&all, 700);
        assert_eq!(
            (points.next_evicted.as_deref(), points.last_evicted.as_deref()),
            (Some("p2"), Some("p1"))
        );
        assert_eq!(points.last_scheduled, Some(300));
        let status = SnapshotStatus::of(111 * MIB, Some(points), false, None);
        assert_eq!(
            status.line(),
            "snapshots: 3, the newest is p4, made 5 min ago; bookmarks: 3 (2 evicted); space: 12 MiB of 100 MiB used"
        );
        assert_eq!(status.cell(), "3, 12% full");
        all.rollback = Some(Rollback { name: "p2".into(), done_bytes: 0, total_bytes: 1, is_stuck: false });
        assert_eq!(
            PointsSummary::of(&all, 0).next_evicted.as_deref(),
            Some("p3"),
            "a rollback keeps its target"
        );
        let full = PointsSummary::of(&inventory(&[Snapshot; blkrepl_snapshots::POINTS_MAX], MIB), 0);
        assert!(serde_json::to_string(&full).unwrap().len() < 1000);
    }

    #[test]
    fn space_is_low_only_if_a_snapshot_can_be_evicted_and_stays_low_for_a_while() {
        let is_low = |all: &Inventory, was_low, is_scheduled: bool| {
            let schedule = is_scheduled.then(crate::fixture::schedule);
            SnapshotStatus::of(0, Some(PointsSummary::of(all, 0)), was_low, schedule.as_ref()).is_low
        };
        for (mib, begins, stays) in
            [(69, false, false), (70, false, true), (79, false, true), (80, true, true)]
        {
            let all = inventory(&[PointKind::Snapshot], mib * MIB);
            assert_eq!([false, true].map(|was_low| is_low(&all, was_low, false)), [begins, stays], "{mib}");
        }
        assert!(!is_low(&inventory(&[PointKind::Bookmark], 99 * MIB), true, true));
        // The room holds the whole volume, so only a further snapshot can fill it.
        let mut whole = inventory(&[PointKind::Snapshot], 90 * MIB);
        whole.points[0].point.size = 95 * MIB;
        whole.points[0].kept_bytes = 90 * MIB;
        assert_eq!([false, true].map(|is_scheduled| is_low(&whole, false, is_scheduled)), [false, true]);
        assert_eq!(
            [false, true].map(|was_low| SnapshotStatus::of(0, None, was_low, None).is_low),
            [false, true]
        );
    }

    #[test]
    fn a_schedule_is_overdue_only_for_certain_and_remembers_an_eviction_until_something_is_changed() {
        let mut state = Cluster::pair().state;
        let mut volume = state.volumes[&VOL].clone();
        assert_eq!(ScheduleStatus::of(&state, &volume, None, 0), None);
        let keep = "24x1h".parse().unwrap();
        state.schedules.push(Schedule { service: None, volumes: vec![VOL], keep, freeze: false, since: 100 });
        assert!(ScheduleStatus::of(&state, &volume, None, 9000).unwrap().is_overdue, "it has no space");
        volume.geometry = volume.geometry.with_store(Some(Store { id: 1, size: 8 * MIB }));
        let points = PointsSummary { last_scheduled: Some(1000), ..PointsSummary::default() };
        let of = |state: &ClusterState, points, now| ScheduleStatus::of(state, &volume, points, now).unwrap();
        assert_eq!([4900, 4901].map(|now| of(&state, Some(&points), now).is_overdue), [false, true]);
        assert!(!of(&state, None, 9000).is_overdue, "its snapshots are not known");
        for (kind, name, time, age) in [
            (EntryKind::SnapshotEvicted, "vol0", 99, None),
            (EntryKind::SnapshotEvicted, "vol0", 200, Some(800)),
            (EntryKind::SnapshotSpaceChanged, "other", 300, Some(800)),
            (EntryKind::SnapshotSpaceChanged, "vol0", 300, None),
            (EntryKind::SnapshotEvicted, "vol0", 400, Some(600)),
        ] {
            let node = String::new();
            let name = Some(name.into());
            let text = String::new();
            state.history.push(Entry { time_ms: time * 1000, kind, node, name, text });
            assert_eq!(of(&state, None, 1000).evicted_age_s, age, "{kind:?} at {time}");
        }
        assert_eq!(of(&state, None, 400 + 86_400).evicted_age_s, None);
        let freed = Some(PointsSummary::of(&inventory(&[PointKind::Snapshot], MIB), 0));
        assert!(SnapshotStatus::of(0, freed, true, Some(&of(&state, None, 1000))).is_low);
    }
}
