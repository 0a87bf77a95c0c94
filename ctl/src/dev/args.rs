//! The arguments of `blkrepl dev` and `blkrepl demo`.

use std::path::PathBuf;

use clap::Args;

use crate::admin::Durability;
use crate::process::args::{durability, path};
use crate::process::size::parse_volume_size;

/// Timing of the nodes that `dev` and `demo` start. What is not given follows from the lease.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct TimingArgs {
    /// Lease length in milliseconds [default: 1500]; the other times shrink or grow with it.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(100..=60_000))]
    pub leases: Option<u64>,
    /// Time between lease renewals in milliseconds.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(10..=60_000))]
    pub renew: Option<u64>,
    /// Time between Raft heartbeats in milliseconds.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(10..=60_000))]
    pub heartbeat: Option<u64>,
    /// Shortest Raft election timeout in milliseconds; the longest is twice that.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(20..=60_000))]
    pub election: Option<u64>,
}

/// `blkrepl dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Directory of the nodes. If it exists, the cluster in it is started again.
    #[arg(long, value_parser = path())]
    pub dir: PathBuf,
    /// Size of the volume, if it does not exist yet.
    #[arg(long, default_value = "1GiB", value_parser = parse_volume_size)]
    pub size: u64,
    /// Name of the volume.
    #[arg(long, default_value = "vol0")]
    pub volume: String,
    /// When a write is committed, if the volume does not exist yet.
    #[arg(long, value_parser = durability(), default_value = "flush")]
    pub durability: Durability,
    /// The nodes use no TLS with each other, if the cluster does not exist yet.
    #[arg(long)]
    pub no_tls: bool,
    /// Times.
    #[command(flatten)]
    pub timing: TimingArgs,
}

/// `blkrepl demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// File to write to the volume [default: this executable].
    pub file: Option<PathBuf>,
    /// Leave the cluster running and say how to use it.
    #[arg(long)]
    pub keep: bool,
    /// Directory to use; must not exist or be empty [default: a temporary one].
    #[arg(long, value_parser = path())]
    pub dir: Option<PathBuf>,
    /// Size of the volume [default: what FILE needs, at least 64MiB].
    #[arg(long, value_parser = parse_volume_size)]
    pub size: Option<u64>,
    /// Times.
    #[command(flatten)]
    pub timing: TimingArgs,
}
