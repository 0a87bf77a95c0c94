//! `blkrepl job list`.

use blkrepl_api::{jobs, request};
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the jobs that run, and the last ones that have ended.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the jobs", "blkrepl job list"),
]))]
pub(crate) struct JobListArgs;

impl JobListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let all = invocation.ask(&request::Jobs {})?;
        invocation.print(&all, || if all.is_empty() { "No jobs.".into() } else { jobs::list(&all) })
    }
}
