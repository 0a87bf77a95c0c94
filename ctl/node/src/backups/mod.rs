//! Carries out the backup plans (docs/internals/backups.md).
//!
//! ```text
//! turns   on the leader: decides when a plan is due, and has one node after the other work on it
//! jobs    on each node: the processes that do that work
//! ```

pub(crate) mod jobs;
pub(crate) mod turns;
