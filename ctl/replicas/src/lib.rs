//! The replicas on a node, and the NBD clients that use them.
//!
//! ```text
//! exports     admits NBD clients, and decides which client host may write
//! volumes     opens, runs and retires the replicas on this node
//! crowd       runs the same job for many volumes
//! selection   remembers which volumes a periodic task is about
//! ```
//!
//! Each module uses only the modules that come after it in this line:
//!
//! exports -> volumes -> crowd -> selection

#![forbid(unsafe_code)]

pub mod crowd;
pub mod exports;
pub mod selection;
pub mod volumes;
