//! `blkrepl service update`: a released spelling, which the help hides.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use super::spec::SpecArgs;
use crate::run::Invocation;

/// Replace the whole description of a service, as `service set --file` does.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct ServiceUpdateArgs {
    /// Name of the service.
    name: String,
    #[command(flatten)]
    spec: SpecArgs,
}

impl ServiceUpdateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        action::send(invocation, &self.name, &ServiceAction::Update(self.spec.read()?), false)
    }
}
