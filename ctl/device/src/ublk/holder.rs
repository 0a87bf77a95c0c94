//! A connection to the thread that holds the queue of a device.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blkrepl_host::mounts::{descriptors, processes};
use blkrepl_host::node_dir;
use blkrepl_host::random::random_id;
use blkrepl_reactor::ublk::{Order, QueueOffer, peer};
use rustix::process::Signal;

use crate::entry::Entry;

/// A holder that is silent for so long is killed. No other process can get the queue while it lives.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Holder(pub UnixStream);

impl Holder {
    /// The present holder, if there is one.
    pub(super) fn of(index: u32) -> Option<Self> {
        UnixStream::connect(Entry::of(index).socket()).ok().map(Self)
    }

    /// The reactor at the other end of `connection`, if it runs on this machine.
    pub(super) fn behind(connection: &OwnedFd, index: u32) -> io::Result<Option<Self>> {
        let random = random_id().map_err(io::Error::other)?;
        let offer = QueueOffer { index, address: random as u64, password: (random >> 64) as u64 };
        Ok(offer.make(|| blkrepl_nbd::device::offer_queue(connection, offer))?.map(Self))
    }

    /// Returns the holder's answer; the outer error says that there is none.
    pub(super) fn order(&self, order: Order, fds: &[BorrowedFd<'_>]) -> io::Result<io::Result<()>> {
        match order.give(&self.0, fds, SILENCE_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(self.kill("hangs")),
            Ok(Err(error)) if error.raw_os_error() == Some(libc::ENOTRECOVERABLE) => {
                Ok(Err(self.kill("cannot map its queue")))
            }
            answer => answer,
        }
    }

    /// Kills the holder's process, and returns an error that says so.
    pub(super) fn kill(&self, why: &str) -> io::Error {
        kill(peer(&self.0).map(|(pid, _)| pid), why)
    }

    /// The same for a holder whose socket is lost, or lies in another /run.
    pub(super) fn kill_unreachable(index: u32) -> io::Error {
        let queue = PathBuf::from(format!("/dev/ublkc{index}"));
        let has_queue =
            |process: &Path| descriptors(process).any(|(fd, _)| fd.read_link().is_ok_and(|it| it == queue));
        kill(processes().find(|(_, process)| has_queue(process)).map(|(pid, _)| pid), "cannot be reached")
    }
}

fn kill(pid: Option<u32>, why: &str) -> io::Error {
    let pid = pid.filter(|pid| *pid > 1 && *pid != std::process::id());
    let text = match pid.filter(|pid| node_dir::signal(*pid, Signal::KILL)) {
        Some(pid) => format!("process {pid} serves the device and {why}, so it is killed"),
        None => format!("the process that serves the device {why}; kill this machine's node"),
    };
    tracing::warn!("{text}");
    io::Error::other(text)
}
