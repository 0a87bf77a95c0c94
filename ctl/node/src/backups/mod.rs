//! Carries out the backup plans (docs/internals/backups.md).
//!
//! ```text
//! turns   on the leader: has one node after the other work on a plan
//! jobs    on each node: the processes that do that work
//! ```

pub(crate) mod jobs;
pub(crate) mod turns;
