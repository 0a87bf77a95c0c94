//! `blkrepl node replace`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Replace a node by another node, which gets its replicas and its vote.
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
        invocation.change(&self.request)
    }
}
