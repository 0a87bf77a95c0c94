//! `blkrepl supervise`.

use std::path::PathBuf;

use blkrepl_host::args::path;
use blkrepl_host::log;
use clap::Args;

/// Supervise the services of a node. The node starts this itself.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct SuperviseArgs {
    /// The directory in which the node writes its orders.
    #[arg(value_parser = path())]
    dir: PathBuf,
}

impl SuperviseArgs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        log::set_up("info");
        blkrepl_supervisor::run(&self.dir)
    }
}
