//! Harness of the process tests: clusters of real `blkrepl` processes, faults, verifying clients.
//!
//! What is here is used by `tests/tests` and by the benches. It drives the binary only through
//! what docs/reference/cli.md promises to tools: the command line, `cluster.json`, the admin socket, NBD.
//! It knows nothing of the inside of a node, never repairs what it observes, and ends no process but
//! those that it started itself or that the cluster's own `cluster.json` names.
//!
//! [`memory_server`] needs no binary: it serves the tests in `nbd-server/tests`.

#![forbid(unsafe_code)]

pub mod binary;
pub mod bits;
pub mod claims;
pub mod client;
pub mod cluster;
pub mod commands;
pub mod counters;
pub mod depth;
pub mod disk;
pub mod evidence;
pub mod features;
pub mod files;
pub mod fleet;
pub mod kubernetes;
pub mod ledger;
pub mod long_link;
pub mod many;
pub mod mapped;
pub mod memory_server;
pub mod mount;
pub mod nbd;
pub mod neighbours;
pub mod netns;
pub mod pgbench;
pub mod plan;
pub mod postgres;
pub mod proc;
pub mod proxy;
pub mod released;
pub mod remote;
pub mod resize;
pub mod scenario;
pub mod services;
pub mod sites;
pub mod stand_in;
pub mod status;
pub mod steps;
pub mod stored;
mod sweep;
pub mod usage;
pub mod verify;
pub mod vm;
pub mod wait;

pub use blkrepl_testkit::{qemu, report};
pub use cluster::{Cluster, ClusterOptions};
pub use scenario::{scenario, with_cluster};
