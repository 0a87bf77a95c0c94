//! `blkrepl volume grant`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Name the client host that may write to a volume, and lock all others out.
///
/// A host is a client of `client add`, a node, or an IP address. The command returns when no write of a former holder
/// can land any more. It is safe to repeat.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Let only clients on n1 write to vol0", "blkrepl volume grant vol0 --to n1"),
    ("Let any host attach again", "blkrepl volume grant vol0 --off"),
]))]
pub(crate) struct VolumeGrantArgs {
    #[command(flatten)]
    request: request::VolumeGrant,
}

impl VolumeGrantArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
