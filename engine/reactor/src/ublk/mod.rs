//! The queue of a ublk device as a front end of the reactor (docs/internals/decisions/ublk.md).
//!
//! The kernel binds a queue to one thread, its *holder*, until that thread ends. A holder is a reactor, or a thread of
//! the device's keeper. The keeper tells the holder where requests go: to a volume of that reactor, or to a socket.
//!
//! ```text
//! control   makes, recovers and removes devices
//! orders    what a keeper says to a holder
//! tags      the requests of one queue, which stay in the kernel until they are answered
//! queues    the queues of one holder, and their routes
//! relay     the route to a socket
//! thread    a holder without volumes
//! ```

mod control;
mod orders;
mod queues;
mod relay;
mod tags;
mod thread;

pub use crate::client::{QueueOffer, RelayCodec};
pub use control::{Control, DeviceInfo, DeviceShape, DeviceState};
pub use orders::{Order, peer};
pub(crate) use queues::{Lane, Queues};
pub use thread::HolderThread;

/// Requests in flight on one device. A later release must serve the devices of this one.
const DEPTH: u16 = 128;
/// Longest read or write.
const REQUEST_LEN_MAX: u32 = 1 << 20;
const SECTOR_SHIFT: u32 = 9;

/// `_IOWR('u', number, argument_len)`. The driver ignores the direction.
const fn opcode(number: u32, argument_len: u32) -> u32 {
    3 << 30 | argument_len << 16 | (b'u' as u32) << 8 | number
}
