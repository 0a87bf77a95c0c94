//! `blkrepl service list`.

use blkrepl_api::services;
use clap::Args;
use serde_json::json;

use super::action;
use crate::help::examples;
use crate::run::Invocation;

/// List the services and where they run.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the services", "blkrepl service list"),
]))]
pub(crate) struct ServiceListArgs;

impl ServiceListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let all = action::all(invocation)?;
        invocation.print(&json!(all), || services::list(&all))
    }
}
