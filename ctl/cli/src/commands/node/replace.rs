//! `blkrepl node replace`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Replace a node by another node, which gets its replicas and its vote.
///
/// The new node takes the old node's place in the `nodes` of services, and needs its own `[services]` section. If one
/// volume cannot be copied, the others still move.
///
/// The last good copy of a volume and the asked node are never removed. The work goes on as a job if the command is
/// lost; see `blkrepl job list`. Ctrl-C cancels it.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Replace n2 by n4, which has joined already", "blkrepl node replace n2 --by n4"),
]))]
pub(crate) struct NodeReplaceArgs {
    #[command(flatten)]
    request: request::NodeReplace,
}

impl NodeReplaceArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_removal(&self.request.node, &self.request)
    }
}
