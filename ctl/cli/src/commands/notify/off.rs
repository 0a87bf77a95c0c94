//! `blkrepl notify off`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Turn notifications off.
///
/// This deletes the settings and all unsent events.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Send no more notifications", "blkrepl notify off"),
]))]
pub(crate) struct NotifyOffArgs;

impl NotifyOffArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&request::NotifyOff {})
    }
}
