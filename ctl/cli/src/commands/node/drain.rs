//! `blkrepl node drain`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Move the primary roles of a node to other nodes, before you stop or reboot it.
///
/// Until `node undrain`, a failover chooses this node only if no other node can take over. `move` still works.
///
/// The command says what would stop with the node, and succeeds only if that is nothing.
///
/// If the quorum would be lost, nothing is changed. Otherwise everything that can move is moved, including services,
/// and the command fails for what is left.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Prepare n2 for a reboot", "blkrepl node drain n2"),
]))]
pub(crate) struct NodeDrainArgs {
    #[command(flatten)]
    request: request::NodeDrain,
}

impl NodeDrainArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_job(&self.request)
    }
}
