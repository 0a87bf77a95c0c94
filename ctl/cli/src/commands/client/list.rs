//! `blkrepl client list`.

use blkrepl_api::request;
use blkrepl_api::security;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the clients, and the volumes that they may use.
///
/// With --json, each client has `name`, `key`, `certificate_ends`, `volumes` and `old_authority`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the clients", "blkrepl client list"),
]))]
pub(crate) struct ClientListArgs;

impl ClientListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let clients = invocation.ask(&request::Clients {})?;
        invocation.print(&clients, || security::list(&clients))
    }
}
