//! `blkrepl node remove`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Remove a node and its replicas from the cluster.
///
/// A volume for which you have named the node loses a copy, unless it has --restore-after, or `node empty` has first
/// moved its replica. The cluster gives the other volumes a new copy, if enough data nodes stay.
///
/// The last good copy of a volume, the last node and the asked node are never removed. The work goes on as a job if
/// the command is lost; see `blkrepl job list`. Ctrl-C cancels it.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what removing n4 would do", "blkrepl node remove n4 --dry-run"),
    ("Remove n4", "blkrepl node remove n4"),
]))]
pub(crate) struct NodeRemoveArgs {
    #[command(flatten)]
    request: request::NodeRemove,
}

impl NodeRemoveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_removal(&self.request.node, &self.request)
    }
}
