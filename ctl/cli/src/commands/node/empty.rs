//! `blkrepl node empty`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Move all replicas of a node to other nodes, without lowering the number of copies.
///
/// The node is marked as drained, and gets no new replicas until `node undrain`. It may be dead. Its services do not
/// move.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Empty n4, before you remove it", "blkrepl node empty n4"),
]))]
pub(crate) struct NodeEmptyArgs {
    #[command(flatten)]
    request: request::NodeEmpty,
}

impl NodeEmptyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_job(&self.request)
    }
}
