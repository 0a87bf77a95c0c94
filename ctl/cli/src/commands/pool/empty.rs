//! `blkrepl pool empty`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Move all replicas out of a pool, without lowering the number of copies.
///
/// Each replica moves to a node that has no replica of its volume.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Empty the pool 'bulk' of n1", "blkrepl pool empty bulk --on n1"),
]))]
pub(crate) struct PoolEmptyArgs {
    #[command(flatten)]
    request: request::PoolEmpty,
}

impl PoolEmptyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.run_job(&self.request)
    }
}
