//! `blkrepl health unaccept`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Take back the acceptance of a risk, so that it causes a warning again.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Warn again if the volume 'data' has only one copy", "blkrepl health unaccept one_copy data"),
]))]
pub(crate) struct HealthUnacceptArgs {
    #[command(flatten)]
    request: request::HealthUnaccept,
}

impl HealthUnacceptArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
