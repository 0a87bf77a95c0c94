//! Requests about the record of a volume's last backup.

use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};

/// Record that a backup has ended, so that the status shows its age and health warns of a failed or missing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRecord {
    /// Name of the volume.
    pub volume: String,
    /// The instant that the backup holds, or at which it has failed, in seconds since 1970.
    pub time: u64,
    /// Where the backup was written. Users with read-only access see this text and the next.
    pub place: String,
    /// Why the backup has failed; `None` if it has succeeded.
    #[serde(default)]
    pub failure: Option<String>,
    /// The time from one backup to the next, as seconds in JSON. The next is overdue when half as much again has
    /// passed. `None` keeps the time that an earlier backup has named.
    #[serde(default, with = "seconds")]
    pub due_within: Option<Duration>,
}

/// Forget the last backup of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[serde(deny_unknown_fields)]
pub struct BackupForget {
    /// Name of the volume.
    pub volume: String,
}

mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Option<Duration>, out: S) -> Result<S::Ok, S::Error> {
        time.map(|time| time.as_secs()).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<u64>::deserialize(from)?.map(Duration::from_secs))
    }
}
