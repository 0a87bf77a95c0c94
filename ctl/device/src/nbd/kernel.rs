//! The kernel's NBD client, driven over generic netlink (family `nbd`, `linux/nbd-netlink.h`).
//!
//! A device created over netlink belongs to no process: the kernel holds its sockets, and the device exists until it is
//! disconnected. This module does not negotiate, and does not decide when to replace a socket.
//!
//! The driver's behaviour, and its consequences (Linux 6.1, `drivers/block/nbd.c`):
//! - A request that was sent and not answered stays with its socket when that dies. Only the block layer's timer
//!   takes it back ([`REQUEST_TIMEOUT`]) and sends it again; a request that was not sent yet waits and goes on at
//!   once.
//! - With one socket and a time-out of 0 that timer kills no socket: a slow request is left alone, and one whose
//!   socket was replaced is sent again.
//! - With several sockets the timer gives up the socket of a slow request, and resends the request on another socket at
//!   once, while the first copy may still arrive: so a device has only one socket (docs/internals/decisions/map.md).
//! - Without a dead-connection time-out all requests fail as soon as no socket is left.
//! - A reconfiguration replaces a dead socket. If no socket is dead, it silently ignores the new socket.
//! - The death of a socket is reported once, with only the device's number. A work item sends the report, so it may
//!   arrive after a reconfiguration.
//! - A device that was made by ioctl (as old releases of `nbd-client` do) cannot be driven by netlink, nor the
//!   other way round.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};

use super::netlink::{Attributes, NetlinkFamily, number};
use crate::device::{self, DeviceId, DeviceIdentity};
use crate::front_end::DeviceParameters;
use crate::linux::{load_module, wait_for_udev};
use crate::stray;

/// The block layer's timeout for an unanswered request. Its timer may fire a second later, so a shorter timeout does
/// not shorten a move (docs/internals/decisions/map.md).
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Largest request that the block layer builds by merging smaller requests.
const REQUEST_KIB_MAX: u32 = 1024;
/// The kernel's defaults for the settings that `tune` changes.
const KERNEL_DEFAULTS: [(&str, &str); 3] =
    [("queue/io_timeout", "30000"), ("queue/max_sectors_kb", "128"), ("queue/scheduler", "mq-deadline")];
/// Stands for "no timeout", within the range that the kernel can represent.
const ENDLESS_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How long `tune` waits for the kernel.
const TUNE_TIMEOUT: Duration = Duration::from_secs(5);

const FAMILY: &str = "nbd";
const FAMILY_VERSION: u8 = 1;
const GROUP: &str = "nbd_mc_group";
const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;
const LINK_DEAD: u8 = 4;
const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;

/// The kernel's NBD client.
#[derive(Debug)]
pub(crate) struct KernelNbd {
    requests: NetlinkFamily,
    /// Receives the kernel's reports of dead connections. Without this socket, the keeper has to detect them itself.
    events: Option<NetlinkFamily>,
}

/// Loads the module `nbd` if necessary.
///
/// # Errors
/// The kernel has no NBD client.
pub fn check_kernel() -> Result<()> {
    KernelNbd::open().map(drop)
}

