//! The daemon behind `blkrepl serve`. It builds on `blkrepl-replicas` and `blkrepl-membership`.
//!
//! ```text
//! daemon      builds the parts of a node, starts and stops them
//! admin       the admin socket: server, audit trail, dispatch
//! monitor     metrics and the web page; events about the lease and a slow disk; devices in trouble
//! services    orders for the supervisor, and its reports
//! jobs        takes the steps that the planner decides; the commands that begin jobs
//! operations  one file for each request, with the calls that it makes to other nodes and their handlers
//! backups     carries out the backup plans
//! notify      sends notifications by program, mail or webhook
//! ```
//!
//! The modules form layers, called floors. Each module uses only the modules that come after it in this line:
//!
//! daemon -> admin -> monitor -> services -> jobs -> operations -> backups, notify

#![forbid(unsafe_code)]

mod admin;
mod backups;
mod daemon;
mod jobs;
mod monitor;
mod notify;
mod operations;
mod services;

pub use daemon::run;
pub use monitor::http;
