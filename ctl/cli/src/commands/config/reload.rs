//! `blkrepl config reload`.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::bail;
use blkrepl_api::{Refusal, request};
use blkrepl_host::args::path;
use blkrepl_host::config;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// How long to wait for the admin socket: systemd may reload a node in the moment after it has started it.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two attempts to connect.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Have the asked node read its config file again, and apply what can change while it runs.
///
/// The command names the keys that it has applied, and those that need a restart. If the file has an error, nothing
/// changes and the command fails. `systemctl reload blkrepl` runs this command, and SIGHUP has the same effect.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Apply the changes to this machine's node.toml", "blkrepl config reload"),
]))]
pub(crate) struct ConfigReloadArgs {
    /// Ask the node whose admin socket this config file names, in place of --admin.
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: Option<PathBuf>,
}

impl ConfigReloadArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let socket = self.socket()?.unwrap_or_else(|| invocation.socket.clone());
        let reloaded = blkrepl_api::Admin::new(socket).ask(&request::ConfigReload {})?;
        invocation.print(&reloaded, || reloaded.text.clone())
    }

    /// The admin socket that `--config` names, once a node listens there.
    fn socket(&self) -> anyhow::Result<Option<PathBuf>> {
        let Some(file) = &self.config else { return Ok(None) };
        let unread = |error| Refusal::invalid(format!("the node keeps its settings: {error}"));
        let socket = config::load(file).map_err(unread)?.admin;
        let begun = Instant::now();
        while let Err(error) = UnixStream::connect(&socket) {
            if begun.elapsed() > SOCKET_TIMEOUT {
                bail!(
                    "cannot reach a node at {}, the admin socket in {}: {error}. If you have changed \
                     listen.admin, restart the node",
                    socket.display(),
                    file.display()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(Some(socket))
    }
}
