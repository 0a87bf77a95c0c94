//! `blkrepl completions`.

use clap::{Args, ValueEnum};

use crate::help::examples;
use crate::run::write_out;

/// Print the script with which a shell completes blkrepl commands.
///
/// The script also completes the names of volumes, nodes, services and clients. It gets these names from the local
/// node, so you need read access to that node.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Write the script for bash to a file", "blkrepl completions bash > blkrepl.bash"),
]))]
pub(crate) struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

impl CompletionsArgs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        write_out(match self.shell {
            Shell::Bash => include_str!("blkrepl.bash"),
            Shell::Zsh => include_str!("blkrepl.zsh"),
            Shell::Fish => include_str!("blkrepl.fish"),
        })
    }
}

/// A shell that can complete.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    /// Save it as /usr/share/bash-completion/completions/blkrepl.
    Bash,
    /// Save it as _blkrepl in a directory of $fpath.
    Zsh,
    /// Save it as /etc/fish/completions/blkrepl.fish.
    Fish,
}
