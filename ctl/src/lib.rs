//! The one binary `blkrepl`: a node's daemon and every operator command.
//!
//! This library exists so that the parts can be tested; it is no API. What tools may rely on is the
//! command line, its JSON and cluster.json (docs/cli.md). The daemon (`serve`) wires the engine's parts
//! together and decides nothing about data by itself: who is primary is the control plane's to say, what
//! happens to a block the replication core's.
//!
//! A folder may use those to its right, never those to its left; `cli` and `run` use all of them:
//!
//! ```text
//! dev, diagnose -> node, service -> notify, supervise -> map, client -> config, admin -> process
//! ```

#![deny(unsafe_code)]

pub mod admin;
pub mod bench;
pub mod check;
pub mod cli;
pub mod client;
pub mod config;
pub mod confirm;
pub mod dev;
pub mod diagnose;
pub mod help;
pub mod map;
pub mod node;
pub mod notify;
pub mod process;
pub mod run;
pub mod service;
pub mod supervise;
pub mod verify;
pub mod version;
pub mod watch;
