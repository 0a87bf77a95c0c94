//! `blkrepl backup check`.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use blkrepl_backup::Directory;
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use clap::Args;

use super::record;
use super::view::DirectoryView;
use crate::help::examples;
use crate::run::Invocation;

/// Read all backups in a directory, and compare them with their hashes. This needs no cluster.
///
/// The command fails if a file is missing, truncated or damaged. It names the blocks that each backup has lost.
/// On a node, health learns the result.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Check the backups of vol0", "blkrepl backup check /mnt/backup/vol0")]))]
pub(crate) struct BackupCheckArgs {
    /// The directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
}

impl BackupCheckArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        blkrepl_backup::check_installed()?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        if Directory::is_absent(&self.dir) {
            record::update(invocation, &self.dir, None, None);
        }
        let directory = Directory::for_reading(&self.dir, &interrupt)?;
        let findings = blkrepl_backup::check(&directory).context("the backups were not checked")?;
        let _read_only = directory.note_check(blkrepl_api::when::now());
        record::update(invocation, &self.dir, Some(&directory), Some(&findings));
        let mut view = DirectoryView::of(&directory, Some(&findings.losses));
        view.damaged_files = findings.files;
        let all = view.backups.len();
        let damaged = view
            .backups
            .iter()
            .filter(|backup| backup.volumes.iter().any(|image| image.problem.is_some()))
            .count();
        ensure!(all > 0, "{} holds no backup", view.directory);
        invocation
            .print(&view, || format!("{}{} of {all} backups are intact", view.text(), all - damaged))?;
        ensure!(
            damaged == 0,
            "{damaged} of {all} backups cannot be restored whole. Check the disk below {}, and make a new backup. \
             `blkrepl restore --despite-damage` brings back what is left of a damaged backup, and `blkrepl backup \
             delete` gives it up",
            view.directory
        );
        ensure!(
            view.damaged_files.is_empty(),
            "all backups can be restored, but files are damaged. Check the disk below {}, and make a new backup. \
             A damaged file goes with the backups that rest on it, by --keep or `blkrepl backup delete`",
            view.directory
        );
        Ok(())
    }
}
