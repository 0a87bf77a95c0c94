//! `blkrepl node add`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Invite a new node, and print the token with which it joins.
///
/// Give the token to `blkrepl join` on the new machine. It works once. Keep it secret, in a file too (`umask 077`).
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Invite the data node n4, and save its token", "blkrepl node add n4 > n4.token"),
    ("Invite a witness, with a token that is valid for a day", "blkrepl node add n5 --witness --valid 1d"),
]))]
pub(crate) struct NodeAddArgs {
    #[command(flatten)]
    request: request::NodeAdd,
}

impl NodeAddArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let invited = invocation.ask(&self.request)?;
        invocation.print(&invited, || invited.token.clone())
    }
}
