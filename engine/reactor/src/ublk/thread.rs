//! A thread that only holds one queue, for a keeper whose primary is on another machine.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::rc::{Rc, Weak};
use std::thread::JoinHandle;

use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::{Queues, RelayCodec};
use crate::clock::boot_time;
use crate::memory::TRIM_INTERVAL;
use crate::ring::{Io, RING_ENTRIES, RingToken};

/// The thread ends when this is dropped. The kernel then takes the unanswered requests back.
#[derive(Debug)]
pub struct HolderThread(Option<(UnixStream, JoinHandle<()>)>);

impl HolderThread {
    /// Starts a holder for the device `index`, and returns the socket for its first orders.
    ///
    /// # Errors
    /// No socket or no thread can be made.
    pub fn start(index: u32, codec: RelayCodec) -> io::Result<(Self, UnixStream)> {
        let (orders, keeper) = UnixStream::pair()?;
        let (life, end) = UnixStream::pair()?;
        let thread = std::thread::Builder::new().name("queue".into()).spawn(move || {
            if let Err(error) = run(index, codec, keeper.into(), end.into()) {
                tracing::warn!("cannot serve /dev/ublkb{index}: {error}");
            }
        })?;
        Ok((Self(Some((life, thread))), orders))
    }
}

impl Drop for HolderThread {
    fn drop(&mut self) {
        if let Some((life, thread)) = self.0.take() {
            drop(life);
            let _has_reported_its_panic = thread.join();
        }
    }
}

fn run(index: u32, codec: RelayCodec, keeper: OwnedFd, end: OwnedFd) -> io::Result<()> {
    // For a privileged first holder, the kernel reads the partition table while it has the device locked. If the holder
    // died then, only a reboot would remove the device.
    let mut sets = capabilities(None)?;
    sets.effective.remove(CapabilitySet::SYS_ADMIN);
    set_capabilities(None, sets)?;

    let mut queues = Queues::new(Io::new(RING_ENTRIES, 0).map_err(io::Error::other)?);
    queues.listen_to(keeper, index, Weak::new(), codec);
    queues.io.watch_shutdown(&Rc::new(end), RingToken::Wake);
    let memory = queues.io.memory();
    let mut done = Vec::new();
    let mut trim_at = boot_time();
    while queues.io.in_kernel() > 0 {
        let deadline = memory.borrow().has_spare().then_some(trim_at);
        queues.io.enter_beyond(0, deadline, &mut done)?;
        for completion in done.drain(..) {
            match completion.token {
                RingToken::Queue(event) => queues.complete(event, completion),
                _ => queues.close_all(),
            }
        }
        while queues.next_client().is_some() {}
        if trim_at <= boot_time() {
            trim_at = boot_time().after(TRIM_INTERVAL);
            memory.borrow_mut().trim();
        }
    }
    Ok(())
}
