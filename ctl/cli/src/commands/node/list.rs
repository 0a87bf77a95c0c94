//! `blkrepl node list`.

use blkrepl_api::render;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the nodes.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the nodes", "blkrepl node list"),
]))]
pub(crate) struct NodeListArgs;

impl NodeListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let view = invocation.partial_status(&[])?;
        invocation.print(&view.nodes, || render::nodes(&view.nodes))
    }
}
