//! The rules for the findings about a volume's snapshots.

use super::FindingKind as K;
use crate::VolumeView;
use crate::protection::PointsSummary;
use crate::size::bytes;
use crate::time::span;

/// The kind of a finding, its text, and its advice.
pub(super) type Found = (K, String, String);

/// The findings about one volume. `has_recovery_point`: one of its snapshots is the recovery point of a mirror, which
/// is never evicted.
pub(super) fn of(volume: &VolumeView, has_recovery_point: bool) -> Vec<Found> {
    let name = &volume.name;
    let mut found = Vec::new();
    if let Some(status) = &volume.snapshots
        && let Some(points) = &status.points
    {
        let enlarge = format!("`blkrepl volume set {name} --snapshot-space {}`", doubled(status.space_bytes));
        found.extend(
            rollback(name, points)
                .into_iter()
                .chain(lost_pinned(name, points))
                .chain(damaged(volume, points)),
        );
        let lately = volume.schedule.as_ref().and_then(|schedule| schedule.evicted_age_s);
        found.extend(
            evicted(name, points, &enlarge).or_else(|| Some(evicted_lately(name, lately?, &enlarge))),
        );
        let may_evict = points.snapshots > usize::from(has_recovery_point);
        if status.is_low && may_evict {
            found.extend(low(name, points, &enlarge));
        }
    }
    if let Some(schedule) = volume.schedule.as_ref().filter(|schedule| schedule.is_overdue) {
        found.push(overdue(name, &schedule.every, volume.snapshots.is_some()));
    }
    found
}

/// Twice the size, as a command takes it.
fn doubled(space_bytes: u64) -> String {
    let mib = space_bytes.div_ceil(1 << 20) * 2;
    if mib < 1024 { format!("{mib}MiB") } else { format!("{}GiB", mib.div_ceil(1024)) }
}

fn rollback(name: &str, points: &PointsSummary) -> Option<Found> {
    let rollback = points.rollback.as_ref()?;
    let what = format!("volume {name} is not served: its rollback to {}", rollback.name);
    Some(if rollback.is_stuck {
        let text = format!("{what} cannot end, because its snapshot space is damaged");
        let advice = format!(
            "it holds a mix of old and new content; `blkrepl volume set {name} --snapshot-space none` gives up its \
             snapshots and lets clients in; then restore it from a backup"
        );
        (K::RollbackStuck, text, advice)
    } else {
        let advice = format!("wait until it has ended; `blkrepl volume show {name}` tells how far it is");
        (K::RollingBack, format!("{what} is under way"), advice)
    })
}

fn lost_pinned(name: &str, points: &PointsSummary) -> Option<Found> {
    let lost = format!("{name}@{}", points.lost_pinned.as_ref()?);
    let text =
        format!("the pinned snapshot {lost} has lost its content, because the disk was full or damaged");
    let advice = format!(
        "free some disk space, and take a new snapshot; `blkrepl snapshot delete {lost}` ends this finding"
    );
    Some((K::PinnedSnapshotLost, text, advice))
}

fn damaged(volume: &VolumeView, points: &PointsSummary) -> Option<Found> {
    let name = &volume.name;
    let text = format!("a part of the snapshot {name}@{} cannot be read", points.last_damaged.as_ref()?);
    let advice = format!(
        "{}. Otherwise delete what `blkrepl snapshot list {name}` shows as damaged",
        super::checksums::how_to_heal(volume)
    );
    Some((K::SnapshotDamaged, text, advice))
}

fn low(name: &str, points: &PointsSummary, enlarge: &str) -> Option<Found> {
    const WHY: &str = "which grows by itself only up to --snapshot-limit and while its disks have room";
    let next = points.next_evicted.as_ref()?;
    let room = bytes(points.room_bytes);
    let text = format!(
        "the snapshots of volume {name} use {}% of their room of {room}; when it is full, {name}@{next} is evicted",
        points.percent()
    );
    Some((K::SnapshotSpaceLow, text, format!("{enlarge} enlarges the space, {WHY}; or keep fewer snapshots")))
}

fn evicted(name: &str, points: &PointsSummary, enlarge: &str) -> Option<Found> {
    let last = format!("{name}@{}", points.last_evicted.as_ref()?);
    let (which, each) = match points.evicted {
        0 | 1 => (format!("snapshot {last} has lost its"), ""),
        count => {
            (format!("{count} snapshots up to {last} have lost their"), ", and the same for the others,")
        }
    };
    let text = format!("{which} content, because the snapshot space was full or damaged");
    let advice =
        format!("{enlarge} enlarges the space; `blkrepl snapshot delete {last}`{each} ends this warning");
    Some((K::SnapshotEvicted, text, advice))
}

fn evicted_lately(name: &str, age_s: u64, enlarge: &str) -> Found {
    let text = format!(
        "a snapshot of volume {name} was evicted {} ago, because the snapshot space was full",
        span(age_s)
    );
    (
        K::SnapshotEvicted,
        text,
        format!("{enlarge} enlarges the space; or let the schedule keep fewer snapshots"),
    )
}

fn overdue(name: &str, every: &str, has_space: bool) -> Found {
    let cause = if has_space { "" } else { ", and no snapshot space" };
    let text = format!("volume {name} has no scheduled snapshot from the last {every}{cause}");
    let advice = format!(
        "the schedule tries again; `blkrepl events --local` on the leader tells why it fails, and `blkrepl snapshot \
         schedule {name} --off` ends it"
    );
    (K::ScheduleOverdue, text, advice)
}
