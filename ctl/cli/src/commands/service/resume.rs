//! `blkrepl service resume`: a released spelling, which the help hides.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use crate::run::Invocation;

/// The same as `maintenance off SERVICE`.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct ServiceResumeArgs {
    /// Name of the service.
    name: String,
}

impl ServiceResumeArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        action::send(invocation, &self.name, &ServiceAction::Resume, false)
    }
}
