//! `blkrepl backup list`.

use std::path::{Path, PathBuf};

use blkrepl_backup::{Directory, History};
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use clap::Args;

use super::named::Named;
use super::record;
use super::view::DirectoryView;
use crate::help::examples;
use crate::run::Invocation;

/// List the backups in a directory. This needs no cluster.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("List the backups of vol0", "blkrepl backup list /mnt/backup/vol0")]))]
pub(crate) struct BackupListArgs {
    /// The name of a plan, or the directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
}

impl BackupListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let view_of = |dir: &Path| {
            let directory = Directory::for_reading(dir, &Interrupt::default())?;
            let view = DirectoryView::of(&directory, None);
            let has_forked = !History::of(directory.manifest()).contested().is_empty();
            if view.has_problems() || view.backups.is_empty() || has_forked {
                record::update(invocation, dir, Some(&directory), None);
            }
            anyhow::Ok(view)
        };
        match Named::of(invocation, &self.dir) {
            Named::One(dir) => view_of(&dir).and_then(|view| invocation.print(&view, || view.text())),
            Named::Several(all) => {
                let views = all.iter().map(|dir| view_of(dir)).collect::<anyhow::Result<Vec<_>>>()?;
                let text = |view: &DirectoryView| format!("{}:\n{}", view.directory, view.text());
                invocation.print(&views, || Vec::from_iter(views.iter().map(text)).join("\n"))
            }
        }
    }
}
