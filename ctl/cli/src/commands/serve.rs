//! `blkrepl serve`.

use std::path::PathBuf;

use blkrepl_host::args::path;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::{config, first_process, log};
use blkrepl_membership::listener::activation::Passed;
use clap::Args;

use crate::help::examples;
use crate::run::ExitWith;

/// Runs a node. The binary supplies it, so that an edit of the daemon does not have the commands compiled again.
pub type Daemon = fn(LiveConfig, Vec<Passed>) -> anyhow::Result<()>;

/// Run a node until it gets SIGTERM or SIGINT.
///
/// The systemd unit blkrepl.service runs this command. Set the node up first, with `blkrepl init` or `blkrepl join`.
/// When it is told to stop, the node hands over its services, marks its replicas clean and exits. SIGHUP makes it read
/// its config file again, as `blkrepl config reload` does.
///
/// A socket from systemd must be named `nbd`, or listen on an NBD address of the config file. A witness accepts none.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Run this machine's node in the foreground", "blkrepl serve --config /etc/blkrepl/node.toml"),
]))]
pub(crate) struct ServeArgs {
    /// The node's config file.
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: PathBuf,
}

impl ServeArgs {
    pub(crate) fn run(&self, daemon: Daemon, passed: anyhow::Result<Vec<Passed>>) -> anyhow::Result<()> {
        // Passed sockets belong to this process id.
        if std::process::id() == 1 && passed.as_ref().is_ok_and(Vec::is_empty) {
            let code = first_process::run_in_child()?;
            return if code == 0 { Ok(()) } else { Err(ExitWith(code).into()) };
        }
        log::set_up("info");
        let (config, text) = config::load_with_text(&self.config)?;
        daemon(LiveConfig::new(config, &text), passed?)
    }
}
