//! `blkrepl config`: the list of its commands.

mod check;
mod reload;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Check a node's config file, or apply its changes.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Check the config file before you restart the node", "blkrepl config check /etc/blkrepl/node.toml"),
]))]
pub(crate) enum ConfigCommand {
    Check(check::ConfigCheckArgs),
    Reload(reload::ConfigReloadArgs),
}

impl ConfigCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Check(args) => args.run(invocation),
            Self::Reload(args) => args.run(invocation),
        }
    }
}
