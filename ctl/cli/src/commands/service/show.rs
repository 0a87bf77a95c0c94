//! `blkrepl service show`.

use blkrepl_api::services;
use clap::Args;
use serde_json::json;

use super::{action, print};
use crate::help::examples;
use crate::run::Invocation;

/// Show a service, its failures, and why its last runs ended.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show web", "blkrepl service show web"),
    ("Save its description, to edit it", "blkrepl service show web --toml > web.toml"),
]))]
pub(crate) struct ServiceShowArgs {
    /// Name of the service.
    name: String,
    /// Print the service's description as TOML, which `service create` and `service set` read with --file.
    #[arg(long, conflicts_with = "json")]
    toml: bool,
}

impl ServiceShowArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let all = action::all(invocation)?;
        let service = action::find(&all, &self.name)?;
        let text =
            if self.toml { print::to_toml(action::spec_of(service)?) } else { services::show(service) };
        invocation.print(&json!(service), || text)
    }
}
