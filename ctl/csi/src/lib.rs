//! `blkrepl-csi`: the CSI driver, and all that the Helm chart runs (docs/internals/kubernetes.md).
//!
//! ```text
//! cli -> controller, pods -> kubernetes, rpc -> staging -> storage -> fault, names, threads
//! ```
//!
//! ```text
//! cli           the commands
//! controller/   the loops beside the Raft leader: claims, snapshots, grants, failover, drains
//! pods/         how the chart's other containers start and stop
//! kubernetes/   the API server: objects, watches, Events, requests for admission
//! rpc/          the CSI services, and the registration with the kubelet
//! staging/      one machine's devices, file systems and mounts
//! storage/      volumes, snapshots and grants in the blkrepl cluster
//! ```
//!
//! All work blocks, on threads of its own. Only gRPC and the client of the API server run on tokio.

#![forbid(unsafe_code)]

mod cli;
mod controller;
mod fault;
mod kubernetes;
mod names;
mod pods;
mod rpc;
mod staging;
mod storage;
mod threads;

pub use cli::main;
pub use rpc::messages;
