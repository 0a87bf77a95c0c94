//! Errors that keep a volume's reactor from starting, or that end one of its connections.

use std::io;

use blkrepl_core::link::Misplaced;
use blkrepl_core::wire::{Signal, WireError};
use thiserror::Error;

/// Why a reactor could not be started.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReactorError {
    /// The system forbids io_uring.
    #[error(
        "io_uring is forbidden here (io_uring_setup: {0}). Allow it on the host: put the line \
         kernel.io_uring_disabled=0 into /etc/sysctl.d/90-blkrepl.conf, and type `sysctl --system` (with 1, this user \
         must be in the group that kernel.io_uring_group names). In a container, use a seccomp profile that permits \
         io_uring_setup, io_uring_enter and io_uring_register"
    )]
    Forbidden(#[source] io::Error),
    /// The kernel has no io_uring, or one that is too old.
    #[error(
        "this kernel cannot drive a volume: {0}. blkrepl needs Linux 5.11 or later (6.1 or later is \
         recommended) built with CONFIG_IO_URING; run `uname -r` to see what runs here"
    )]
    Unsupported(String),
    /// Setting up the ring failed for lack of memory.
    #[error(
        "no memory for an io_uring ring ({0}). Raise the limit on locked memory: `ulimit -l unlimited`, or \
         LimitMEMLOCK=infinity in the systemd unit"
    )]
    Memory(#[source] io::Error),
    /// Another system call failed.
    #[error("{action}: {source}")]
    Io {
        /// What was being done.
        action: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// Creating the volume's core panicked, or its reactor has failed.
    #[error("volume {0} ended while it was starting; its log says why")]
    NotStarted(String),
}

/// Why the connection to a peer or client has to be closed.
#[derive(Debug, Error)]
pub(crate) enum ConnectionError {
    #[error("sending failed: {0}")]
    Send(io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(
        "the peer has sent {0:?} where that is not allowed: run the same version of blkrepl on both nodes"
    )]
    Misplaced(Signal),
    #[error("the peer has sent a part of a frame over a link: run the same version of blkrepl on both nodes")]
    CutFrame,
    #[error(
        "the peer names blocks {start} to {end} of a volume of {blocks} blocks: it has another size in mind; compare \
         `blkrepl volume show` on both nodes"
    )]
    OutOfRange { start: u64, end: u64, blocks: u64 },
}

impl From<Misplaced> for ConnectionError {
    fn from(Misplaced(signal): Misplaced) -> Self {
        Self::Misplaced(signal)
    }
}
