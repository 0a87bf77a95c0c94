//! `blkrepl volume show`.

use blkrepl_api::render;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show one volume, with its settings and replicas.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show vol0", "blkrepl volume show vol0"),
    ("The same for a script", "blkrepl volume show vol0 --json"),
]))]
pub(crate) struct VolumeShowArgs {
    /// Name of the volume.
    volume: String,
}

impl VolumeShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let volume = invocation.volume_by_name_or_id(&self.volume)?;
        invocation.print(&volume, || render::volume(&volume))
    }
}
