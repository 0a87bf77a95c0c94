//! `blkrepl volume formatted`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Record that a blank volume is in use, so that no driver formats it again.
///
/// This cannot be undone.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("After mkfs, and before the first mount", "blkrepl volume formatted data"),
]))]
pub(crate) struct VolumeFormattedArgs {
    #[command(flatten)]
    request: request::VolumeFormatted,
}

impl VolumeFormattedArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