impl KernelNbd {
    /// Opens the netlink family, and loads the module `nbd` if necessary.
    ///
    /// # Errors
    /// The kernel has no NBD client; the message names an alternative.
    pub(crate) fn open() -> Result<Self> {
        let requests = match NetlinkFamily::open(FAMILY, FAMILY_VERSION) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                load_module("nbd");
                NetlinkFamily::open(FAMILY, FAMILY_VERSION)
            }
            other => other,
        };
        let requests = requests.map_err(|error| {
            anyhow!(
                "this kernel has no NBD client ({error}): load its module (modprobe nbd) or install a kernel that \
                 has it; without it use nbdfuse and losetup, see \"Without the kernel's NBD\" in docs/how-to/map.md"
            )
        })?;
        let events = requests.listen(GROUP).context("cannot subscribe to the kernel's NBD events")?;
        Ok(Self { requests, events })
    }

    /// Creates the device `/dev/nbdINDEX`, or any free device, on the connection `socket`. Returns the device's index.
    ///
    /// # Errors
    /// The kernel refuses the request or is older than Linux 5.14, or a file stands in the place of the device.
    pub(crate) fn connect(
        &mut self,
        index: Option<u32>,
        parameters: &DeviceParameters,
        socket: &OwnedFd,
    ) -> Result<u32> {
        let give_up = dead_connection_timeout(parameters.give_up_after);
        let attributes = index.map_or_else(Attributes::default, |i| Attributes::default().u32(INDEX, i));
        let attributes = attributes
            .u64(SIZE_BYTES, parameters.size)
            .u64(BLOCK_SIZE_BYTES, parameters.block_size.into())
            .u64(TIMEOUT, 0)
            .u64(DEAD_CONN_TIMEOUT, give_up)
            .u64(SERVER_FLAGS, parameters.flags.into())
            .nest(SOCKETS, &nest_socket(socket))
            .string(BACKEND_IDENTIFIER, &parameters.identity.to_string());
        let answer = self.requests.ask(CONNECT, &attributes).map_err(|error| refused(index, &error))?;
        let index = answer.and_then(|answer| number(&answer, INDEX));
        let index = index.context("the kernel made an NBD device but did not report its number")?;
        if device::identity(DeviceId::nbd(index)).ok().flatten().as_ref() != Some(&parameters.identity) {
            let _given_back = self.disconnect(index);
            bail!("this kernel's NBD devices have no backend identifier; Linux 5.14 or later is needed");
        }
        stray::check_node(DeviceId::nbd(index)).inspect_err(|_| drop(self.disconnect(index)))?;
        tune(index);
        wait_for_udev();
        Ok(index)
    }

    /// Replaces the device's dead connection, and sets the size if `resize` is given. A live connection is not
    /// replaced.
    ///
    /// # Errors
    /// The kernel refuses: the device is gone, or has another identity.
    pub(crate) fn reconfigure(
        &mut self,
        index: u32,
        identity: &DeviceIdentity,
        resize: Option<(u64, u32)>,
        socket: &OwnedFd,
    ) -> io::Result<()> {
        let mut attributes = Attributes::default()
            .u32(INDEX, index)
            .string(BACKEND_IDENTIFIER, &identity.to_string())
            .nest(SOCKETS, &nest_socket(socket));
        if let Some((size, block_size)) = resize {
            attributes = attributes.u64(SIZE_BYTES, size).u64(BLOCK_SIZE_BYTES, block_size.into());
        }
        self.requests.ask(RECONFIGURE, &attributes).map(drop)
    }

    /// Sets how long requests of a device wait for a connection before they fail; `None`: for ever.
    ///
    /// # Errors
    /// The kernel refuses: the device is gone, or has another identity.
    pub(crate) fn give_up_after(
        &mut self,
        index: u32,
        identity: &DeviceIdentity,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        let attributes = Attributes::default()
            .u32(INDEX, index)
            .string(BACKEND_IDENTIFIER, &identity.to_string())
            .u64(DEAD_CONN_TIMEOUT, dead_connection_timeout(timeout));
        self.requests.ask(RECONFIGURE, &attributes).map(drop)
    }

    /// Disconnects a device. Its requests in flight fail.
    ///
    /// # Errors
    /// The kernel refuses the request.
    pub(crate) fn disconnect(&mut self, index: u32) -> io::Result<()> {
        self.requests.ask(DISCONNECT, &Attributes::default().u32(INDEX, index)).map(drop)
    }

    /// Waits up to `timeout` for a connection of the device to die, and returns whether one has.
    ///
    /// # Errors
    /// The netlink socket cannot be read.
    pub(crate) fn wait_dead(&mut self, index: u32, timeout: Duration) -> io::Result<bool> {
        let Some(events) = &mut self.events else {
            std::thread::sleep(timeout);
            return Ok(false);
        };
        let end = Instant::now() + timeout;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match events.hear(left) {
                Ok(told) => {
                    if told.iter().any(|(c, what)| *c == LINK_DEAD && number(what, INDEX) == Some(index)) {
                        return Ok(true);
                    }
                }
                // Netlink dropped messages, and the report of a dead connection may be among them.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(true),
                Err(error) => return Err(error),
            }
            if left.is_zero() {
                return Ok(false);
            }
        }
    }
}

