//! `blkrepl volume rename`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Rename a volume that is not in use.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Rename the volume 'logs' to 'archive'", "blkrepl volume rename logs --to archive"),
]))]
pub(crate) struct VolumeRenameArgs {
    #[command(flatten)]
    request: request::VolumeRename,
}

impl VolumeRenameArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
