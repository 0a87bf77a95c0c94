//! How a backup plan backs up, and when its backups are due.

use serde::{Deserialize, Deserializer, Serialize};

use crate::retention::Retention;

pub(super) const DAY: u64 = 86_400;

/// How a plan backs up. Times are seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PlanSettings {
    /// The absolute path of the target.
    pub to: String,
    /// The time from one backup to the next; see [`Self::interval`] for the default.
    pub every_s: Option<u64>,
    /// A time of day in UTC at which a backup is due.
    pub at_s: u64,
    /// Which backups are kept; `None` keeps all.
    #[serde(deserialize_with = "rules_or_all")]
    pub keep: Option<Retention>,
    /// The age of the last full image at which a new one is written; 0 is the same as `null`.
    pub full_every_s: Option<u64>,
    /// The time from one check to the next; `None` for [`CHECK_INTERVAL_S`].
    pub check_every_s: Option<u64>,
    /// The most bytes that are read from the volumes in a second; 0 is no limit.
    pub rate: u64,
    /// The volumes' service is frozen for each snapshot.
    pub freeze: bool,
    /// The blocks are stored as they are.
    pub no_compress: bool,
}

/// Seconds from one backup to the next: `every_s`, or else the shortest period of `keep` up to a day.
#[must_use]
pub fn backup_interval(every_s: Option<u64>, keep: Option<&Retention>) -> u64 {
    every_s.unwrap_or_else(|| keep.map_or(DAY, |keep| keep.interval().min(DAY))).max(1)
}

/// A request takes the word that a flag and a file take.
fn rules_or_all<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Retention>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    text.map_or(Ok(None), |text| Retention::parse_or_all(&text)).map_err(serde::de::Error::custom)
}

impl PlanSettings {
    /// The seconds from one backup to the next. By default that is the shortest period that is kept, and at most a day.
    #[must_use]
    pub fn interval(&self) -> u64 {
        backup_interval(self.every_s, self.keep.as_ref())
    }

    /// The age of the last full image at which a new one is written, unless that is off.
    #[must_use]
    pub fn full_every(&self) -> Option<u64> {
        self.full_every_s.filter(|seconds| *seconds > 0)
    }

    /// When the last backup up to `now` was due. Weeks begin on Monday, as those of a retention do.
    #[must_use]
    pub fn last_due(&self, now: u64) -> u64 {
        now.saturating_sub(now.saturating_add(3 * DAY).saturating_sub(self.at_s) % self.interval())
    }
}
