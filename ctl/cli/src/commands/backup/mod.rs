//! `blkrepl backup` with its commands, and `blkrepl restore`.
//!
//! ```text
//! take                  `backup VOLUMES --to DIR`
//! plan, run, require    backups that the cluster makes
//! list, check, forget   the other commands of `backup`
//! delete, pin, choose   those that change what the directory keeps
//! restore               `restore`
//! job                   makes one backup, and prunes
//! outlook               what a new or changed plan finds in its directories
//! rota                  in which order a plan's job works on its directories
//! named                 the directories that a plan's name stands for
//! evidence              asks what volumes go on from, and tells the cluster of backups and restores
//! description           what a backup holds beside the blocks: the setup of its volumes and their services
//! record                tells the cluster what a directory holds
//! siblings              the other directories of a plan by label
//! points                the snapshots and bookmarks that backups leave in a volume
//! view                  backups as the commands print them
//! ```

mod check;
mod choose;
mod delete;
mod description;
mod evidence;
mod forget;
mod job;
mod list;
mod named;
pub(crate) mod outlook;
mod pin;
mod plan;
mod points;
mod record;
mod require;
pub(crate) mod restore;
mod rota;
mod run;
mod siblings;
mod take;
mod view;

use blkrepl_api::Refusal;
use clap::{Args, Subcommand};

use crate::help::examples;
use crate::run::Invocation;

/// Back up volumes into a directory: first in full, then the changes.
///
/// The volumes may be in use. The command takes a snapshot, and writes it as a compressed qcow2 file that rests on an
/// earlier backup. `qemu-img` opens these files without blkrepl. The command needs `qemu-img` and `qemu-nbd`.
#[derive(Debug, Args)]
#[command(override_usage = "blkrepl backup [OPTIONS] <VOLUMES> --to <DIR>\n       blkrepl backup <COMMAND>")]
#[command(subcommand_negates_reqs = true, after_help = examples(&[
    ("Back up vol0", "blkrepl backup vol0 --to /mnt/backup/vol0"),
    (
        "Back up two volumes at one instant, and keep 7 daily and 4 weekly backups",
        "blkrepl backup vol0,data --to /mnt/backup/shop --keep 7x1d,4x1w",
    ),
]))]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    #[command(flatten)]
    take: take::TakeArgs,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    Plan(Box<plan::BackupPlanArgs>),
    Run(run::BackupRunArgs),
    List(list::BackupListArgs),
    Check(check::BackupCheckArgs),
    Delete(delete::BackupDeleteArgs),
    Pin(pin::BackupPinArgs),
    Choose(choose::BackupChooseArgs),
    Forget(forget::BackupForgetArgs),
    Require(require::BackupRequireArgs),
}

impl BackupArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match &self.command {
            None => self.take.run(invocation),
            Some(command) if self.take.is_empty() => match command {
                BackupCommand::Plan(args) => args.run(invocation),
                BackupCommand::Run(args) => args.run(invocation),
                BackupCommand::Require(args) => args.run(invocation),
                BackupCommand::List(args) => args.run(invocation),
                BackupCommand::Check(args) => args.run(invocation),
                BackupCommand::Delete(args) => args.run(invocation),
                BackupCommand::Pin(args) => args.run(invocation),
                BackupCommand::Choose(args) => args.run(invocation),
                BackupCommand::Forget(args) => args.run(invocation),
            },
            Some(_) => Err(Refusal::invalid(
                "commands such as list and plan follow `backup` directly. To back up a volume of such a name, \
                 write `blkrepl backup --to DIR -- list`",
            )
            .into()),
        }
    }
}

/// The commands of `backup` whose names earlier releases take for volumes.
const LATER_COMMANDS: [&str; 6] = ["plan", "run", "require", "delete", "pin", "choose"];

/// Parses a backup of a volume that is named like one of the [`LATER_COMMANDS`], such as `backup --to DIR run`.
/// Returns `None` for any other command line. No valid use of those commands has `--to` and no further name.
pub(crate) fn of_volume_with_command_name(
    tree: impl FnOnce() -> clap::Command,
    words: &[std::ffi::OsString],
) -> Option<clap::ArgMatches> {
    let is_later = |word: &std::ffi::OsStr| LATER_COMMANDS.iter().any(|name| word == *name);
    if !words.iter().any(|word| is_later(word)) {
        return None;
    }
    let without_commands = take::TakeArgs::augment_args(clap::Command::new("backup"));
    let found = tree().mut_subcommand("backup", |_| without_commands).try_get_matches_from(words).ok()?;
    let volumes = found.subcommand_matches("backup")?.get_raw("volumes")?.next()?;
    is_later(volumes).then_some(found)
}
