//! `blkrepl job list`.

use blkrepl_api::{jobs, request};
use blkrepl_cluster::Level;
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
        let none = || match invocation.partial_status(&[]) {
            Ok(status) if status.feature_level < Level::JOBS.into() => {
                "No jobs. Below feature level 13, commands do their work themselves, and none is on record."
            }
            _ => "No jobs.",
        };
        invocation.print(&all, || if all.is_empty() { none().into() } else { jobs::list(&all) })
    }
}
