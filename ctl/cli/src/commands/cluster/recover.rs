//! `blkrepl cluster recover`.

use std::path::PathBuf;

use blkrepl_host::args::path;
use blkrepl_host::{config, log};
use blkrepl_membership::setup::init;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Make this stopped node the only voter of a new cluster.
///
/// Use this only when a majority of the voters is lost for good. The new cluster refuses the other nodes of the old
/// cluster.
///
/// Afterwards all services are stopped, and maintenance mode is off. Volumes without a replica on this node are
/// dropped. The command lists the clients and other rights whose revocation this node may have missed.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Go on with this node alone, after the other nodes are lost for good",
        "blkrepl cluster recover --config /etc/blkrepl/node.toml --force",
    ),
]))]
pub(crate) struct ClusterRecoverArgs {
    /// The node's config file.
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: PathBuf,
    /// Confirm that the other voters will never come back.
    #[arg(long)]
    force: bool,
    /// Proceed even if the other nodes have refused this node as restored or cloned. Data that was written after the
    /// backup of this node is lost.
    #[arg(long, requires = "force")]
    rolled_back: bool,
}

impl ClusterRecoverArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        log::set_up("warn");
        let report = init::recover(&config::load(&self.config)?, self.force, self.rolled_back)?;
        invocation.print(&report, || report.text.clone())
    }
}
