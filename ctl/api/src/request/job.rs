//! Requests about jobs.

use clap::Args;
use serde::{Deserialize, Serialize};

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
