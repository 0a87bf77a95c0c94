//! The control plane: a small Raft group that decides who is primary and who is in sync. Block data never goes through
//! Raft. The state machine and its decisions are in `blkrepl-cluster`; this crate replicates and stores them.
//!
//! - `database`: votes, log and state in redb, on a thread of its own;
//! - `rpc`, `network`, `pieces`: messages, and who may send them;
//! - `node`: a running node, seen from outside as [`Control`];
//! - `environment`, `runtime`: clock, network, disk and tasks, which the simulator replaces;
//! - [`names`]: cached lookups of host names;
//! - [`join`]: how a new node finds its cluster;
//! - [`recover_force`]: makes a new cluster of one node, offline, when there is no quorum left.
//!
//! The types of openraft and redb stay within this crate.

#![forbid(unsafe_code)]

mod database;
#[cfg(test)]
mod encoding_tests;
mod environment;
mod error;
mod followers;
pub mod join;
pub mod names;
mod network;
mod node;
mod pieces;
mod recover;
mod rpc;
mod runtime;
mod type_config;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use database::{BOOT_FILE, DATABASE_FILE, DatabaseWorker};
pub use environment::{
    BoxFuture, ControlListener, Credentials, DatabaseDir, DatabaseFile, Environment, IncomingConnection,
    RawFile, Stream, System,
};
pub use error::{CallError, ControlError, SubmitError};
pub use network::Delivery;
pub use node::{
    AdminHandler, Control, ControlOptions, Counts, EndNotice, Founder, LeaderView, Missing, NoticeReceiver,
    boot_time, init, init_in, start, start_in,
};
pub use recover::{RECOVERED_EPOCH_STEP, RecoverReport, RecoveredVolume, recover_force, recover_force_in};
pub use rpc::{ADMIN_BYTES_MAX, only_votes, removed};
pub use runtime::{Host, HostTask, enter};

/// Locks a mutex of the control plane, ignoring poisoning. No code panics while it holds such a mutex, the guarded data
/// is valid at every step, and no guard is held across an await.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
