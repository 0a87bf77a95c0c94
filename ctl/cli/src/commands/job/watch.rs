//! `blkrepl job watch`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Wait for a job, and show how far it is.
///
/// The command succeeds when the job is done, and fails if the job has failed or was cancelled. Ctrl-C ends only this
/// command.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Wait for job 1", "blkrepl job watch 1"),
]))]
pub(crate) struct JobWatchArgs {
    #[command(flatten)]
    request: request::JobWatch,
}

impl JobWatchArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
