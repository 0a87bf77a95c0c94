//! Requests about backup plans, and about the record of backups.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backups::{Deed, Guards, Holding};
use crate::plans::PlanSpec;

/// Record that a backup has ended, so that the status shows its age and health warns of a failed or missing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    #[cfg_attr(feature = "schema", schemars(with = "Option<u64>"))]
    pub due_within: Option<Duration>,
}

/// Record what a directory of backups holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupFound {
    /// The directory.
    pub place: String,
    /// By the id of each volume.
    pub holdings: BTreeMap<String, Holding>,
}

/// Ask which backups of a directory some volumes go on from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupAncestry {
    /// The id in the directory's manifest.
    pub directory: String,
    /// The ids of the volumes.
    pub ids: Vec<String>,
}

/// Record that a volume was backed up to a directory, or is being restored from there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupDid {
    /// The id in the directory's manifest.
    pub directory: String,
    /// The ids of the volumes.
    pub ids: Vec<String>,
    /// What has happened.
    pub deed: Deed,
    /// What has protected the volumes when they were backed up. Health warns until they have that again.
    #[serde(default)]
    pub had: Guards,
    /// The volume is a copy of the one with this name, so `had` is expected only of a volume that takes that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<String>,
}

/// Forget the backups of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupForget {
    /// Name of the volume.
    pub volume: String,
    /// Only those in this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

/// Add a backup plan, or replace the one of this name. The asked node marks a new target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupPlan {
    /// Name of the plan.
    pub name: String,
    /// The plan.
    #[serde(deserialize_with = "crate::plans::strictly")]
    pub plan: PlanSpec,
    /// The directory at the plan's path is its target from now on, although it has no mark, or another cluster's.
    #[serde(default)]
    pub replaced: bool,
    /// A changed rule removes backups at once, and not only after a day.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub confirmed: bool,
    /// The plan that this one replaces. It hands on the mark of its directory, which may be unmounted now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
    /// Only check the request. Needs feature level 13.
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub dry_run: bool,
}

/// Remove a backup plan. Its backups stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupUnplan {
    /// Name of the plan.
    pub name: String,
}

/// List backup plans.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupPlans {
    /// Only the plan of this name.
    #[serde(default)]
    pub name: Option<String>,
}

/// Say whether a volume without regular backups is a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupRequire {
    /// It is one.
    pub on: bool,
}

/// From the process that a node has started for a plan: it is alive. The reply says whether it may go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupJob {
    /// The id that the node has given the job.
    pub job: String,
    /// The id of the process.
    pub pid: u32,
    /// How the job has ended; `None` while it runs.
    pub end: Option<JobEnd>,
}

/// How one node's work on a plan has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobEnd {
    /// The node has worked on all directories. Any failure is on record with its volumes.
    Worked,
    /// The node could not work on the plan, for this reason.
    Failed(String),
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
