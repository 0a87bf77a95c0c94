//! `blkrepl log`.

use std::time::Duration;

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show the log levels of the asked node, or change them for a limited time.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the current levels", "blkrepl log"),
    ("Log in more detail for ten minutes", "blkrepl log debug --for 10m"),
]))]
pub(crate) struct LogArgs {
    #[command(flatten)]
    request: request::Log,
}

impl LogArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let view = invocation.ask(&self.request)?;
        invocation.print(&view, || {
            match view.seconds_left.map(Duration::from_secs).map(humantime::format_duration) {
                Some(left) => format!("{} for {left}, then {}", view.levels, view.usual),
                None => view.levels.clone(),
            }
        })
    }
}
