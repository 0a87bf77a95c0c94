//! The confirmation prompt before a command destroys data. It appears only on a terminal, so scripts are not stopped.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use blkrepl_api::{Done, TypedRequest};
use blkrepl_cluster::older;
use clap::Args;

use super::invocation::Invocation;

/// Options of a command that destroys data.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation. Without a terminal, the command never asks.
    #[arg(long, short)]
    yes: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

impl ConfirmArgs {
    /// Asks the user for confirmation if necessary, and returns the request to send. The closure `request` builds a
    /// request; its argument says whether that is a dry run.
    pub(crate) fn confirmed<R: TypedRequest<Reply = Done>>(
        self,
        invocation: &Invocation,
        request: impl Fn(bool) -> R,
    ) -> anyhow::Result<R> {
        if self.prompts() {
            match invocation.ask(&request(true)) {
                Ok(Done { size: None, .. }) => {}
                Ok(Done { text, .. }) => prompt(&text)?,
                Err(refusal) if older::knows_no_dry_run(&refusal.text) => prompt("this deletes data")?,
                Err(refusal) => return Err(refusal.into()),
            }
        }
        Ok(request(self.dry_run))
    }

    /// Asks the user for confirmation if necessary, and fails unless the answer is yes.
    pub(crate) fn consent(self, plan: &str) -> anyhow::Result<()> {
        if self.prompts() { prompt(plan) } else { Ok(()) }
    }

    pub(crate) fn is_dry_run(self) -> bool {
        self.dry_run
    }

    fn prompts(self) -> bool {
        !self.yes && !self.dry_run && io::stdin().is_terminal() && io::stderr().is_terminal()
    }
}

/// Shows what would be done, and fails unless the answer is yes.
fn prompt(plan: &str) -> anyhow::Result<()> {
    write!(io::stderr(), "{plan}\nGo on? [y/N] ")?;
    let mut answer = Vec::new();
    io::stdin().lock().take(1024).read_until(b'\n', &mut answer)?;
    let agrees = matches!(&answer.trim_ascii().to_ascii_lowercase()[..], b"y" | b"yes");
    anyhow::ensure!(agrees, "nothing was changed");
    Ok(())
}
