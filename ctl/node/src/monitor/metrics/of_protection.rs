//! The metrics of a volume's snapshots and of its backups.

use blkrepl_api::VolumeView;
use blkrepl_api::backups::{BackupRuns, TargetStatus};
use blkrepl_api::protection::PointsSummary;

use super::sheet::{Labels, Sheet};

pub(super) fn fill(sheet: &mut Sheet, view: &VolumeView) {
    let labels = &[("volume", view.name.as_str())];
    sheet.flag(
        "unprotected",
        labels,
        !view.has_regular_backups(),
        "1 if no plan or timer backs the volume up.",
    );
    if let Some(snapshots) = &view.snapshots {
        let size = snapshots.space_bytes as f64;
        sheet.gauge("snapshot_space_bytes", labels, size, "Size of the volume's snapshot space.");
        if let Some(all) = &snapshots.points {
            points(sheet, labels, all);
        }
    }
    if let Some(status) = &view.backup {
        backup(sheet, labels, &status.runs);
        status.targets.iter().for_each(|one| target(sheet, &[labels[0], ("target", &one.place)], one));
    }
}

/// What only the primary knows.
fn points(sheet: &mut Sheet, labels: Labels<'_>, all: &PointsSummary) {
    sheet.gauge("snapshots", labels, all.snapshots as f64, "Snapshots of the volume.");
    let help = "Bookmarks of the volume, with the evicted snapshots.";
    sheet.gauge("bookmarks", labels, all.bookmarks as f64, help);
    let help = "Bookmarks that were snapshots until the snapshot space was full or damaged.";
    sheet.gauge("snapshots_evicted", labels, all.evicted as f64, help);
    sheet.gauge("snapshot_used_bytes", labels, all.used_bytes as f64, "Snapshot space that is in use.");
    let help = "Snapshot space that may be in use before the oldest snapshot is evicted.";
    sheet.gauge("snapshot_room_bytes", labels, all.room_bytes as f64, help);
    if let Some(newest) = &all.newest {
        let help = "When the newest snapshot was made.";
        sheet.gauge("snapshot_timestamp_seconds", labels, newest.time as f64, help);
    }
    if let Some(rollback) = &all.rollback {
        let left = rollback.total_bytes.saturating_sub(rollback.done_bytes) as f64;
        let help = "Bytes that a rollback has still to write; absent without one.";
        sheet.gauge("rollback_remaining_bytes", labels, left, help);
    }
}

fn backup(sheet: &mut Sheet, labels: Labels<'_>, status: &BackupRuns) {
    sheet.flag("backup_failed", labels, status.failed.is_some(), "1 if the last backup has failed.");
    if let Some(last) = &status.last {
        let help = "The instant that the last good backup holds.";
        sheet.gauge("backup_timestamp_seconds", labels, last.time as f64, help);
    }
    if let Some(interval) = status.interval_s {
        sheet.gauge("backup_interval_seconds", labels, interval as f64, "Time from one backup to the next.");
    }
}

fn target(sheet: &mut Sheet, labels: Labels<'_>, target: &TargetStatus) {
    sheet.gauge("backup_target_backups", labels, target.holding.count as f64, "Whole backups in the target.");
    if let Some(last) = &target.runs.last {
        let help = "Age of the newest whole backup in the target.";
        sheet.gauge("backup_target_age_seconds", labels, last.age_s as f64, help);
        if let Some(proven) = target.holding.proven {
            let age = (last.time + last.age_s).saturating_sub(proven);
            let help = "Time since all files of that backup were read.";
            sheet.gauge("backup_target_proven_age_seconds", labels, age as f64, help);
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::{protect, sample};

    use super::*;

    fn series(view: &VolumeView) -> Vec<String> {
        let mut sheet = Sheet::default();
        fill(&mut sheet, view);
        let text = sheet
            .text("n1")
            .unwrap()
            .replace(",target=\"/mnt/backup\"", "")
            .replace("{node=\"n1\",volume=\"vol0\"}", "");
        text.lines().filter_map(|line| line.strip_prefix("blkrepl_")).map(Into::into).collect()
    }

    #[test]
    fn a_series_exists_only_where_its_value_is_known() {
        let mut view = sample();
        assert_eq!(series(&view), ["unprotected 1.0"]);
        protect(&mut view);
        let all = [
            "backup_failed 0.0",
            "backup_interval_seconds 86400.0",
            "backup_target_age_seconds 11100.0",
            "backup_target_backups 1.0",
            "backup_target_proven_age_seconds 11100.0",
            "backup_timestamp_seconds 0.0",
            "bookmarks 0.0",
            "snapshot_room_bytes 104857600.0",
            "snapshot_space_bytes 117440512.0",
            "snapshot_timestamp_seconds 100.0",
            "snapshot_used_bytes 12582912.0",
            "snapshots 2.0",
            "snapshots_evicted 0.0",
            "unprotected 0.0",
        ];
        assert_eq!(series(&view), all);
        view.snapshots.as_mut().unwrap().points = None;
        view.backup = None;
        assert_eq!(series(&view), [all[8], "unprotected 1.0"]);
    }
}