/// The dead-connection timeout in seconds, the kernel's unit.
fn dead_connection_timeout(timeout: Option<Duration>) -> u64 {
    timeout.unwrap_or(ENDLESS_TIMEOUT).as_secs()
}

fn nest_socket(socket: &OwnedFd) -> Attributes {
    let fd = u32::try_from(socket.as_raw_fd()).expect("an open descriptor is not negative");
    Attributes::default().nest(SOCK_ITEM, &Attributes::default().u32(SOCK_FD, fd))
}

fn refused(index: Option<u32>, error: &io::Error) -> anyhow::Error {
    match (index, error.raw_os_error()) {
        (Some(index), Some(libc::EBUSY)) => {
            anyhow!("/dev/nbd{index} is in use; name another device, or leave it out to get a free one")
        }
        (_, Some(libc::EPERM | libc::EACCES)) => anyhow!("the kernel lets only root map a device"),
        (Some(index), Some(libc::EINVAL)) => {
            anyhow!("the kernel cannot create /dev/nbd{index} ({error}); see `dmesg`")
        }
        _ => anyhow!("the kernel cannot create an NBD device: {error}; see `dmesg`"),
    }
}

/// Writes the sysfs settings that netlink has no attribute for, unless they are already set. Without them the device
/// works, but is slower.
///
/// The kernel changes a setting only when no request is in flight. If the connection has died, that needs the keeper,
/// so the writes go on in the background after [`TUNE_TIMEOUT`].
pub(crate) fn tune(index: u32) {
    let (running, ended) = mpsc::channel::<()>();
    let write = move || {
        write_settings(index);
        drop(running);
    };
    match std::thread::Builder::new().spawn(write) {
        Ok(_) => _ = ended.recv_timeout(TUNE_TIMEOUT),
        Err(error) => tracing::warn!("cannot tune {}: {error}", DeviceId::nbd(index).node().display()),
    }
}

fn write_settings(index: u32) {
    let last = ("queue/io_timeout", REQUEST_TIMEOUT.as_millis().to_string());
    let is_set = |(name, value): &(&str, String)| {
        std::fs::read_to_string(DeviceId::nbd(index).sysfs().join(name))
            .is_ok_and(|text| text.trim() == value)
    };
    if is_set(&last) {
        return;
    }
    for (name, value) in [
        ("queue/max_sectors_kb", REQUEST_KIB_MAX.to_string()),
        // The replicas' disks have schedulers of their own.
        ("queue/scheduler", "none".to_owned()),
        // Trigger udev again: `backend` was still empty when the kernel announced the device.
        ("uevent", "change".to_owned()),
        last,
    ] {
        let path = DeviceId::nbd(index).sysfs().join(name);
        if let Err(error) = std::fs::write(&path, &value) {
            tracing::warn!("cannot write {value} to {}: {error}", path.display());
        }
    }
}

/// Undoes [`tune`] after a device is disconnected: /dev/nbdN remains, and another program may use it next.
pub(crate) fn untune(index: u32, ended: &DeviceIdentity) {
    if device::identity(DeviceId::nbd(index)).ok().flatten().is_some_and(|now| now != *ended) {
        return;
    }
    for (name, value) in KERNEL_DEFAULTS {
        let path = DeviceId::nbd(index).sysfs().join(name);
        if let Err(error) = std::fs::write(&path, value) {
            tracing::debug!("cannot write {value} to {}: {error}", path.display());
        }
    }
}
