//! The command line. The chart runs every command but `plugin`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use blkrepl_api::client::ADMIN_SOCKET_DEFAULT;
use blkrepl_host::{console, log};
use clap::{Args, Parser};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::controller;
use crate::kubernetes::Kube;
use crate::pods::{Here, agent, choose, node};
use crate::rpc::Services;
use crate::staging::Stager;
use crate::storage::Storage;

/// The CSI driver of blkrepl; see docs/how-to/kubernetes.md.
#[derive(Parser)]
#[command(name = "blkrepl-csi", version)]
enum Command {
    /// Serve the CSI services for a cluster that exists, without the API of Kubernetes.
    Plugin(Plugin),
    /// Label the storage machines.
    Choose {
        /// A machine that stores data; may be repeated [default: up to three are chosen].
        #[arg(long)]
        data: Vec<String>,
        /// A machine that only votes; may be repeated.
        #[arg(long)]
        witness: Vec<String>,
    },
    /// Found or join the cluster, and run this machine's node.
    Node(node::NodeOptions),
    /// While the machine shuts down, wait until its devices have ended.
    Linger,
    /// Make volumes and snapshots, move grants, and fail pods over, while the node beside this container leads.
    Controller {
        /// A pool for each data node, in a directory or a volume group; may be repeated. The first is the default.
        #[arg(long, value_name = "NAME=PLACE", value_parser = parse_pool)]
        pool: Vec<(String, String)>,
    },
    /// Map and mount volumes for this machine's kubelet.
    Agent {
        /// The kubelet's directory.
        #[arg(long, value_name = "DIR")]
        kubelet_dir: PathBuf,
    },
    /// Do nothing, in the pod that holds up a drain.
    Guard,
}

#[derive(Args)]
#[command(group = clap::ArgGroup::new("service").required(true).multiple(true))]
struct Plugin {
    /// The socket to listen on, as a path or as unix://PATH.
    #[arg(long, value_name = "SOCKET")]
    endpoint: String,
    /// Serve the service Controller, through this admin socket or folder of a provisioner.
    #[arg(long, value_name = "SOCKET|DIR", group = "service")]
    admin: Option<PathBuf>,
    /// Serve the service Node, as this client with the role host.
    #[arg(long, value_name = "CLIENT", group = "service")]
    host: Option<String>,
    /// The folder of that host.
    #[arg(long, value_name = "DIR", default_value = "/etc/blkrepl/host")]
    host_dir: PathBuf,
}

fn parse_pool(text: &str) -> Result<(String, String)> {
    text.split_once('=')
        .map(|(name, place)| (name.into(), place.into()))
        .context("write NAME=/DIR or NAME=VG")
}

/// Runs the command of this process.
pub fn main() -> ExitCode {
    let command = Command::parse();
    log::set_up("info,kube_client=off,kube_runtime=off");
    // A loop must not die unnoticed.
    std::panic::set_hook(Box::new(|panic| {
        console::err(panic);
        std::process::exit(101);
    }));
    run(command).map_or_else(
        |why| {
            console::err(format_args!("blkrepl-csi: {why:#}"));
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn here() -> Result<Here> {
    Ok(Here { kube: Kube::new()?, machine: std::env::var("BLKREPL_MACHINE").context("BLKREPL_MACHINE")? })
}

fn run(command: Command) -> Result<()> {
    // The first process of a container ignores a signal that it does not handle.
    if !matches!(command, Command::Agent { .. }) {
        for signal in [SIGTERM, SIGINT].into_iter() {
            signal_hook::flag::register_conditional_shutdown(
                signal,
                i32::from(matches!(command, Command::Choose { .. })),
                Arc::new(true.into()),
            )?;
        }
    }
    let local = Storage::new(ADMIN_SOCKET_DEFAULT);
    match command {
        Command::Choose { data, witness } => return choose::run(&Kube::new()?, &data, &witness),
        Command::Node(options) => return node::run(&here()?, &options),
        Command::Linger => return node::linger(&here()?, &local),
        Command::Agent { kubelet_dir } => return agent::run(&here()?, &kubelet_dir),
        Command::Controller { pool } => {
            let Here { kube, machine } = here()?;
            controller::run(kube, local, machine, pool)
        }
        Command::Plugin(Plugin { endpoint, admin, host, host_dir }) => {
            let node =
                host.map(|host| Stager::new(host, &std::path::absolute(host_dir)?, false)).transpose()?;
            node.iter().for_each(|stager| stager.stay_in_touch(|| {}));
            let socket = endpoint.trim_start_matches("unix://").trim_start_matches("unix:");
            Services { controller: admin.map(Storage::new), node, ..Services::default() }
                .listen(socket.as_ref())?;
        }
        Command::Guard => {}
    }
    loop {
        std::thread::park();
    }
}
