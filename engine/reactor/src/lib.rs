//! The io_uring driver: runs the sans-IO cores of a node's volumes on a few threads, the reactors.
//!
//! One ring carries everything that the volumes of a reactor do: their data objects and metadata files, the sessions to
//! their peers, and their clients' connections. Open a volume's files with `blkrepl-storage`, [`spawn`] the volume, and
//! hand configs, leases and connections to its [`VolumeHandle`].
//!
//! ```text
//! placement which reactor runs a volume
//! reactor   the loop: submit, wait, reap, give each volume with work a turn; inbox: how it is woken
//! roster    when idle volumes may ping
//! handle    the interface for other threads: a volume's mailbox
//! volume    a volume's turn: feed the core, carry out its outputs
//! core      what the loop needs of the core; client: what it needs of a client protocol
//! fair      limits on one client while others compete with it
//! clients   client connections (their protocol is a ClientProtocol)
//! ublk      the queues of ublk devices, which feed a client connection without its socket
//! sessions  which connection of a client session is the newest
//! peers     sessions to the other replicas; frames: makes messages of their bytes
//! links     connections that the sessions of several volumes share; detour: a session's use of one
//! socket    what clients and peers share; staging: received bytes, outgoing: messages to send
//! disk      disk operations; digests: the sums and hashes of their blocks
//! meters    counters and latencies, for other threads to read
//! ring      io_uring: every operation in the kernel and what it holds
//! alarm     timers that end the ring's waits; clock: the time that the core is given
//! buffers   aligned, reference-counted buffers of a volume; memory: the reactor's pool behind them
//! recent    the shared memory in which a replica marks its recent writes
//! holes     where the data object has holes
//! extend    extends the files for a larger volume; store, sums: make and remove the files for snapshots, checksums
//! ```
//!
//! Never does: deciding anything about replication, speaking NBD, blocking a reactor.

pub mod client;
pub mod ublk;

mod alarm;
mod buffers;
mod clients;
mod clock;
mod core;
mod detour;
mod digests;
mod disk;
mod error;
mod extend;
mod fair;
mod frames;
mod handle;
mod holes;
mod inbox;
mod links;
mod memory;
mod meters;
mod outgoing;
mod peers;
mod placement;
mod reactor;
mod recent;
mod ring;
mod roster;
mod sessions;
mod socket;
mod staging;
mod store;
mod sums;
mod volume;

#[cfg(test)]
mod tests;

pub use client::{
    ClientFrame, ClientGuard, ClientKey, ClientProtocol, ClientReply, ClientSession, CloseReason, FrontOp,
    FrontRequest, NegotiatedClient, Permission,
};
pub use clients::CONNECTIONS_MAX as VOLUME_CONNECTIONS_MAX;
pub use clock::boot_time;
pub use disk::meta_writes;
pub use error::ReactorError;
pub use handle::{
    CONNECTIONS_WAITING_MAX, CommandReply, DialLink, ForceReply, ReactorOptions, UNREAD_TIMEOUT,
    VolumeHandle, VolumeHooks,
};
pub use holes::{makes_holes, stretches_of};
pub use meters::Meters;
pub use placement::spawn;
pub use recent::recent_memory;
pub use ring::probe;
