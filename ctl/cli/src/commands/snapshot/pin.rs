//! `blkrepl snapshot pin`.

use blkrepl_api::request;
use blkrepl_api::snapshots::PointName;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Keep a snapshot for as long as the disk has room.
///
/// No schedule deletes a pinned snapshot, and the snapshot space grows for it even beyond its limit. If the disk is
/// full, it is evicted after all others, and health is critical.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Pin a snapshot of vol0", "blkrepl snapshot pin vol0@before-upgrade"),
    ("Make it an ordinary snapshot again", "blkrepl snapshot pin vol0@before-upgrade --off"),
]))]
pub(crate) struct SnapshotPinArgs {
    /// The volumes, separated by commas, and the name of the snapshot.
    #[arg(value_name = "VOLUMES@NAME")]
    point: PointName,
    /// Take the pin away.
    #[arg(long)]
    off: bool,
}

impl SnapshotPinArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let PointName { volumes, name } = self.point.clone();
        invocation.change(&request::SnapshotPin { volumes, name, off: self.off })
    }
}
