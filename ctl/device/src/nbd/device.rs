//! The keeper's view of an nbd device.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use super::kernel::KernelNbd;
use crate::device::{DeviceId, DeviceIdentity};
use crate::front_end::{self, FrontEnd, RequestCounters};

/// A device of the kernel's NBD client.
#[derive(Debug)]
pub(crate) struct KernelDevice {
    pub kernel: KernelNbd,
    pub index: u32,
    pub identity: DeviceIdentity,
}

impl FrontEnd for KernelDevice {
    fn identity(&self) -> &DeviceIdentity {
        &self.identity
    }

    fn is_there(&self) -> io::Result<bool> {
        front_end::is_there(DeviceId::nbd(self.index), &self.identity)
    }

    fn progress(&self) -> Option<RequestCounters> {
        front_end::progress(DeviceId::nbd(self.index))
    }

    fn size(&self) -> Option<(u64, u32)> {
        front_end::size(DeviceId::nbd(self.index))
    }

    fn replace(&mut self, resize: Option<(u64, u32)>, connection: &OwnedFd) -> io::Result<()> {
        self.kernel.reconfigure(self.index, &self.identity, None, connection)?;
        if resize.is_some() {
            // Resize in a second call: newer kernels wait for requests in flight before they set a size, and these
            // requests need the new connection.
            self.kernel.reconfigure(self.index, &self.identity, resize, connection)?;
        }
        Ok(())
    }

    fn wait_dead(&mut self, timeout: Duration) -> io::Result<bool> {
        self.kernel.wait_dead(self.index, timeout)
    }
}
