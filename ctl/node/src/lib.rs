//! The daemon behind `blkrepl serve`, and the commands that set up its directory.
//!
//! ```text
//! daemon      builds the parts of a node, starts and stops them
//! setup       init, join, rejoin, recover and uninit, while the node is stopped
//! admin       the admin socket: server, audit trail, dispatch
//! monitor     metrics and the web page; events about the lease and a slow disk; devices in trouble
//! sentry      the child process that tells the other nodes when this process has ended
//! services    orders for the supervisor, and its reports
//! operations  one file for each request, with the calls that it makes to other nodes and their handlers
//! backups     carries out the backup plans
//! notify      sends notifications by program, mail or webhook
//! exports     admits NBD clients, and decides which client host may write
//! volumes     opens, runs and retires the replicas on this node
//! peers       TLS between nodes, and the sessions between replicas
//! cluster     the cluster state, the lease, commands to Raft, and typed calls to other nodes
//! paths       which of its two addresses another node is reached at
//! access      the rights of this machine's users, and what is hidden from those who are no operators
//! listener    accepts connections; socket activation
//! events      the ring of events
//! descriptors shares the limit of open files between replicas and clients
//! crowd       runs the same job for many volumes
//! ```
//!
//! The modules form layers, called floors. Each module uses only the modules that come after it in this chain, which
//! fills two lines:
//!
//! daemon -> setup -> admin -> monitor -> sentry -> services -> operations -> backups, notify -> exports -> volumes
//! peers -> cluster -> paths -> access -> listener -> events, descriptors, crowd

#![forbid(unsafe_code)]

mod access;
mod admin;
mod backups;
mod cluster;
mod crowd;
mod daemon;
mod descriptors;
mod events;
mod exports;
mod listener;
mod monitor;
mod notify;
mod operations;
mod paths;
mod peers;
pub mod sentry;
mod services;
pub mod setup;
mod volumes;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use access::redact::clean_event;
pub use admin::secrets::without as without_secrets;
pub use daemon::run;
pub use listener::activation;
pub use monitor::http;
pub use operations::doctor::machine as doctor;
pub use peers::tls;
pub use setup::{init, uninit};

/// Ignores poisoning: the data behind this crate's locks is valid at every step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
