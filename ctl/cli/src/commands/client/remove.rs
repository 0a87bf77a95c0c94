//! `blkrepl client remove`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Remove a client's access, and close its connections.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Shut the client web1 out", "blkrepl client remove web1"),
]))]
pub(crate) struct ClientRemoveArgs {
    #[command(flatten)]
    request: request::ClientRemove,
}

impl ClientRemoveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
