//! The record of each volume's last backup. It serves only to show the backup's age, and to warn.

use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

/// What is known of the backups of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The last backup that has succeeded.
    pub last: Option<BackupRun>,
    /// The last backup and the reason, if it has failed.
    pub failed: Option<(BackupRun, String)>,
    /// The seconds from one backup to the next, if a backup has named them.
    pub interval_s: Option<u64>,
}

/// One run of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRun {
    /// The instant that it holds or was to hold, in seconds since 1970.
    pub time: u64,
    /// Where it was written.
    pub place: String,
}

/// A change of the record of backups. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum BackupOp {
    /// A backup has ended; with a `failure`, it has failed. Without `interval_s`, the known interval stays.
    Record { volume: VolumeId, run: BackupRun, failure: Option<String>, interval_s: Option<u64> },
    /// The volume is no longer backed up.
    Forget { volume: VolumeId },
}

impl BackupRecord {
    /// The time from which the next backup is overdue, if that is known. A backup takes time, and timers are not exact,
    /// so it may be late by half the interval.
    #[must_use]
    pub fn overdue_at(&self) -> Option<u64> {
        let (last, interval) = (self.last.as_ref()?, self.interval_s?);
        Some(last.time.saturating_add(interval).saturating_add(interval / 2))
    }
}
