//! What makes a machine a node of a cluster: its directory, its certificates, its connections to the other nodes, and
//! its view of the cluster state. The daemon builds on this crate, and so do the commands that set a node up.
//!
//! ```text
//! setup       init, join, rejoin, recover and uninit, while the node is stopped
//! sentry      the child process that tells the other nodes when this process has ended
//! machine     inspects this machine for `doctor`
//! peers       TLS between nodes, and the sessions between replicas
//! cluster     the cluster state, the lease, commands to Raft, and typed calls to other nodes
//! paths       which of its two addresses another node is reached at
//! access      the rights of this machine's users, and what is hidden from those who are no operators
//! listener    accepts connections; socket activation
//! events      the ring of events
//! descriptors shares the limit of open files between replicas and clients
//! ```
//!
//! Each module uses only the modules that come after it in this line:
//!
//! setup, sentry, machine -> peers -> cluster -> paths -> access -> listener -> events, descriptors

#![forbid(unsafe_code)]

pub mod access;
pub mod cluster;
pub mod descriptors;
pub mod events;
pub mod listener;
pub mod machine;
pub mod paths;
pub mod peers;
pub mod sentry;
pub mod setup;
