//! The record of a command that gives a volume its content, such as a clone or a restore.

use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use super::VolumeRecord;
use crate::refused::Refused;

/// Stands between a volume's name and the source of its fill, in the name of an export.
pub const EXPORT_MARK: char = '#';

/// Where the content of a volume comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Fill {
    /// The identity of the content. Only a command with the same source may go on with an unfinished fill.
    pub source: PointId,
    /// The content in words, such as "a copy of db@monday".
    pub what: String,
    /// Until this is true, the volume admits only the command that fills it.
    pub is_finished: bool,
    /// In a restore in place: the name of the snapshot that keeps what the volume held before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// In an unfinished clone that the nodes make themselves: how far they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Box<CopyJob>>,
    /// In a clone or a restored copy: the id of the volume whose data this is. From feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<String>,
}

/// The work of a clone's primary, with which its successor goes on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyJob {
    /// The id of the volume that is copied.
    pub volume: String,
    /// The snapshot that is copied; `null` until the job has made it.
    pub point: Option<PointId>,
    /// The job makes the snapshot, and deletes it again.
    pub is_live: bool,
    /// All before this offset is copied and flushed.
    pub done_bytes: u64,
    /// The clone's lineage at that time. A forced promotion may have lost those bytes.
    pub lineage: String,
    /// Why the job was given up.
    pub failure: Option<String>,
}

impl Fill {
    /// A fill that has just begun.
    #[must_use]
    pub fn new(source: PointId, what: String) -> Self {
        Self { source, what, is_finished: false, before: None, job: None, original: None }
    }

    /// The export through which the command writes to `volume`.
    #[must_use]
    pub fn export(&self, volume: &str) -> String {
        format!("{volume}{EXPORT_MARK}{}", self.source)
    }

    /// The command that gives the unfinished fill of `volume` up.
    #[must_use]
    pub fn way_out(&self, volume: &str) -> String {
        match &self.before {
            Some(snapshot) => format!("blkrepl snapshot rollback {volume}@{snapshot}"),
            None => format!("blkrepl volume delete {volume}"),
        }
    }

    /// Fails until the fill of `volume` is finished.
    ///
    /// # Errors
    /// [`Refused::Unfinished`].
    pub fn check_finished(&self, volume: &str) -> Result<(), Refused> {
        let unfinished = || Refused::Unfinished {
            volume: volume.into(),
            what: self.what.clone(),
            // Only health knows whether a restore has made its snapshot, and which volumes go back together.
            way_out: if self.before.is_some() { "blkrepl health".into() } else { self.way_out(volume) },
        };
        self.is_finished.then_some(()).ok_or_else(unfinished)
    }
}

impl VolumeRecord {
    /// The fill that has begun and not ended.
    #[must_use]
    pub fn unfinished(&self) -> Option<&Fill> {
        self.fill.as_ref().filter(|fill| !fill.is_finished)
    }

    /// The job that fills the volume, unless it was given up.
    #[must_use]
    pub fn copy_job(&self) -> Option<&CopyJob> {
        self.unfinished()?.job.as_deref().filter(|job| job.failure.is_none())
    }

    /// During a restore in place: the name of the snapshot with the former content. All snapshots are whole then.
    #[must_use]
    pub fn before_restore(&self) -> Option<&str> {
        self.unfinished()?.before.as_deref()
    }

    /// Fails while the volume holds only a part of its content, and once it is retired.
    ///
    /// # Errors
    /// [`Refused::Unfinished`], [`Refused::WrongState`].
    pub fn check_finished(&self) -> Result<(), Refused> {
        self.check_not_retired()?;
        self.fill.iter().try_for_each(|fill| fill.check_finished(&self.name))
    }
}
