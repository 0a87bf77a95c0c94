//! `blkrepl node set`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Put nodes into a zone, such as a room or a rack.
///
/// The voters spread over the zones at once, and so do the replicas of new volumes with --copies. Existing replicas
/// stay where they are.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("n1 and n2 stand in one room", "blkrepl node set n1,n2 --zone room-a"),
]))]
pub(crate) struct NodeSetArgs {
    #[command(flatten)]
    request: request::NodeSet,
}

impl NodeSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
