//! The keeper's interface to the driver that presents a volume as a block device of this machine.
//!
//! A driver holds requests while there is no primary, and resends unanswered requests on its next connection, never on
//! two connections at once. It does not search for the primary.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use crate::device::{self, DeviceId, DeviceIdentity};
use crate::record;

/// The parameters of a new device.
#[derive(Clone, Debug)]
pub(crate) struct DeviceParameters {
    pub identity: DeviceIdentity,
    /// The device's size in bytes.
    pub size: u64,
    /// Logical and physical block size, bytes.
    pub block_size: u32,
    /// Transmission flags of the export.
    pub flags: u16,
    /// How long requests wait for a connection before they fail; `None`: for ever.
    pub give_up_after: Option<Duration>,
}

/// The request counters of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestCounters {
    /// Requests completed since the device was created.
    pub done: u64,
    /// Requests in flight.
    pub in_flight: u64,
}

/// The request counters of a device; `None` if they cannot be read.
pub(crate) fn progress(id: DeviceId) -> Option<RequestCounters> {
    // See Documentation/block/stat.rst: fields 0, 4, 11 and 15 count completed reads, writes, discards and flushes, and
    // field 8 counts the requests in flight.
    let stat = std::fs::read_to_string(id.sysfs().join("stat")).ok()?;
    let numbers: Vec<u64> = stat.split_whitespace().filter_map(|n| n.parse().ok()).collect();
    let done = [0, 4, 11, 15].iter().filter_map(|at| numbers.get(*at)).sum();
    Some(RequestCounters { done, in_flight: *numbers.get(8)? })
}

/// Whether a device has this identity, and is not unmapped.
pub(crate) fn is_there(id: DeviceId, identity: &DeviceIdentity) -> io::Result<bool> {
    Ok(device::identity(id)?.as_ref() == Some(identity)
        && !record::has_ended(Path::new(record::RUN_DIR), identity))
}

/// The size and the block size of a device.
pub(crate) fn size(id: DeviceId) -> Option<(u64, u32)> {
    device::mapped(id).ok()?.map(|mapped| (mapped.size, mapped.block_size))
}

/// A block device that is mapped to a volume.
pub(crate) trait FrontEnd {
    /// The device's volume and client session.
    fn identity(&self) -> &DeviceIdentity;

    /// Whether the device still exists, with the same identity.
    ///
    /// # Errors
    /// The device's state cannot be read.
    fn is_there(&self) -> io::Result<bool>;

    /// Makes the files in /run again that the device has lost.
    fn remake_files(&self) {}

    /// The device's request counters; `None` if they cannot be read.
    fn progress(&self) -> Option<RequestCounters>;

    /// The device's size and block size in bytes; `None` if the device is gone.
    fn size(&self) -> Option<(u64, u32)>;

    /// False if the kernel cannot change the device's size.
    fn can_grow(&self) -> bool {
        true
    }

    /// How the requests of a ublk device reach the primary.
    fn route(&self) -> Option<record::Route> {
        None
    }

    /// Replaces the device's dead connection; changes nothing if the old connection is still alive. `resize`: the new
    /// size and block size.
    ///
    /// # Errors
    /// The device is gone, or refuses the connection or the size.
    fn replace(&mut self, resize: Option<(u64, u32)>, connection: &OwnedFd) -> io::Result<()>;

    /// Waits up to `timeout` for a connection of the device to die, and returns whether one has. The report may concern
    /// a connection that has been replaced since.
    ///
    /// # Errors
    /// The device can no longer be watched.
    fn wait_dead(&mut self, timeout: Duration) -> io::Result<bool>;
}

/// Ends a connection for the kernel too, which has its own reference to the socket.
pub(crate) fn shut_down(connection: &OwnedFd) {
    // An error means that the connection is already dead, which is the goal.
    let _dead = rustix::net::shutdown(connection, rustix::net::Shutdown::Both);
}
