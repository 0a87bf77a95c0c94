//! `blkrepl man`.

mod pages;

use std::path::PathBuf;

use blkrepl_host::args::local_path;
use clap::Args;

use crate::help::examples;

/// Write a man page for each command.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Write the pages into the directory man8", "blkrepl man --dir man8"),
]))]
pub(crate) struct ManArgs {
    /// The directory to write, such as /usr/local/share/man/man8.
    #[arg(long, value_name = "DIR", value_parser = local_path())]
    dir: PathBuf,
}

impl ManArgs {
    pub(crate) fn run(&self, tree: clap::Command) -> anyhow::Result<()> {
        pages::write(tree, &self.dir)
    }
}
