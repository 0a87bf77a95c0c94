//! `blkrepl snapshot list`.

use blkrepl_api::request;
use blkrepl_api::snapshots::text;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List snapshots and bookmarks, oldest first, and the space that they take.
///
/// WRITTEN is how much was written to the volume between the previous line and this one. FREES is the snapshot space
/// that deleting only this snapshot frees.
///
/// After a crash, WRITTEN is an upper bound. DAMAGED means that no replica can read a part of the snapshot. A group is
/// `not whole` if one of its volumes lacks the snapshot.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the snapshots of all volumes", "blkrepl snapshot list"),
    ("List those of vol0 for a script", "blkrepl snapshot list vol0 --json"),
]))]
pub(crate) struct SnapshotListArgs {
    /// Name of the volume [default: all volumes].
    volume: Option<String>,
}

impl SnapshotListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let view = invocation.ask(&request::SnapshotList { volume: self.volume.clone() })?;
        invocation.print(&view, || text::list(&view))?;
        anyhow::ensure!(view.unknown.is_empty(), "the list is not complete; see `blkrepl status`");
        Ok(())
    }
}
