//! Operations on nodes: invitations and zones. A node is drained, emptied and removed by a job.

pub(crate) mod join;
pub(crate) mod zone;
