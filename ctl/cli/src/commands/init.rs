//! `blkrepl init`.

use std::path::{Path, PathBuf};

use blkrepl_host::args::path;
use blkrepl_host::config::{self, CONFIG_DEFAULT};
use blkrepl_membership::setup::again::{self, Wanted};
use blkrepl_membership::setup::init;
use blkrepl_membership::setup::{self, DIR_DEFAULT, Extras, NodeLayout};
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

/// Set up this machine as the first node of a new cluster.
///
/// With --listen, the command writes the config file and creates a cluster that uses TLS. With --config alone, it sets
/// up a node from a config file that you wrote yourself. Run it once, before the first start of the node.
///
/// --services arms the watchdog for a moment to check it. The file
/// `/etc/systemd/system/blkrepl.service.d/blkrepl-watchdog.conf` loads its module at boot. Without systemd, or with
/// another --config, a file in `/etc/modules-load.d` does that.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Create a cluster on the machine with the address 10.0.0.1", "blkrepl init --listen 10.0.0.1 --name n1"),
]))]
#[command(group = clap::ArgGroup::new("what").args(["config", "listen"]).required(true).multiple(true))]
pub(crate) struct InitArgs {
    /// The node's config file. With --listen, the command writes this file [default with --listen:
    /// /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: Option<PathBuf>,
    /// IP address or host name of this machine, without a port. Other machines reach the node there.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Address or name that other machines use instead of --listen, for example behind NAT. The ports stay the same.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    advertise: Option<String>,
    /// This machine's address on a second network. Other nodes use it while the path to --listen is down.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    second: Option<String>,
    /// Name of the node [default: this machine's host name].
    #[arg(long, requires = "listen")]
    name: Option<String>,
    /// The directory for the node's state, keys and replica files.
    #[arg(long, value_name = "DIR", requires = "listen", value_parser = path(), default_value = DIR_DEFAULT)]
    dir: PathBuf,
    /// Also serve NBD clients on other machines without TLS, and so without authentication. Nodes always use TLS with
    /// each other.
    #[arg(long, requires = "listen")]
    insecure: bool,
    /// Let the node run services. The command prepares a watchdog: the machine's own, or else the kernel's softdog. The
    /// other nodes of the cluster can then run programs as root on this machine.
    #[arg(long, requires = "listen")]
    services: bool,
    /// Start the node now and at each boot, with systemd, and wait until it is up.
    #[arg(long, requires = "listen")]
    start: bool,
    /// Succeed, and change nothing, if this machine has a node with these names and addresses.
    #[arg(long)]
    if_missing: bool,
}

impl InitArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let file = self.config.as_deref().unwrap_or(Path::new(CONFIG_DEFAULT));
        if let Some(listen) = &self.listen {
            let layout = NodeLayout {
                listen,
                advertise: self.advertise.as_deref(),
                second: self.second.as_deref(),
                config: file,
                dir: &self.dir,
                insecure: self.insecure,
            };
            let extras = Extras { services: self.services, start: self.start };
            let name = self.name.as_deref();
            let found = self
                .if_missing
                .then(|| again::existing(&layout, &Wanted::First(name), extras))
                .transpose()?;
            let made =
                found.flatten().map_or_else(|| extras.around(file, || setup::alone(&layout, name)), Ok)?;
            return invocation.print(&made, || made.text.clone());
        }
        let config = config::load(file)?;
        if self.if_missing && again::has_database(&config) {
            let found = again::found_as_it_is(&config, file);
            return invocation.print(&found, || found.text.clone());
        }
        anyhow::ensure!(
            config.has_list,
            "{} has no [[cluster]] list: its node was set up by `init --listen` or `join`. \
             If its cluster state is lost, type `blkrepl node rejoin {}` on another node",
            file.display(),
            config.name
        );
        let database = init::create(&config)?;
        let text = format!("initialised {} in {}", config.name, config.dir.display());
        invocation.print(&json!({"node": config.name, "dir": config.dir, "store": database}), || text)
    }
}
