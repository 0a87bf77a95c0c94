//! `blkrepl guest`: what the libvirt hook, the Proxmox plugin, udev and the units call for a guest's disks.

mod libvirt;
mod saved;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_api::capacity::CapacityView;
use blkrepl_api::client;
use blkrepl_api::request::Hello;
use blkrepl_device::activation;
use blkrepl_host::log;
use clap::Subcommand;
use serde_json::json;

use crate::run::{ExitWith, Invocation};

/// Proxmox's web interface freezes while a storage does not answer.
const ROOM_TIMEOUT: Duration = Duration::from_millis(1500);

/// The parts of `volume activate` that other programs call.
#[derive(Debug, Subcommand)]
pub(crate) enum GuestCommand {
    /// Keep the device of an activated volume connected.
    Keep { volume: String },
    /// At a shut-down, keep a ublk device connected until it is unmapped.
    StandIn { device: String },
    /// At a shut-down, stop the domains that use a volume.
    Stop { volume: String },
    /// Give a volume up if its device is idle.
    Vacate { volume: String },
    /// Give back the grant of an activation that has ended.
    Tidy { volume: String },
    /// Wait until a volume is served, and a clone is complete.
    Await { volume: String },
    /// Succeed if udev is not to look into this device, such as nbd0.
    Hides { device: String },
    /// Do the work of libvirt's hook. The domain's XML is on standard input.
    Libvirt { domain: String, operation: String },
    /// Print the name of this machine's node.
    Node,
    /// Print the size and the free bytes of a pool, for volumes with so many copies.
    Room { copies: u8, pool: Option<String> },
}

impl GuestCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        log::set_up("warn");
        match self {
            Self::Keep { volume } => activation::keep(volume),
            Self::StandIn { device } => blkrepl_device::keep_at_shutdown(device),
            Self::Stop { volume } => activation::stop_guests(volume),
            Self::Vacate { volume } => activation::vacate_here(invocation, volume),
            Self::Tidy { volume } => activation::tidy(invocation, volume),
            Self::Await { volume } => {
                let (_, volume) =
                    activation::served(invocation, volume, Instant::now() + libvirt::START_TIMEOUT)?;
                invocation.print(&volume, String::new)
            }
            Self::Hides { device } => {
                activation::is_hidden(device).then_some(()).ok_or_else(|| ExitWith(1).into())
            }
            Self::Libvirt { domain, operation } => libvirt::run(invocation, domain, operation),
            Self::Node => {
                let hello = invocation.ask(&Hello {})?;
                invocation.print(&hello, || hello.node.clone())
            }
            Self::Room { copies, pool } => room(invocation, *copies, pool.as_deref()),
        }
    }
}

/// While a node is away, the others tell how full the pool is.
fn room(invocation: &Invocation, copies: u8, pool: Option<&str>) -> Result<()> {
    ensure!(client::ask(&invocation.socket, &Hello {}, ROOM_TIMEOUT)?.has_quorum, "this node has no quorum");
    let mut room = client::capacity(&invocation.socket, pool, copies, ROOM_TIMEOUT)?;
    if room.nodes < copies.into() {
        // The guests on a storage can start even if too few nodes take a new disk.
        let nodes = client::partial_status(&invocation.socket, &[], ROOM_TIMEOUT)?.nodes;
        let disks = CapacityView::of_disks(&nodes, pool, copies);
        room = CapacityView { free_bytes: room.free_bytes.min(disks.free_bytes), ..disks };
    }
    ensure!(room.nodes > 0 || pool.is_none(), "no node that answers has this pool; see `blkrepl pool list`");
    let CapacityView { size_bytes: size, free_bytes: free, .. } = room;
    invocation.print(&json!({"size": size, "free": free}), || format!("{size} {free}"))
}
