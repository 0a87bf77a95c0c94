//! `blkrepl backup check`.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use blkrepl_backup::{Directory, Format};
use blkrepl_host::args::local_path;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::go_on;
use clap::Args;

use super::named::Named;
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
    /// The name of a plan, or the directory of the backups.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
}

impl BackupCheckArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        blkrepl_backup::check_installed()?;
        let interrupt = Interrupt::install().context("cannot handle signals")?;
        let dirs = match Named::of(invocation, &self.dir) {
            Named::One(dir) => {
                let view = check(invocation, &dir, &interrupt)?;
                invocation.print(&view, || text(&view))?;
                return judge(&view);
            }
            Named::Several(all) => all,
        };
        let mut views = Vec::new();
        let mut failures = Vec::new();
        for dir in dirs {
            go_on(&interrupt)?;
            let judged = check(invocation, &dir, &interrupt).and_then(|view| judge(views.push_mut(view)));
            failures.extend(judged.err());
        }
        let text = |view: &DirectoryView| format!("{}:\n{}\n", view.directory, text(view));
        invocation.print(&views, || Vec::from_iter(views.iter().map(text)).join("\n"))?;
        let last = failures.pop();
        failures.iter().for_each(console::err);
        last.map_or(Ok(()), Err)
    }
}

fn check(invocation: &Invocation, dir: &Path, interrupt: &Interrupt) -> anyhow::Result<DirectoryView> {
    if Directory::is_absent(dir) {
        record::update(invocation, dir, None, None);
    }
    let directory = Directory::for_reading(dir, interrupt)?;
    let findings = blkrepl_backup::check(&directory).context("the backups were not checked")?;
    let _read_only = directory.note_check(blkrepl_api::when::now());
    // Backups may have come and gone meanwhile.
    let mut directory = directory.reloaded()?;
    if record::update(invocation, dir, Some(&directory), None) {
        accept_loss(dir, interrupt).unwrap_or_else(console::err);
        directory = directory.reloaded()?;
    }
    record::update(invocation, dir, Some(&directory), Some(&findings));
    let mut view = DirectoryView::of(&directory, Some(&findings.losses));
    view.damaged_files = findings.files;
    ensure!(!view.backups.is_empty(), "{} holds no backup", view.directory);
    Ok(view)
}

/// A pin may have vanished, too. So the rules first say what they remove.
fn accept_loss(dir: &Path, interrupt: &Interrupt) -> anyhow::Result<()> {
    console::err(format_args!(
        "BACKUPS OR PINS HAVE VANISHED from {}, and this check accepts that. Pin again what has to stay",
        dir.display()
    ));
    let mut directory = Directory::for_writing(dir, Format::First, interrupt)?;
    if directory.manifest().has_owners() {
        directory.change(|manifest| manifest.restart_rules(blkrepl_api::when::now()))?;
        console::err("No rule removes a backup for a day, and health says how many will go then");
    }
    Ok(())
}

fn damaged(view: &DirectoryView) -> usize {
    view.backups.iter().filter(|backup| backup.volumes.iter().any(|image| image.problem.is_some())).count()
}

fn text(view: &DirectoryView) -> String {
    let all = view.backups.len();
    format!("{}{} of {all} backups are intact", view.text(), all - damaged(view))
}

fn judge(view: &DirectoryView) -> anyhow::Result<()> {
    let all = view.backups.len();
    let damaged = damaged(view);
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
