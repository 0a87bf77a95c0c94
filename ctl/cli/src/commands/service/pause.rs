//! `blkrepl service pause`: a released spelling, which the help hides.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use crate::run::Invocation;

/// The same as `maintenance on SERVICE`.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct ServicePauseArgs {
    /// Name of the service.
    name: String,
}

impl ServicePauseArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        action::send(invocation, &self.name, &ServiceAction::Pause, false)
    }
}
