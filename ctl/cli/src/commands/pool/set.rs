//! `blkrepl pool set`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Limit how far a pool is overbooked, or choose when health warns of it.
///
/// The limits hold on each node that has a pool of this name. Beyond the limit, no volume is created or enlarged there,
/// and no replica is added.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Allow volumes of twice the pool's size, and warn early", "blkrepl pool set bulk --overbook 200% --warn-at 80%"),
]))]
pub(crate) struct PoolSetArgs {
    #[command(flatten)]
    request: request::PoolSet,
}

impl PoolSetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request)
    }
}
