//! `blkrepl node tokens`.

use blkrepl_api::request;
use blkrepl_api::security;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the join tokens that are still valid.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See which nodes are invited and have not joined yet", "blkrepl node tokens"),
]))]
pub(crate) struct NodeTokensArgs;

impl NodeTokensArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let tokens = invocation.ask(&request::Tokens {})?;
        invocation.print(&tokens, || security::tokens(&tokens))
    }
}
