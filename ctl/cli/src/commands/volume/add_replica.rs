//! `blkrepl volume add-replica`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Add a replica to a volume, and wait until it is in sync.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Keep another copy of the volume 'data' on n4", "blkrepl volume add-replica data --on n4"),
]))]
pub(crate) struct VolumeAddReplicaArgs {
    #[command(flatten)]
    request: request::ReplicaAdd,
}

impl VolumeAddReplicaArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change_volume(&self.request.volume, &self.request)
    }
}
