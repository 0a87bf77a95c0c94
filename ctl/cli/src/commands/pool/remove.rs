//! `blkrepl pool remove`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Forget a pool that holds no replica.
///
/// The directory or the volume group stays.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Stop using the pool 'bulk' of n1", "blkrepl pool remove bulk --on n1"),
]))]
pub(crate) struct PoolRemoveArgs {
    #[command(flatten)]
    request: request::PoolRemove,
}

impl PoolRemoveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
