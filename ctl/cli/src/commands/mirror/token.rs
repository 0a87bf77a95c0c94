//! `blkrepl mirror token`.

use clap::Args;

use super::flags::TokenArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Print a new token for the far site of a mirror.
///
/// You need a new token if the first token has expired, if the far site was rebuilt, or if the sites no longer know the
/// keys of each other's nodes. A new site that uses the token replaces the present far site; while that site is
/// connected, this needs --replace. Repeat --address if the mirror was created with it.
///
/// An unused older token becomes invalid.
#[derive(Debug, Args)]
#[command(after_help = examples(&[("Invite a rebuilt site", "blkrepl mirror token shop")]))]
pub(crate) struct MirrorTokenArgs {
    /// Name of the mirror.
    mirror: String,
    /// Let a new site replace the far site, although that is connected.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    token: TokenArgs,
}

impl MirrorTokenArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.token.print_token(invocation, &self.mirror, self.replace)
    }
}
