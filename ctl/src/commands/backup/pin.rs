//! `blkrepl backup pin`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_backup::Directory;
use blkrepl_host::args::local_path;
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
    /// The directory of the backups.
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
        Directory::for_listing(&self.dir)?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let mut directory = Directory::for_writing(&self.dir, &interrupt)?;
        let changed =
            Changed::of(&find(&directory, &self.backups)?, if self.off { "unpinned" } else { "pinned" });
        directory.change(|manifest| {
            for image in manifest.images.iter_mut().filter(|image| changed.ids.contains(&image.id)) {
                (image.pinned, image.kept, image.expired) = (!self.off, true, false);
            }
        })?;
        invocation.print(&changed, || changed.text.clone())
    }
}
