//! `blkrepl volume promote`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Make the asked node the primary of a volume.
///
/// The replica on that node has to be in sync. The command also puts a volume back into service after `demote`.
///
/// With --force, the command waits until no old primary can hold a lease. When an old replica returns, the event
/// `discarding` reports the writes that it loses.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Make the asked node the primary of vol0", "blkrepl volume promote vol0"),
    ("The short form, for the volume 'data'", "blkrepl promote data"),
]))]
pub(crate) struct VolumePromoteArgs {
    #[command(flatten)]
    request: request::Promote,
}

impl VolumePromoteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
