//! `blkrepl job cancel`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Cancel a job.
///
/// What the job has done stays. The moves of replicas that have begun are given up, also if Ctrl-C has cancelled the
/// job before. A drained node stays drained.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Cancel job 2", "blkrepl job cancel 2"),
]))]
pub(crate) struct JobCancelArgs {
    #[command(flatten)]
    request: request::JobCancel,
}

impl JobCancelArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
