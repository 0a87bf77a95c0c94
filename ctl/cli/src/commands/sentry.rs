//! `blkrepl sentry`.

use blkrepl_host::log;
use clap::Args;

/// Tell the other nodes when a node's process has ended. The node starts this itself.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct SentryArgs {
    /// The process id of the node.
    pid: i32,
}

impl SentryArgs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        log::set_up("info");
        blkrepl_membership::sentry::run(self.pid)
    }
}
