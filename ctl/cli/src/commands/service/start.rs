//! `blkrepl service start`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action::AwaitedArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Start a service, and keep it running.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Start web, and wait until it runs", "blkrepl service start web"),
]))]
pub(crate) struct ServiceStartArgs {
    #[command(flatten)]
    service: AwaitedArgs,
}

impl ServiceStartArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.service.send(invocation, &ServiceAction::Start)
    }
}
