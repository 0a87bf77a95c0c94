//! `blkrepl backup` with its commands, and `blkrepl restore`.
//!
//! ```text
//! take                  `backup VOLUMES --to DIR`
//! list, check, forget   the other commands of `backup`
//! delete, pin           those that change what the directory keeps
//! restore               `restore`
//! points                the snapshots and bookmarks that backups leave in a volume
//! view                  backups as the commands print them
//! when                  times as people name them
//! ```

mod check;
mod delete;
mod forget;
mod list;
mod pin;
mod points;
pub(crate) mod restore;
mod take;
mod view;
mod when;

use anyhow::Context;
use blkrepl_api::Refusal;
use clap::{Args, Subcommand};

use crate::help::examples;
use crate::run::Invocation;

/// Back up volumes into a directory: in full the first time, and then only the changes.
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
    List(list::BackupListArgs),
    Check(check::BackupCheckArgs),
    Delete(delete::BackupDeleteArgs),
    Pin(pin::BackupPinArgs),
    Forget(forget::BackupForgetArgs),
}

impl BackupArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match (&self.command, self.take.job()) {
            (None, job) => job.context("name the volumes, and the directory with --to")?.run(invocation),
            (Some(command), _) if self.take.is_empty() => match command {
                BackupCommand::List(args) => args.run(invocation),
                BackupCommand::Check(args) => args.run(invocation),
                BackupCommand::Delete(args) => args.run(invocation),
                BackupCommand::Pin(args) => args.run(invocation),
                BackupCommand::Forget(args) => args.run(invocation),
            },
            (Some(_), _) => Err(Refusal::invalid(
                "list, check, delete, pin and forget follow `backup` directly. To back up a volume of such a name, \
                 write `blkrepl backup --to DIR -- list`",
            )
            .into()),
        }
    }
}
