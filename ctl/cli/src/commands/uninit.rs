//! `blkrepl uninit`.

use std::path::PathBuf;

use blkrepl_host::args::path;
use blkrepl_host::config::{self, CONFIG_DEFAULT};
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

/// Undo `init` or `join` on a stopped node that holds no data.
///
/// The command deletes the node's keys and its copy of the cluster state, and undoes --services and --start. Remove
/// the node from its cluster first.
///
/// The watchdog's module stays loaded until the next boot.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Remove the state and the keys of this machine's node", "blkrepl uninit"),
]))]
pub(crate) struct UninitArgs {
    /// The node's config file, which is renamed with the suffix .old.
    #[arg(long, value_name = "FILE", value_parser = path(), default_value = CONFIG_DEFAULT)]
    config: PathBuf,
    /// Proceed even if the node's own state says that it belongs to a cluster with other nodes.
    #[arg(long)]
    force: bool,
}

impl UninitArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let config = config::load(&self.config)?;
        let text = blkrepl_membership::setup::uninit::uninit(&config, self.force)?;
        invocation.print(&json!({"node": config.name, "text": text}), || text.clone())
    }
}
