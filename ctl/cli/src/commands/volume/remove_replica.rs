//! `blkrepl volume remove-replica`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Remove a replica from a volume.
///
/// Another replica has to be in sync.
///
/// A node that is away removes its files when it is back and another node serves the volume.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Remove the copy of the volume 'data' from n4", "blkrepl volume remove-replica data --on n4"),
]))]
pub(crate) struct VolumeRemoveReplicaArgs {
    #[command(flatten)]
    request: request::ReplicaRemove,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl VolumeRemoveReplicaArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let request = self
            .confirm
            .confirmed(invocation, |dry_run| request::ReplicaRemove { dry_run, ..self.request.clone() })?;
        invocation.change_volume(&self.request.volume, &request)
    }
}
