//! `blkrepl volume demote`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Take a volume out of service: it has no primary until `promote`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Stop serving vol0", "blkrepl volume demote vol0"),
    ("The short form, for the volume 'data'", "blkrepl demote data"),
]))]
pub(crate) struct VolumeDemoteArgs {
    #[command(flatten)]
    request: request::Demote,
}

impl VolumeDemoteArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
