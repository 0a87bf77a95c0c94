//! `blkrepl notify show`.

use blkrepl_api::notify;
use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show the settings without their secrets, and the events that are not sent yet.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the channels, and why events are waiting", "blkrepl notify show"),
]))]
pub(crate) struct NotifyShowArgs;

impl NotifyShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let channels = invocation.ask(&request::NotifyShow {})?;
        invocation.print(&channels, || notify::render(&channels))
    }
}
