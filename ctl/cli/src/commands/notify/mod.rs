//! `blkrepl notify`: the list of its commands.

mod off;
mod set;
mod show;
mod test;

use clap::Subcommand;

pub(crate) use self::set::SetArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Send notifications of failures by mail, webhook or command.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Send mail through this machine's sendmail", "blkrepl notify set --mail admin@example.org"),
    ("Show the settings", "blkrepl notify show"),
]))]
pub(crate) enum NotifyCommand {
    Set(Box<SetArgs>),
    Show(show::NotifyShowArgs),
    Off(off::NotifyOffArgs),
    Test(test::NotifyTestArgs),
}

impl NotifyCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Set(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Off(args) => args.run(invocation),
            Self::Test(args) => args.run(invocation),
        }
    }
}
