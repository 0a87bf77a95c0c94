//! `blkrepl cluster`: the list of its commands.

mod lease;
mod recover;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Show or change the lease, or repair a cluster that has lost its quorum for good.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Show the length of the lease", "blkrepl cluster lease"),
    (
        "Go on with this node alone, after the other nodes are lost for good",
        "blkrepl cluster recover --config /etc/blkrepl/node.toml --force",
    ),
]))]
pub(crate) enum ClusterCommand {
    Lease(lease::ClusterLeaseArgs),
    Recover(recover::ClusterRecoverArgs),
}

impl ClusterCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Lease(args) => args.run(invocation),
            Self::Recover(args) => args.run(invocation),
        }
    }
}
