//! `blkrepl complete`.

mod candidates;
mod names;

use std::ffi::OsString;

use clap::Args;

use crate::run::write_out;

/// Print the completions of the last word. The scripts of `completions` call this.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct CompleteArgs {
    /// What was typed after the program's name, up to the cursor.
    #[arg(last = true)]
    words: Vec<OsString>,
}

impl CompleteArgs {
    pub(crate) fn run(&self, tree: clap::Command) -> anyhow::Result<()> {
        write_out(&candidates::answer(tree, &self.words))
    }
}
