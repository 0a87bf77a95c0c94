//! `blkrepl node show`.

use blkrepl_api::{Refusal, render};
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show one node, with its replicas and services.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show n2", "blkrepl node show n2"),
]))]
pub(crate) struct NodeShowArgs {
    /// Name of the node.
    node: String,
}

impl NodeShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let view = invocation.status()?;
        let node = view.nodes.iter().find(|node| node.name == self.node).ok_or_else(|| {
            Refusal::unknown_node(&self.node, view.nodes.iter().map(|node| node.name.as_str()))
        })?;
        invocation.print(node, || render::node(&view, node))
    }
}
