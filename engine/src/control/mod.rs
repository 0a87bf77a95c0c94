//! The control plane: a small Raft group that decides who is primary and who is in sync. Block data never
//! goes through it.
//!
//! - [`state`], [`command`], [`apply`]: the replicated state machine, pure;
//! - [`lease`], [`failover`]: leases and who gets promoted, pure, time is passed in; [`forecast`] plays them;
//! - [`service`]: which node runs which service, pure; [`notice`]: what somebody is told, pure;
//! - [`security`]: whose keys are let in, pure;
//! - [`codec`]: the one envelope of everything on disk and on the wire; [`level`]: what all nodes understand;
//! - `store`: votes, log and state in redb, on a thread of its own; `rpc`, `network`: messages and who may send
//!   them; `node`: a running node, seen from outside as [`Control`];
//! - [`join`]: how a new node finds its cluster;
//! - [`recover_force`]: a new cluster of one node when there is no quorum left, offline.
//!
//! What is pure here also runs in the simulator; there is no second implementation. openraft's types and
//! redb's stay within this folder.

pub mod apply;
pub mod codec;
pub mod command;
mod environment;
mod error;
pub mod failover;
#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod fixture;
mod followers;
pub mod forecast;
pub mod join;
pub mod lease;
pub mod level;
#[cfg(test)]
mod model;
pub mod names;
mod network;
mod node;
pub mod notice;
mod raft;
mod recover;
mod rpc;
mod runtime;
pub mod security;
pub mod service;
pub mod state;
mod store;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use apply::{apply, apply_under};
pub use command::{Applied, ClusterOp, Command, Leadership, Prepared, RequestId};
pub use environment::{
    Accepted, Credentials, Environment, Listener, Pending, RawFile, StoreDir, StoreFile, Stream, System,
};
pub use error::{CallError, ControlError, REJOIN, SubmitError};
pub use failover::{Decisions, Failover, NodeReport, Reports, VolumeReport};
pub use lease::{Grant, LeaseSnapshot, LeaseTable, LeaseView, NodeLease};
pub use level::Level;
pub use network::Sent;
pub use node::{
    AdminHandler, Control, ControlOptions, Counts, Founder, LeaderView, Missing, boot_time, init, init_in,
    start, start_in,
};
pub use recover::{RECOVERED_EPOCH_STEP, RecoverReport, RecoveredVolume, recover_force, recover_force_in};
pub use rpc::{ADMIN_BYTES_MAX, only_votes, removed};
pub use runtime::{Host, HostTask, enter};
pub use state::{
    Attachment, CLIENT_LEN_MAX, ClusterState, Duty, NodeAddrs, NodeKind, NodeRecord, RESYNC_WINDOW_MAX,
    StoreId, Tenure, VolumeRecord,
};
pub use store::StoreWorker;

/// Locks a mutex of the control plane. No code panics while it holds one, what they guard is valid at every step, and
/// none is held across an await.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
