//! `blkrepl volume delete`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Delete a volume that no client has open for writing.
///
/// The files of its replicas are deleted too, and so are logical volumes in pools. Other disks, and files that
/// `--adopt` or `--disk` has named, keep their content.
///
/// A node that is away removes its files when it is back. With --lost, it keeps them, unless they are in a pool.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("See what would be deleted", "blkrepl volume delete archive --dry-run"),
    ("Delete the volume 'archive' without asking for confirmation", "blkrepl volume delete archive --yes"),
]))]
pub(crate) struct VolumeDeleteArgs {
    #[command(flatten)]
    request: request::VolumeDelete,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl VolumeDeleteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let request = self
            .confirm
            .confirmed(invocation, |dry_run| request::VolumeDelete { dry_run, ..self.request.clone() })?;
        invocation.change(&request)
    }
}
