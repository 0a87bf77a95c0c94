//! `blkrepl backup delete`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use blkrepl_api::RefusalKind;
use blkrepl_api::size::bytes;
use blkrepl_api::when;
use blkrepl_backup::{Directory, Format, History, Listing};
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use clap::Args;

use super::view::{Changed, find};
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation};

/// Delete backups, each with all its volumes. This needs no cluster.
///
/// All other backups stay whole. So the file of a deleted backup stays for as long as another backup rests on it.
#[derive(Debug, Args)]
#[command(after_help = examples(&[(
    "Delete one backup of vol0",
    "blkrepl backup delete /mnt/backup/vol0 vol0@2026-03-01T02-00-03Z.qcow2",
)]))]
pub(crate) struct BackupDeleteArgs {
    /// The name of a plan, or the directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
    /// Each backup by one of its files, or by its time, as `backup list` shows them.
    #[arg(required = true, value_name = "BACKUP", value_hint = clap::ValueHint::FilePath)]
    backups: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl BackupDeleteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        // The question comes before the lock, so that no backup waits for the answer.
        let dir = &super::named::one(invocation, &self.dir, &self.backups)?;
        let planned = self.plan(&Directory::for_reading(dir, &Interrupt::default())?, "would delete")?;
        if self.confirm.is_dry_run() {
            return invocation.print(&planned, || planned.text.clone());
        }
        self.confirm.consent(&planned.text)?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let mut directory = Directory::for_writing(dir, Format::First, &interrupt)?;
        let stored = |directory: &Directory| {
            directory.manifest().images.iter().map(|image| image.file_bytes).sum::<u64>()
        };
        let mut deleted = self.plan(&directory, "deleted")?;
        let before = stored(&directory);
        blkrepl_backup::delete(&mut directory, &deleted.ids)?;
        deleted.text += &format!("\nthat has freed {}", bytes(before - stored(&directory)));
        if directory.manifest().images.iter().any(|image| deleted.ids.contains(&image.id)) {
            deleted.text += "; some files stay, because other backups rest on them or a restore reads them";
        }
        super::record::update(invocation, dir, Some(&directory), None);
        invocation.print(&deleted, || deleted.text.clone())
    }

    fn plan(&self, directory: &Directory, verb: &str) -> Result<Changed> {
        let backups = find(directory, &self.backups)?;
        for backup in &backups {
            let time = when::shown(backup.time());
            let dir = self.dir.display();
            let file = &backup.0[0].file;
            let text =
                format!("the backup of {time} is pinned; first type `blkrepl backup pin {dir} {file} --off`");
            ensure!(!backup.0[0].pinned, RefusalKind::InUse.with(text));
        }
        let mut changed = Changed::of(&backups, verb);
        let Listing { backups: mut left, problems, .. } = directory.listing();
        let history = History::of(directory.manifest());
        for image in backups.iter().flat_map(|backup| backup.0) {
            if history.head(image) == Some(image) && !history.others(image).is_empty() {
                changed.text += &format!("\n{} is the newest backup of its branch", image.file);
            }
        }
        left.retain(|backup| !changed.ids.contains(&backup.id()));
        let whole =
            left.iter().flat_map(|backup| backup.0).filter(|image| !problems.contains_key(&*image.file));
        let covered = BTreeSet::from_iter(whole.map(|image| &image.volume_id));
        let bare =
            backups.iter().flat_map(|backup| backup.0).filter(|image| !covered.contains(&image.volume_id));
        for volume in BTreeSet::from_iter(bare.map(|image| &image.volume)) {
            changed.text += &format!("\nthis leaves no whole backup of that volume {volume}");
        }
        Ok(changed)
    }
}
