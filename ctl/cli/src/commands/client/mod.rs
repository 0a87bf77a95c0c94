//! `blkrepl client`: the list of its commands.

mod add;
pub(crate) mod files;
mod heartbeat;
mod list;
mod remove;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Add, list and remove clients that have a certificate.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    (
        "Let the machine web1 use vol0; this writes the directory web1",
        "blkrepl client add web1 --volume vol0",
    ),
]))]
pub(crate) enum ClientCommand {
    Add(add::ClientAddArgs),
    #[command(after_help = examples(&[("Make the key of web2", "blkrepl client key web2/client-key.pem > web2.pub")]))]
    Key(super::key::KeyArgs),
    Heartbeat(heartbeat::HeartbeatArgs),
    List(list::ClientListArgs),
    Remove(remove::ClientRemoveArgs),
}

impl ClientCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Add(args) => args.run(invocation),
            Self::Key(args) => args.run(invocation),
            Self::Heartbeat(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Remove(args) => args.run(invocation),
        }
    }
}
