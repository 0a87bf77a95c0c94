//! `blkrepl health accept`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Accept a risk, so that it no longer causes a warning.
///
/// The risk is then shown as accepted, and sends no notification. An outage cannot be accepted.
///
/// The acceptance holds for the whole cluster, until you take it back or delete its subject.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Accept that the volume 'data' has only one copy", "blkrepl health accept one_copy data"),
    ("Accept that the cluster has no witness", "blkrepl health accept no_witness"),
]))]
pub(crate) struct HealthAcceptArgs {
    #[command(flatten)]
    request: request::HealthAccept,
}

impl HealthAcceptArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
