//! `blkrepl backup choose`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_api::when;
use blkrepl_backup::{Directory, Format, History};
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use clap::Args;

use super::view::{Changed, find};
use super::{named, record, siblings};
use crate::help::examples;
use crate::run::Invocation;

/// Say which branch of a volume's backups is right, after they have forked. This needs no cluster.
///
/// Backups fork when a machine has gone back in time, or when two sites back up one volume. From now on, `restore`
/// takes the branch of this backup. The other branches are closed: --keep may remove their backups, except the newest
/// of each. No volume is changed; `restore --in-place` brings the data of another branch back.
#[derive(Debug, Args)]
#[command(after_help = examples(&[(
    "Go on with the branch of this backup",
    "blkrepl backup choose /mnt/backup/vol0 vol0@2026-03-01T02-00-03Z.qcow2",
)]))]
pub(crate) struct BackupChooseArgs {
    /// The name of a plan, or the directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
    /// Any backup of the branch, by one of its files or by its time, as `backup list` shows them.
    #[arg(value_hint = clap::ValueHint::FilePath)]
    backup: String,
}

impl BackupChooseArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let names = std::slice::from_ref(&self.backup);
        let dir = named::one(invocation, &self.dir, names)?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        // This refuses a directory without backups, which the next step would set up.
        Directory::for_reading(&dir, &interrupt)?;
        let mut directory = Directory::for_writing(&dir, Format::First, &interrupt)?;
        let backups = find(&directory, names)?;
        let mut changed = Changed::of(&backups, "chose the branch of");
        let history = History::of(directory.manifest());
        let images = || backups.iter().flat_map(|backup| backup.0);
        for other in images().flat_map(|image| history.others(image)).filter(|head| !head.is_closed) {
            let time = when::shown(other.time);
            changed.text += &format!(
                "\nclosed the branch of {}, whose backup of {time} stays until it is deleted",
                other.volume
            );
        }
        for (path, other) in siblings::close_trails(&directory, &Vec::from_iter(images()), &interrupt)? {
            let time = when::shown(other.time);
            changed.text += &format!(
                "\nclosed the branch of {} in {}, whose newest backup is of {time}",
                other.volume,
                path.display()
            );
        }
        let files = Vec::from_iter(images().map(|image| image.file.clone()));
        directory.change(|manifest| manifest.choose_branches(&files))?;
        record::update(invocation, &dir, Some(&directory), None);
        invocation.print(&changed, || changed.text.clone())
    }
}
