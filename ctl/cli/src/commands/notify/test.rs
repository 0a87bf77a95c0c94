//! `blkrepl notify test`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Send a test message from the asked node through every channel.
///
/// Each address gets its own mail, and refused addresses are named.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Check that messages arrive", "blkrepl notify test"),
]))]
pub(crate) struct NotifyTestArgs;

impl NotifyTestArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&request::NotifyTest {})
    }
}
