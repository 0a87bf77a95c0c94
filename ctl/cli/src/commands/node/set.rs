//! `blkrepl node set`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Put nodes into a zone, such as a room or a rack.
///
/// The voters spread over the zones at once, and so do the secondaries of volumes with --copies. Other replicas stay
/// where they are until `blkrepl rebalance`.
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
