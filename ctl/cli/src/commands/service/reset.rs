//! `blkrepl service reset`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use crate::help::examples;
use crate::run::Invocation;

/// Forget the failures of a service, so that its nodes may run it again.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Let web try again after you have fixed the cause", "blkrepl service reset web"),
    ("Forget only its failures on n2", "blkrepl service reset web --on n2"),
]))]
pub(crate) struct ServiceResetArgs {
    /// Name of the service.
    name: String,
    /// Forget only the failures on this node.
    #[arg(long = "on", alias = "node", value_name = "NODE")]
    node: Option<String>,
}

impl ServiceResetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let reset = self.node.clone().map_or(ServiceAction::Reset, ServiceAction::ResetOn);
        action::send(invocation, &self.name, &reset, false)
    }
}
