//! Requests about jobs.

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::jobs::JobState;

/// List the jobs that run, and the last ones that have ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Jobs {}

/// Wait a moment for a job. The reply has `again` while the job runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct JobWatch {
    /// Number of the job.
    pub job: u64,
}

/// Cancel a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct JobCancel {
    /// Number of the job.
    pub job: u64,
    /// The sender is the job's own command, and will not repeat its request.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "crate::is_false")]
    pub own: bool,
}

/// Record that the sender fills volumes. The sender then has to send `job_report` every 2 s, or the job ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct JobBegin {
    /// The command, as `job list` is to show it.
    pub command: String,
    /// The names of the volumes that it fills.
    pub fills: Vec<String>,
    /// The services to stop now. They are started again when the job ends, unless they were stopped or started since.
    #[serde(default)]
    pub stops: Vec<String>,
    /// A snapshot such as `db,wal@test`, which the sender makes in order to clone it. The cluster deletes the snapshot
    /// if the sender ends early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The sender runs on the machine of the asked node, so a drain of that node waits for the job.
    #[serde(default)]
    pub is_local: bool,
}

/// Tell how far the job of a `job_begin` is. The reply is the job, which may have been cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct JobReport {
    /// Number of the job.
    pub job: u64,
    /// `running` or `stuck`; or `done`, `failed` or `cancelled` to end the job.
    pub state: JobState,
    /// What the sender does, or why it has failed.
    pub text: String,
    /// How much of that is done.
    pub percent: u8,
}
