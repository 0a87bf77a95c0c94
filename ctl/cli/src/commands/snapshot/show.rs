//! `blkrepl snapshot show`.

use blkrepl_api::request;
use blkrepl_api::snapshots::{PointName, PointView, text};
use clap::Args;
use serde::Serialize;

use crate::help::examples;
use crate::run::Invocation;

/// Show one snapshot or bookmark, and how much was written since.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show a snapshot of vol0", "blkrepl snapshot show vol0@before-upgrade"),
]))]
pub(crate) struct SnapshotShowArgs {
    /// The volume, and the name of the snapshot or bookmark.
    #[arg(value_name = "VOLUME@NAME")]
    point: PointName,
}

/// The result, as `--json` prints it.
#[derive(Serialize)]
struct Shown<'a> {
    volume: &'a str,
    #[serde(flatten)]
    point: &'a PointView,
    written_since_bytes: u64,
}

impl SnapshotShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let volume = self.point.only_volume()?;
        let snapshots = invocation.snapshots(volume)?;
        let point = snapshots.point(&self.point.name)?;
        let since = request::SnapshotChanged { volume: volume.to_owned(), since: point.name.clone() };
        let written_since_bytes = invocation.ask(&since)?.bytes;
        let shown = Shown { volume, point, written_since_bytes };
        invocation.print(&shown, || text::show(volume, point, written_since_bytes))
    }
}
