//! The driver of a device: the kernel's NBD client.
//!
//! ```text
//! kernel       connects, reconfigures and disconnects a device
//! netlink      the messages that carry these requests
//! kernel_tls   whether the kernel can encrypt a device's connection
//! refuser      a server that fails all requests, once they have waited long enough for a primary
//! ```

pub(crate) mod device;
pub(crate) mod kernel;
pub mod kernel_tls;
mod netlink;
pub(crate) mod refuser;
