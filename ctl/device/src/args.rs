//! The arguments of `blkrepl map`, `unmap` and `mapped`.

use std::path::PathBuf;

use anyhow::anyhow;
use blkrepl_api::time::seconds;
use blkrepl_cluster::Via;
use blkrepl_host::args::path;
use blkrepl_nbd::ServerAddress;
use clap::Args;

use crate::device::{DeviceId, parse_node};
use crate::locator::target_of;

/// `blkrepl map`.
#[derive(Debug, Args)]
pub struct MapArgs {
    /// Name of the volume, or of a snapshot such as db@monday. The device of a snapshot is read-only.
    pub volume: String,
    /// The device, such as /dev/nbd0 or /dev/ublkb0 [default: one that is free].
    #[arg(value_name = "DEVICE", value_parser = parse_node)]
    pub device: Option<DeviceId>,
    /// The driver: nbd, or ublk, which needs Linux 6.12 and is faster on the primary's machine [default: that of the
    /// named or existing device, or else nbd].
    #[arg(long, value_name = "DRIVER")]
    pub via: Option<Via>,
    /// Offer no node the queue of a ublk device. For tests that have all nodes on one machine.
    #[arg(long, hide = true)]
    pub only_relay: bool,
    /// Make no new device.
    #[arg(long, hide = true, overrides_with = "only_existing")]
    pub only_existing: bool,
    /// Make each write stable at once, so that the kernel sends no flushes. This speeds up commits on a volume with
    /// `--durability always`.
    #[arg(long)]
    pub write_through: bool,
    /// NBD address of a node of the cluster; may be repeated. One reachable node is enough, since it knows the others
    /// [default: the nodes in --config].
    #[arg(long = "node", value_name = "HOST:PORT", value_parser = parse_nbd_address, conflicts_with = "config")]
    pub nodes: Vec<ServerAddress>,
    /// Config file of this machine's node [default: /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub config: Option<PathBuf>,
    /// Connect only over TLS, with the folder that `blkrepl client add` wrote. Needs --node; with --config the node's
    /// own certificate is used.
    #[arg(long, value_name = "DIR", value_parser = path(), requires = "nodes", conflicts_with = "config")]
    pub tls_certificates: Option<PathBuf>,
    /// Encrypt in this process, as on a kernel without TLS. The device then pauses while this process does not run.
    #[arg(long)]
    pub no_kernel_tls: bool,
    /// Make a read-only device, which keeps no other host from writing. Mount it only while no host writes.
    #[arg(long)]
    pub read_only: bool,
    /// Block size of the device in bytes; 512 for a file system that was made with sectors of 512 bytes [default:
    /// 4096].
    #[arg(long, value_name = "BYTES", value_parser = parse_device_block_size)]
    pub block_size: Option<u32>,
    /// Seconds without a primary after which requests fail [default: never; they wait].
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=31_536_000))]
    pub give_up_after: Option<u64>,
}

/// `blkrepl unmap`.
#[derive(Debug, Args)]
pub struct UnmapArgs {
    /// Name of the volume or snapshot, or the device.
    #[arg(value_name = "VOLUME|DEVICE")]
    pub what: String,
    /// Unmap even while in use. Unwritten data is lost. A node that hangs with the requests of a ublk device is killed.
    #[arg(long)]
    pub force: bool,
}

/// `blkrepl mapped`.
#[derive(Debug, Args)]
pub struct MappedArgs {
    /// Print only the volume of this device, such as nbd0; for the udev rule.
    #[arg(long, value_name = "DEVICE")]
    pub volume_of: Option<String>,
}

fn parse_nbd_address(text: &str) -> anyhow::Result<ServerAddress> {
    target_of(text)
        .ok_or_else(|| anyhow!("'{text}' is not the NBD address of a node, such as 10.0.0.1:10809"))
}

fn parse_device_block_size(text: &str) -> anyhow::Result<u32> {
    let size = text.parse().ok().filter(|size: &u32| size.is_power_of_two() && (512..=4096).contains(size));
    size.ok_or_else(|| anyhow!("'{text}' is not a block size: 512, 1024, 2048 or 4096 bytes"))
}
