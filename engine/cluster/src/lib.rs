//! The cluster state, and the decisions that follow from it. The crate does no I/O, and time is passed in.
//!
//! - [`state`], [`command`], [`apply`](mod@apply): the replicated state machine;
//! - [`lease`], [`failover`]: leases, and which node is promoted; [`forecast`] simulates them;
//! - [`service`]: which node runs which service; [`notify`]: notifications for operators;
//! - [`health`]: what the death of a node would stop, and the record of findings;
//! - [`history`]: what has happened in the cluster;
//! - [`Schedule`]: when snapshots are taken; [`Retention`]: which snapshots or backups are kept;
//! - [`grants`]: which client hosts may write; [`placement`]: zones;
//! - [`wish`], [`jobs`]: what operators want; [`planner`]: where replicas go, and the next steps to get there;
//! - [`plans`]: which backups the cluster makes;
//! - [`mirrors`]: this site's role in each mirror, and how far a standby has come;
//! - [`pools`]: the storage of the nodes, and where replicas lie;
//! - [`security`]: the keys of the nodes and clients that are admitted; [`secrecy`]: which texts hold passwords;
//! - [`shared_map`]: the map that makes a copy of the state cheap;
//! - [`Refused`]: why something is not allowed; [`older`]: the same in the words of older releases;
//!   [`refusal`]: what a client or a job is told, with a kind for programs;
//! - [`codec`]: the envelope of everything on disk and on the wire; [`level`]: the features that all nodes understand.
//!
//! All replicated data is defined below `state`, and only `apply` changes it.
//!
//! The crate `blkrepl-raft` runs this code on a real cluster. The simulator runs the same code.

#![forbid(unsafe_code)]

pub mod apply;
pub mod codec;
pub mod command;
mod database_id;
pub mod failover;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod forecast;
pub mod health;
pub mod history;
pub mod lease;
pub mod level;
pub mod listing;
pub mod notify;
pub mod older;
pub mod planner;
pub mod quote;
pub mod refusal;
mod refused;
mod retention;
pub mod secrecy;
pub mod service;
mod shared;
pub mod shared_map;
pub mod state;
mod via;

pub use apply::{apply, apply_under, judge};
pub use command::{Applied, ClusterOp, Command, Leadership, Prepared, REJOIN, RequestId};
pub use failover::{Decisions, Failover, NodeReport, Reports, VolumeReport};
pub use lease::{LeaseGrant, LeaseSnapshot, LeaseTable, LeaseView, NodeLease};
pub use level::Level;
pub use refused::{Mistake, Refused, User};
pub use retention::Retention;
pub use shared::Shared;
pub use shared_map::SharedMap;
pub use state::schedules::{SCHEDULED_MAX, Schedule, ScheduleOp};
pub use state::{
    Attachment, CLIENT_LEN_MAX, ClusterState, DatabaseId, Duty, NodeAddrs, NodeKind, NodeRecord,
    RESYNC_WINDOW_MAX, Tenure, VolumeRecord, fill, grants, jobs, labels, life, mirrors, placement, plans,
    pools, security, wish,
};
pub use via::Via;
