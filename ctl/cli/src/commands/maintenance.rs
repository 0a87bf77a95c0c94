//! `blkrepl maintenance on` and `off`.

use blkrepl_api::request;
use blkrepl_api::services::ServiceAction;
use clap::Subcommand;

use super::service::action;
use crate::help::examples;
use crate::run::Invocation;

/// Have the cluster leave one service or all services alone while you work on them.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Begin maintenance", "blkrepl maintenance on"),
    ("End it", "blkrepl maintenance off"),
]))]
pub(crate) enum MaintenanceCommand {
    /// Begin maintenance: the cluster does not check, start, stop or move the services.
    ///
    /// Volumes still fail over. A node that is down or cut off for more than a few seconds still ends its services by
    /// force, and they stay down until the maintenance ends. Maintenance outlasts restarts of the nodes. A start or
    /// stop that is under way finishes. A service that you stop by hand is still shown as running.
    ///
    /// `blkrepl status` shows the maintenance of all services as "maintenance mode", and that of one service as
    /// "paused". To move everything off a node, use `blkrepl node drain` instead.
    #[command(after_help = examples(&[
        ("Keep the cluster from restarting web while you upgrade it", "blkrepl maintenance on web"),
        ("Have the cluster leave all services alone", "blkrepl maintenance on"),
    ]))]
    On {
        /// Leave only this service alone [default: all services].
        service: Option<String>,
    },
    /// End maintenance: services are checked again, and those that are down are started.
    ///
    /// If you have named a service in `maintenance on`, name it here too.
    #[command(after_help = examples(&[
        ("Hand the services back to the cluster", "blkrepl maintenance off"),
        ("End the maintenance of web", "blkrepl maintenance off web"),
    ]))]
    Off {
        /// The service that `maintenance on` has named.
        service: Option<String>,
    },
}

impl MaintenanceCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::On { service: Some(name) } => action::send(invocation, name, &ServiceAction::Pause, false),
            Self::Off { service: Some(name) } => {
                action::send(invocation, name, &ServiceAction::Resume, false)
            }
            Self::On { service: None } => invocation.change(&request::Maintenance { on: true }),
            Self::Off { service: None } => invocation.change(&request::Maintenance { on: false }),
        }
    }
}
