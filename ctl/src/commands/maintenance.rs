//! `blkrepl maintenance on` and `off`.

use blkrepl_api::request;
use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Have the cluster leave all services alone while you work on them.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Begin maintenance", "blkrepl maintenance on"),
    ("End it", "blkrepl maintenance off"),
]))]
pub(crate) enum MaintenanceCommand {
    /// Begin maintenance mode: no service is checked, started, stopped or moved.
    ///
    /// Volumes still fail over. A node that is down or cut off for more than a few seconds still ends its services by
    /// force, and they stay down until maintenance mode ends. `blkrepl status` shows the mode.
    #[command(after_help = examples(&[
        ("Keep the cluster from restarting a database that you upgrade", "blkrepl maintenance on"),
    ]))]
    On,
    /// End maintenance mode: services are checked again, and those that are down are started.
    #[command(after_help = examples(&[
        ("Hand the services back to the cluster", "blkrepl maintenance off"),
    ]))]
    Off,
}

impl MaintenanceCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&request::Maintenance { on: matches!(self, Self::On) })
    }
}
