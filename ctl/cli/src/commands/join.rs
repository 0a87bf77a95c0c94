//! `blkrepl join`.

use std::path::PathBuf;

use blkrepl_cluster::NodeKind;
use blkrepl_host::args::path;
use blkrepl_host::config::CONFIG_DEFAULT;
use blkrepl_host::log;
use blkrepl_membership::setup::again::{self, Wanted};
use blkrepl_membership::setup::{self, DIR_DEFAULT, Extras, NodeLayout};
use blkrepl_raft::join::Token;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Set up this machine as a node of an existing cluster.
///
/// You need a token, which `blkrepl node add` or `blkrepl node rejoin` prints on a node of the cluster. If the command
/// was refused or interrupted, you can repeat it.
///
/// --services arms the watchdog for a moment to check it, and has its module loaded at boot, as in `blkrepl init`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Join with the token that `blkrepl node add n4` printed",
        "blkrepl join --token-file n4.token --listen 10.0.0.4",
    ),
]))]
pub(crate) struct JoinArgs {
    /// The token that `blkrepl node add` or `blkrepl node rejoin` printed.
    #[arg(required_unless_present = "token_file")]
    token: Option<Token>,
    /// Read the token from a file, or with `-` from standard input. This is safer, because other users of the machine
    /// can see a command line.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// The file of `blkrepl node key`, for a token that was made with --public-key.
    #[arg(long, value_name = "FILE", value_parser = path())]
    key: Option<PathBuf>,
    /// IP address or host name of this machine, without a port. Other machines reach the node there. A node that
    /// rejoins and still has its config file does not need this option.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Address or name that other machines use instead of --listen, for example behind NAT. The ports stay the same.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    advertise: Option<String>,
    /// This machine's address on a second network. Other nodes use it while the path to --listen is down.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    second: Option<String>,
    /// For a node that rejoins: compare each disk or file that has lost its metadata with its volume, and overwrite
    /// what differs.
    #[arg(long)]
    compare: bool,
    /// The node's config file, which this command writes.
    #[arg(long, value_name = "FILE", value_parser = path(), default_value = CONFIG_DEFAULT)]
    config: PathBuf,
    /// The directory for the node's state, keys and replica files.
    #[arg(long, value_name = "DIR", value_parser = path(), default_value = DIR_DEFAULT)]
    dir: PathBuf,
    /// Also serve NBD clients on other machines without TLS, and so without authentication.
    #[arg(long)]
    insecure: bool,
    /// Let the node run services. The command prepares a watchdog: the machine's own, or else the kernel's softdog. The
    /// other nodes of the cluster can then run programs as root on this machine.
    #[arg(long)]
    services: bool,
    /// Start the node now and at each boot, with systemd, and wait until it is up.
    #[arg(long)]
    start: bool,
    /// Succeed, and change nothing, if this machine has a node with these addresses. The token file may then be empty.
    #[arg(long, requires = "listen")]
    if_missing: bool,
}

impl JoinArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        log::set_up("warn");
        let token = self.token.clone().map_or_else(|| setup::token_in(self.token_file.as_deref()), Ok);
        let listen = self.listen.as_deref().unwrap_or_default();
        let advertise = self.advertise.as_deref();
        let layout = NodeLayout {
            listen,
            advertise,
            second: self.second.as_deref(),
            config: &self.config,
            dir: &self.dir,
            insecure: self.insecure,
        };
        let wrong = |text| clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, text).exit();
        let extras = Extras { services: self.services, start: self.start };
        if self.if_missing
            && !token.as_ref().is_ok_and(|token| token.rejoins.is_some())
            && let Some(found) = again::existing(&layout, &Wanted::Joined(token.as_ref().ok()), extras)?
        {
            return invocation.print(&found, || found.text.clone());
        }
        let token = token?;
        let key = self.key.as_deref().map(super::key::read).transpose()?;
        let made = match token.rejoins {
            _ if self.services && token.kind == NodeKind::Witness => {
                wrong("--services is for a data node, and this token is for a witness\n")
            }
            Some(starts) => extras.around(&self.config, || {
                setup::rejoin(&token, starts, &layout, self.compare, key.as_ref())
            })?,
            None if self.listen.is_none() => wrong("a new node needs its address: --listen <ADDRESS>\n"),
            None if self.compare => wrong("--compare is for a token of `blkrepl node rejoin`\n"),
            None => extras.around(&self.config, || setup::join(&token, &layout, key.as_ref()))?,
        };
        invocation.print(&made, || made.text.clone())
    }
}
