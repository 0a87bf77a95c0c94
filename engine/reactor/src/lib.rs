//! The io_uring driver: runs the sans-IO core of one volume on a thread of its own.
//!
//! One ring carries everything that the volume does: its data object and metadata file, the sessions to
//! its peers, and its clients' connections. Open the files with `blkrepl-storage`, [`spawn`] the thread, and
//! hand configs, leases and connections to its [`VolumeHandle`].
//!
//! ```text
//! handle    the interface for other threads: mailbox and eventfd
//! volume    the loop: wait, reap, feed the core, carry out its outputs, submit
//! core      what the loop needs of the core; client: what it needs of a client protocol
//! fair      limits on one client while others compete with it
//! clients   client connections (their protocol is a ClientProtocol)
//! sessions  which connection of a client session is the newest
//! peers     sessions to the other replicas
//! socket    what clients and peers share; staging: received bytes, outgoing: messages to send
//! disk      disk operations
//! meters    counters and latencies, for other threads to read
//! ring      io_uring: every operation in the kernel and what it holds
//! alarm     timers that end the ring's waits; clock: the time that the core is given
//! buffers   aligned, pooled, reference-counted buffers
//! holes     where the data object has holes
//! extend    extends the files for a larger volume; store: makes and removes the files for snapshots
//! ```
//!
//! Never does: deciding anything about replication, speaking NBD, blocking the volume's thread.

pub mod client;

mod alarm;
mod buffers;
mod clients;
mod clock;
mod core;
mod disk;
mod error;
mod extend;
mod fair;
mod handle;
mod holes;
mod meters;
mod outgoing;
mod peers;
mod ring;
mod sessions;
mod socket;
mod staging;
mod store;
mod volume;

#[cfg(test)]
mod tests;

pub use self::core::Core;
pub use client::{
    ClientFrame, ClientGuard, ClientKey, ClientProtocol, ClientReply, ClientSession, CloseReason, FrontOp,
    FrontRequest, NegotiatedClient, Permission,
};
pub use clock::boot_time;
pub use error::ReactorError;
pub use handle::{
    CONNECTIONS_WAITING_MAX, CommandReply, ForceReply, ReactorOptions, UNREAD_TIMEOUT, VolumeHandle,
    VolumeHooks, spawn,
};
pub use holes::{makes_holes, stretches_of};
pub use meters::Meters;
pub use ring::probe;
