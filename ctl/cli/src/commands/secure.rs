//! `blkrepl secure`.

use blkrepl_api::request;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Switch a cluster over to TLS, or replace its certificate authority.
///
/// The volumes stay in service meanwhile. Every node must be running, except a vote-only witness.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Switch a cluster that has no TLS over to TLS", "blkrepl secure"),
    ("Replace the certificate authority", "blkrepl secure --rotate"),
]))]
pub(crate) struct SecureArgs {
    /// Also check clients without a certificate on a node's own machine: admit only operators and the users in
    /// `nbd.local_users`.
    #[arg(long, conflicts_with = "rotate")]
    local_users: bool,
    /// Replace the cluster's existing certificate authority.
    #[arg(long)]
    rotate: bool,
    /// With --rotate: proceed even if clients still have a certificate of the old authority. These clients lose their
    /// access.
    #[arg(long, requires = "rotate")]
    force: bool,
}

impl SecureArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if self.rotate {
            invocation.change(&request::Rotate { force: self.force })
        } else if self.local_users {
            invocation.change(&request::CheckLocalUsers {})
        } else {
            invocation.change(&request::Secure {})
        }
    }
}
