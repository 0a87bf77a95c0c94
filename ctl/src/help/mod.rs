//! What is made from the definition of the command line: man pages, and completions for shells.
//!
//! Both walk the tree of [`Cli`](crate::cli::Cli), so a new command has them without a change here.

mod complete;
mod man;
mod names;

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};

use crate::process::args::path;

/// The commands that tell of the others.
#[derive(Debug, Subcommand)]
pub enum HelpCommand {
    /// Print the script with which a shell completes commands, and names of volumes, nodes, services and clients.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write a man page for each command.
    Man {
        /// The directory to write, such as /usr/local/share/man/man8.
        #[arg(long, value_name = "DIR", value_parser = path())]
        dir: PathBuf,
    },
    /// Print what the last word may become. The scripts of `completions` ask this.
    #[command(hide = true)]
    Complete {
        /// What was typed after the program's name, up to the cursor.
        #[arg(last = true)]
        words: Vec<OsString>,
    },
}

/// A shell that can complete.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Shell {
    /// Save it as /usr/share/bash-completion/completions/blkrepl.
    Bash,
    /// Save it as _blkrepl in a directory of $fpath.
    Zsh,
    /// Save it as /etc/fish/completions/blkrepl.fish.
    Fish,
}

/// Carries a command out. What it prints is for shells and `man`, so it is never JSON.
///
/// # Errors
/// A page or standard output cannot be written.
pub fn run(command: &HelpCommand) -> anyhow::Result<()> {
    let text = match command {
        HelpCommand::Completions { shell } => match shell {
            Shell::Bash => include_str!("scripts/blkrepl.bash"),
            Shell::Zsh => include_str!("scripts/blkrepl.zsh"),
            Shell::Fish => include_str!("scripts/blkrepl.fish"),
        }
        .to_owned(),
        HelpCommand::Man { dir } => return man::write(dir),
        HelpCommand::Complete { words } => complete::answer(words),
    };
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    Ok(stdout.flush()?)
}
