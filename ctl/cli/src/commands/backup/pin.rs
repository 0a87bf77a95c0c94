//! `blkrepl backup pin`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_api::Refusal;
use blkrepl_backup::{Directory, Format};
use blkrepl_cluster::Level;
use blkrepl_host::args::local_path;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use clap::Args;

use super::view::{Changed, find};
use crate::help::examples;
use crate::run::Invocation;

/// Keep backups whatever `--keep` says. This needs no cluster.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Pin a backup of vol0", "blkrepl backup pin /mnt/backup/vol0 vol0@2026-03-01T02-00-03Z.qcow2"),
    ("Take the pin away", "blkrepl backup pin /mnt/backup/vol0 vol0@2026-03-01T02-00-03Z.qcow2 --off"),
]))]
pub(crate) struct BackupPinArgs {
    /// The name of a plan, or the directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
    /// Each backup by one of its files, or by its time, as `backup list` shows them.
    #[arg(required = true, value_name = "BACKUP", value_hint = clap::ValueHint::FilePath)]
    backups: Vec<String>,
    /// Take the pin away.
    #[arg(long)]
    off: bool,
}

impl BackupPinArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        // This refuses a directory without backups, which the next step would set up.
        let dir = &super::named::one(invocation, &self.dir, &self.backups)?;
        let is_old = Directory::for_reading(dir, &Interrupt::default())?.manifest().is_old();
        let format = if is_old && !self.off { format_for_pin(invocation)? } else { Format::First };
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let mut directory = Directory::for_writing(dir, format, &interrupt)?;
        let changed =
            Changed::of(&find(&directory, &self.backups)?, if self.off { "unpinned" } else { "pinned" });
        directory.change(|manifest| {
            for image in manifest.images.iter_mut().filter(|image| changed.ids.contains(&image.id)) {
                image.pinned = !self.off;
                image.kept = true;
                image.expired = false;
            }
        })?;
        super::record::update(invocation, dir, Some(&directory), None);
        invocation.print(&changed, || changed.text.clone())
    }
}

/// The format that keeps release 0.4.0 from pruning a pinned backup, if the cluster is known to have left that release.
fn format_for_pin(invocation: &Invocation) -> Result<Format, Refusal> {
    let Ok(status) = invocation.partial_status(&[]) else {
        console::err("release 0.4.0 can still use this directory, and its --keep ignores pins");
        return Ok(Format::First);
    };
    check_lasts(status.feature_level)?;
    Ok(Format::at(status.feature_level))
}

/// Fails at a feature level from which a node can return to a release that ignores pins.
pub(super) fn check_lasts(level: u32) -> Result<(), Refusal> {
    Refusal::unless_level(level, Level::PLANS, "pin backups")
}
