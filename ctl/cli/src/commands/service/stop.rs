//! `blkrepl service stop`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action::AwaitedArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Stop a service, and the services that start after it.
///
/// The command exits with 1 if the service had to be ended by force.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Stop web, and wait until it has stopped", "blkrepl service stop web"),
]))]
pub(crate) struct ServiceStopArgs {
    #[command(flatten)]
    service: AwaitedArgs,
}

impl ServiceStopArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.service.send(invocation, &ServiceAction::Stop)
    }
}
