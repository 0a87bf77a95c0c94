//! `blkrepl service restart`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action::AwaitedArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Stop a service and start it again, with the services that start after it.
///
/// A stopped service is started. The restart goes on if you interrupt the command.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Restart web", "blkrepl service restart web"),
]))]
pub(crate) struct ServiceRestartArgs {
    #[command(flatten)]
    service: AwaitedArgs,
}

impl ServiceRestartArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.service.send(invocation, &ServiceAction::Restart)
    }
}
