//! `blkrepl job`: the list of its commands.

mod cancel;
mod list;
mod watch;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// List, watch and cancel the long work that the cluster carries out.
///
/// `rebalance`, `pool empty`, `node empty`, `node drain`, `node remove` and `node replace` each begin a job.
/// So do clones, `restore`, `snapshot receive` and `mirror test`. A job goes on if a terminal or a node is lost.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("List the jobs", "blkrepl job list"),
]))]
pub(crate) enum JobCommand {
    List(list::JobListArgs),
    Watch(watch::JobWatchArgs),
    Cancel(cancel::JobCancelArgs),
}

impl JobCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::List(args) => args.run(invocation),
            Self::Watch(args) => args.run(invocation),
            Self::Cancel(args) => args.run(invocation),
        }
    }
}
