//! `blkrepl node rejoin`.

use std::path::PathBuf;

use blkrepl_api::request;
use blkrepl_host::args::path;
use clap::Args;

use crate::commands::key::read_public;
use crate::help::examples;
use crate::run::Invocation;

/// Print the token with which a restored or reinstalled machine rejoins as the same node.
///
/// The node must not be running. Give the token to `blkrepl join` on its machine.
///
/// The node gets a new key. The token becomes invalid if the node runs before the token is used.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Let n2 back in after its machine was restored from a backup", "blkrepl node rejoin n2"),
]))]
pub(crate) struct NodeRejoinArgs {
    #[command(flatten)]
    request: request::NodeRejoin,
    /// Admit only the machine with this public key, which `blkrepl node key` prints. The token is then no secret.
    #[arg(long, value_name = "FILE", value_parser = path())]
    public_key: Option<PathBuf>,
}

impl NodeRejoinArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let public_key = self.public_key.as_deref().map(read_public).transpose()?;
        let invited = invocation.ask(&request::NodeRejoin { public_key, ..self.request.clone() })?;
        invocation.print(&invited, || invited.token.clone())
    }
}
