//! `blkrepl snapshot`: the list of its commands.

mod create;
mod delete;
mod list;
mod pin;
mod receive;
mod rollback;
mod schedule;
mod send;
mod show;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Keep the content of a volume as it is now, and return to it later.
///
/// The commands wait up to 20 s for a volume's next primary.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Take a snapshot of vol0", "blkrepl snapshot create vol0@before-upgrade"),
    ("List the snapshots of all volumes", "blkrepl snapshot list"),
]))]
pub(crate) enum SnapshotCommand {
    Create(create::SnapshotCreateArgs),
    List(list::SnapshotListArgs),
    Show(show::SnapshotShowArgs),
    Pin(pin::SnapshotPinArgs),
    Delete(delete::SnapshotDeleteArgs),
    Rollback(rollback::SnapshotRollbackArgs),
    Send(send::SnapshotSendArgs),
    Receive(Box<receive::SnapshotReceiveArgs>),
    Schedule(schedule::SnapshotScheduleArgs),
}

impl SnapshotCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Create(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Pin(args) => args.run(invocation),
            Self::Delete(args) => args.run(invocation),
            Self::Rollback(args) => args.run(invocation),
            Self::Send(args) => args.run(invocation),
            Self::Receive(args) => args.run(invocation),
            Self::Schedule(args) => args.run(invocation),
        }
    }
}
