//! `blkrepl service move`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action::AwaitedArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Move a service to another node, with the services that must run beside it.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Move web to n2", "blkrepl service move web --to n2"),
]))]
pub(crate) struct ServiceMoveArgs {
    #[command(flatten)]
    service: AwaitedArgs,
    /// Name of the node that will run the service.
    #[arg(long, value_name = "NODE")]
    to: String,
}

impl ServiceMoveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.service.send(invocation, &ServiceAction::Move(self.to.clone()))
    }
}
