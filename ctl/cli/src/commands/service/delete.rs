//! `blkrepl service delete`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use crate::help::examples;
use crate::run::Invocation;

/// Delete a stopped service. Its volumes stay.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Delete web", "blkrepl service delete web"),
]))]
pub(crate) struct ServiceDeleteArgs {
    /// Name of the service.
    name: String,
}

impl ServiceDeleteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        action::send(invocation, &self.name, &ServiceAction::Delete, false)
    }
}
