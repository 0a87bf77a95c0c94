//! `blkrepl health`, and the list of its commands.

mod accept;
mod unaccept;

use blkrepl_api::health;
use clap::{Args, Subcommand};

use crate::help::examples;
use crate::run::Invocation;

/// Start here: say whether anything is wrong, and what to do.
///
/// OK means that everything is served, and stays served whichever single node dies now. Each finding comes with what to
/// do about it. For an exit code that follows the health, use `blkrepl check`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the findings", "blkrepl health"),
    ("Accept that the volume 'data' has only one copy", "blkrepl health accept one_copy data"),
]))]
pub(crate) struct HealthArgs {
    #[command(subcommand)]
    command: Option<HealthCommand>,
}

#[derive(Debug, Subcommand)]
enum HealthCommand {
    Accept(accept::HealthAcceptArgs),
    Unaccept(unaccept::HealthUnacceptArgs),
}

impl HealthArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match &self.command {
            Some(HealthCommand::Accept(args)) => args.run(invocation),
            Some(HealthCommand::Unaccept(args)) => args.run(invocation),
            None => {
                let status = invocation.status()?;
                invocation.print(&status.judged(), || health::report(&status))
            }
        }
    }
}
