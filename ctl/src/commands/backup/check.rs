//! `blkrepl backup check`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use blkrepl_host::args::path;
use blkrepl_host::console;
use blkrepl_host::errors::chain;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::go_on;
use clap::Args;

use super::view::DirectoryView;
use crate::help::examples;
use crate::run::Invocation;
use blkrepl_backup::read::Checker;
use blkrepl_backup::{Directory, qemu};

/// Read all backups in a directory, and compare them with their hashes. This needs no cluster.
///
/// The command fails if a backup cannot be restored, because a file is missing, truncated or damaged.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Check the backups of vol0", "blkrepl backup check /mnt/backup/vol0")]))]
pub(crate) struct BackupCheckArgs {
    /// The directory of the backups.
    #[arg(value_parser = path())]
    dir: PathBuf,
}

impl BackupCheckArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        qemu::check_installed()?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let directory = Directory::for_reading(&self.dir, &interrupt)?;
        let (mut checker, mut problems) = (Checker::default(), BTreeMap::new());
        // Pruned files are read, too: backups may still rest on them.
        for image in &directory.manifest().images {
            let checked = checker.check(&directory, image, &interrupt);
            go_on(&interrupt)?;
            if let Err(error) = directory.note_check(image, checked.is_ok() || !image.kept) {
                console::err(format_args!("the next backup will not know this result: {}", chain(&error)));
            }
            problems.extend(checked.err().map(|error| (&image.file, chain(&error))));
        }
        let view = DirectoryView::of(&directory, |image| problems.get(&image.file).cloned());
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
            "{damaged} of {all} backups cannot be restored. Check the disk below {}, and make a new backup",
            view.directory
        );
        Ok(())
    }
}
