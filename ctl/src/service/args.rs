//! The arguments of `blkrepl service`.

use std::path::PathBuf;

use blkrepl_engine::control::service::{Address, Check, Probe, ServiceSpec, Step, VolumeUse};
use clap::{Args, Subcommand};

use super::file;
use crate::admin::{Refusal, RefusalKind};
use crate::process::args::path;

/// `blkrepl service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service and start it.
    Create {
        /// The service.
        #[command(flatten)]
        service: AwaitedArgs,
        /// What it is.
        #[command(flatten)]
        spec: SpecArgs,
        /// Do not start it.
        #[arg(long)]
        stopped: bool,
    },
    /// Replace the whole description of a service. Only `nodes` and `restarts` change while it runs.
    Update {
        /// The service.
        #[command(flatten)]
        service: NameArg,
        /// What it is.
        #[command(flatten)]
        spec: SpecArgs,
    },
    /// Delete a stopped service. Its volumes stay.
    Delete(NameArg),
    /// List the services and where they run.
    List,
    /// Show a service, its failures, and why its last runs ended.
    Show(NameArg),
    /// Start a service, and keep it running.
    Start(AwaitedArgs),
    /// Stop a service, and those that start after it.
    Stop(AwaitedArgs),
    /// Move a service to another node, with its group.
    Move {
        /// The service.
        #[command(flatten)]
        service: AwaitedArgs,
        /// Name of the node.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Begin maintenance: the service is not checked, started or stopped. A lost lease still ends it.
    Pause(NameArg),
    /// End maintenance.
    Resume(NameArg),
    /// Forget the failures of a service, so that all its nodes may run it again.
    Reset(NameArg),
}

/// Names a service.
#[derive(Debug, Args)]
pub struct NameArg {
    /// Name of the service.
    pub name: String,
}

/// Names a service whose change takes a while.
#[derive(Debug, Args)]
pub struct AwaitedArgs {
    /// Name of the service.
    pub name: String,
    /// Return as soon as the cluster has accepted the command.
    #[arg(long)]
    pub no_wait: bool,
}

/// The description of a service: a file, or flags.
#[derive(Debug, Args)]
pub struct SpecArgs {
    /// The description in TOML; see docs/services.md. It has more keys than there are flags.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "SpecFlags")]
    file: Option<PathBuf>,
    #[command(flatten)]
    flags: SpecFlags,
}

#[derive(Debug, Args)]
struct SpecFlags {
    /// The volume that is mapped for it.
    #[arg(long)]
    volume: Option<String>,
    /// Where the volume's file system is mounted.
    #[arg(long, value_name = "DIR", requires = "volume")]
    mount: Option<String>,
    /// An address that moves with it, such as 10.0.0.100/24; may be repeated.
    #[arg(long)]
    address: Vec<Address>,
    /// A systemd unit, exec:COMMAND that ends, or daemon:COMMAND that stays; may be repeated.
    #[arg(long, value_name = "STEP")]
    start: Vec<Step>,
    /// A libvirt domain.
    #[arg(long)]
    domain: Option<String>,
    /// A shell command that exits with 0 while the service is healthy.
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Restarts on one node within an hour, before it moves [default: 3].
    #[arg(long, value_name = "COUNT")]
    restarts: Option<u32>,
    /// The nodes that may run it [default: all that run services].
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Services that start before it and stop after it.
    #[arg(long, value_name = "SERVICE,...", value_delimiter = ',')]
    after: Vec<String>,
    /// Services that run on the same node.
    #[arg(long, value_name = "SERVICE,...", value_delimiter = ',')]
    with: Vec<String>,
}

impl SpecArgs {
    pub(super) fn read(&self) -> Result<Box<ServiceSpec>, Refusal> {
        if let Some(path) = &self.file {
            return file::load(path).map(Box::new).map_err(|why| RefusalKind::Invalid.with(why));
        }
        let (flags, default) = (&self.flags, ServiceSpec::default());
        let volume =
            flags.volume.clone().map(|name| VolumeUse { name, mount: flags.mount.clone(), options: None });
        let names = |names: &[String]| names.iter().map(|name| name.trim().to_owned()).collect();
        Ok(Box::new(ServiceSpec {
            volumes: volume.into_iter().collect(),
            addresses: flags.address.clone(),
            domain: flags.domain.clone(),
            start: flags.start.clone(),
            check: Check { probe: flags.check.clone().map(Probe::Exec), ..Check::default() },
            restarts: flags.restarts.unwrap_or(default.restarts),
            nodes: names(&flags.nodes),
            after: names(&flags.after),
            with: names(&flags.with),
            ..default
        }))
    }
}
