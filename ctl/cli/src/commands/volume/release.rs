//! `blkrepl volume release`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Delete a volume whose replicas are in sync, and give their disks to DRBD.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Give the disks of the volume db back to DRBD", "blkrepl volume release db --to-drbd"),
]))]
pub(crate) struct VolumeReleaseArgs {
    #[command(flatten)]
    request: request::VolumeRelease,
}

impl VolumeReleaseArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change_reading_disks(&self.request.volume, &self.request)
    }
}
