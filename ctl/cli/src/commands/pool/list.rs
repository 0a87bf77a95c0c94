//! `blkrepl pool list`.

use blkrepl_api::render;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// List the pools, and how much room they have left.
///
/// PROMISED is what the thin replicas in a pool will take in addition, once all their blocks are written.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("List the pools of all nodes", "blkrepl pool list"),
]))]
pub(crate) struct PoolListArgs;

impl PoolListArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.catch_up_or_warn();
        let mut pools = render::storage_of(&invocation.partial_status(&[])?.nodes);
        pools.retain(|one| one.storage.pool.is_some());
        pools.sort_by(|a, b| a.storage.pool.cmp(&b.storage.pool));
        let none = "No pools. Add one with: blkrepl pool add NAME --on NODE --lvm VG";
        invocation.print(&pools, || if pools.is_empty() { none.into() } else { render::storage(&pools) })
    }
}
