//! `blkrepl volume move`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Move a volume's primary role to another node.
///
/// The replica on that node has to be in sync. No data is lost, and clients see a short pause. A service that uses the
/// volume stays on its node.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Make n2 the primary of vol0", "blkrepl volume move vol0 --to n2"),
    ("The short form, for the volume 'data'", "blkrepl move data --to n2"),
]))]
pub(crate) struct VolumeMoveArgs {
    #[command(flatten)]
    request: request::Move,
}

impl VolumeMoveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
