//! `blkrepl node undrain`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// End a drain, so that the node may serve volumes again.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Put n2 back into service", "blkrepl node undrain n2"),
]))]
pub(crate) struct NodeUndrainArgs {
    #[command(flatten)]
    request: request::NodeUndrain,
}

impl NodeUndrainArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
