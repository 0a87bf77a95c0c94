//! `blkrepl map`, `unmap` and `mapped`: a volume as a block device of this machine, which outlives its primary.
//!
//! ```text
//! map, unmap, mapped   the three commands; args has their flags
//! activation/          a grant and a device together, for the disk of a guest
//! keeper               keeps a device connected to the primary of its volume
//! child                runs `map` and `unmap` from another program; older reads what earlier releases print
//! locator              finds that primary, starting from the address of any node
//! access               decides whether a connection has TLS, and with which certificate
//! stall                tells a slow device from one whose connection is stuck
//! front_end            what a keeper needs of a driver
//! nbd/                 the default driver: the kernel's NBD client
//! ublk/                the other driver; entry has what the kernel does not keep of such a device
//! device               the mapped devices, as sysfs shows them
//! stray                the files that stand where a device belongs
//! linux                the release of the kernel, its modules, and udev
//! record               the files in /run in which a keeper reports its state
//! trouble              the devices that need an operator
//! shutdown             unmounts a device while the machine shuts down
//! thaw                 ends a freeze before a device is given up
//! ```
//!
//! The device belongs to the kernel, so the keeper may end and start again under load.

#![forbid(unsafe_code)]

pub mod access;
pub mod activation;
mod args;
pub mod child;
pub mod device;
mod entry;
mod front_end;
mod keeper;
mod linux;
pub mod locator;
mod map;
mod mapped;
mod nbd;
mod older;
pub mod record;
pub mod shutdown;
mod stall;
mod stray;
mod thaw;
pub mod trouble;
mod ublk;
mod unmap;

pub use args::{MapArgs, MappedArgs, UnmapArgs};
pub use linux::wait_for_udev;
pub use map::{Announcement, map};
pub use mapped::{MappedView, mapped, table, volume_of};
pub use nbd::kernel::check_kernel;
pub use nbd::kernel_tls;
pub use thaw::thaw;
pub use ublk::keep_at_shutdown;
pub use unmap::{Unmapped, claim, end, unmap};
