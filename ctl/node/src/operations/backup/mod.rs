//! The requests about backups: `plans` says which backups the cluster makes, and `record` what has become of them.

pub(crate) mod plans;
pub(crate) mod record;
