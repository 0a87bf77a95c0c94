//! `blkrepl volume recreate`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Recreate the asked node's replica after it was lost or refused.
///
/// A resync then copies the volume to the new replica.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Discard a damaged replica, and copy the volume again", "blkrepl volume recreate vol0 --discard-data"),
    (
        "After restoring the disk from a backup, copy only what differs",
        "blkrepl volume recreate vol0 --compare",
    ),
]))]
pub(crate) struct VolumeRecreateArgs {
    #[command(flatten)]
    request: request::VolumeRecreate,
}

impl VolumeRecreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
