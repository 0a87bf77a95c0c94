//! Devices of the kernel's ublk driver (docs/internals/decisions/ublk.md).
//!
//! ```text
//! device     the keeper's part: makes a device, and gives its queue a holder and a route
//! holder     gives orders to that holder
//! removal    removes a device, and what a killed keeper has left
//! stand_in   a keeper for the shutdown
//! ```

mod device;
mod holder;
mod removal;
mod stand_in;

use std::io::ErrorKind;

use anyhow::{Result, anyhow, ensure};
use blkrepl_reactor::ublk::Control;

pub(crate) use self::device::UblkDevice;
pub(crate) use self::removal::{has_disk, remove, remove_unknown};
pub use self::stand_in::keep_at_shutdown;
use crate::linux::{is_at_least, load_module};

const LINUX_MIN: (u32, u32) = (6, 12);

/// Loads the driver if necessary.
pub(crate) fn open() -> Result<Control> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let (major, minor) = LINUX_MIN;
    ensure!(
        is_at_least(&release, LINUX_MIN),
        "ublk needs Linux {major}.{minor} or later, and this is {release}; install a newer kernel, or map via nbd"
    );
    let control = Control::open().or_else(|_| {
        load_module("ublk_drv");
        Control::open()
    });
    control.map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            anyhow!("this kernel has no ublk: load its module (modprobe ublk_drv), or map via nbd")
        }
        _ => anyhow!("cannot use /dev/ublk-control, which needs root and io_uring: {error}"),
    })
}
