//! `blkrepl why`.

use blkrepl_api::request;
use blkrepl_api::why;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Explain why a volume is served or not.
///
/// The answer also says which nodes may take over, and what happens if a node dies now.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Explain the state of vol0", "blkrepl why vol0"),
    ("Explain only the role of n2 for vol0", "blkrepl why vol0 n2"),
]))]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    request: request::Why,
}

impl WhyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let view = invocation.ask(&self.request)?;
        invocation.print(&view, || why::render(&view))
    }
}
