//! `blkrepl node revoke`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Revoke the token of a node that has not used it yet.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Withdraw the invitation of n5", "blkrepl node revoke n5"),
]))]
pub(crate) struct NodeRevokeArgs {
    #[command(flatten)]
    request: request::TokenRevoke,
}

impl NodeRevokeArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
