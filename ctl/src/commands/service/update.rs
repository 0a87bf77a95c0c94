//! `blkrepl service update`.

use blkrepl_api::services::ServiceAction;
use clap::Args;

use super::action;
use super::spec::SpecArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Replace the whole description of a service.
///
/// While the service runs, only `nodes`, `restarts`, `snapshot` and the timeouts can change.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Apply a description that you have edited", "blkrepl service update web --file web.toml"),
]))]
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
