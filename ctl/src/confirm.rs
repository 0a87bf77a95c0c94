//! The question before a command destroys data. Only a terminal is asked: a script goes on.

use std::io::{self, BufRead, IsTerminal, Read};

use clap::Args;

/// Of a command that destroys data.
#[derive(Clone, Copy, Debug, Args)]
pub struct Care {
    /// Do not ask on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

impl Care {
    /// True if a person is there, and has not agreed yet.
    pub fn asks(self) -> bool {
        !self.yes && !self.dry_run && io::stdin().is_terminal() && io::stderr().is_terminal()
    }
}

/// Shows what would be done, and waits for the answer.
///
/// # Errors
/// The answer is not yes.
pub fn ask(plan: &str) -> anyhow::Result<()> {
    eprint!("{plan}\nGo on? [y/N] ");
    let mut answer = Vec::new();
    io::stdin().lock().take(1024).read_until(b'\n', &mut answer)?;
    let agrees = matches!(&answer.trim_ascii().to_ascii_lowercase()[..], b"y" | b"yes");
    anyhow::ensure!(agrees, "nothing was changed");
    Ok(())
}
