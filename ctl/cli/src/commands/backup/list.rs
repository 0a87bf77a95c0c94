//! `blkrepl backup list`.

use std::path::PathBuf;

use blkrepl_host::args::local_path;
use clap::Args;

use super::record;
use super::view::DirectoryView;
use crate::help::examples;
use crate::run::Invocation;
use blkrepl_backup::Directory;

/// List the backups in a directory. This needs no cluster.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("List the backups of vol0", "blkrepl backup list /mnt/backup/vol0")]))]
pub(crate) struct BackupListArgs {
    /// The directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
}

impl BackupListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let view = DirectoryView::of(&Directory::for_listing(&self.dir)?, None);
        if view.has_problems() {
            // Without the lock, a file that is being pruned looks like a lost one.
            if let Ok(locked) = Directory::for_reading(&self.dir, &record::impatient()) {
                record::update(invocation, &self.dir, Some(&locked), None);
            }
        }
        invocation.print(&view, || view.text())
    }
}
