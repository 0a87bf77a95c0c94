//! `blkrepl rebalance`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Spread replicas over the zones, and even out replicas and primaries.
///
/// Each new replica is in sync before the old one goes. Ctrl-C cancels the job, and the cluster finishes the moves that
/// have begun.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what would move", "blkrepl rebalance --dry-run"),
    ("Spread the primaries again after a rolling restart", "blkrepl rebalance --primaries"),
]))]
pub(crate) struct RebalanceArgs {
    #[command(flatten)]
    request: request::Rebalance,
}

impl RebalanceArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_job(&self.request)
    }
}
