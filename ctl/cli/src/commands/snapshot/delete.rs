//! `blkrepl snapshot delete`.

use blkrepl_api::request;
use blkrepl_api::snapshots::PointName;
use clap::Args;

use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Delete a snapshot or bookmark.
///
/// The volume and its other snapshots do not change. Clients that read the snapshot get I/O errors.
/// The command is refused while a guest reads it.
///
/// Deleting needs no free space, and works on a pinned snapshot too.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Free a snapshot's space, but keep a bookmark", "blkrepl snapshot delete vol0@before-upgrade --keep-bookmark"),
    ("Delete a snapshot of two volumes without asking", "blkrepl snapshot delete vol0,data@monday --yes"),
]))]
pub(crate) struct SnapshotDeleteArgs {
    /// The volumes, separated by commas, and the name of the snapshot or bookmark.
    #[arg(value_name = "VOLUMES@NAME")]
    point: PointName,
    /// Give up only the content. The bookmark that remains can still be the start of an incremental backup.
    #[arg(long)]
    keep_bookmark: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl SnapshotDeleteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let request = self.confirm.confirmed(invocation, |dry_run| request::SnapshotDelete {
            volumes: self.point.volumes.clone(),
            name: self.point.name.clone(),
            keep_bookmark: self.keep_bookmark,
            dry_run,
        })?;
        invocation.change(&request)
    }
}
