//! Snapshots and bookmarks of a volume.

mod change_set;
mod interface;

pub use change_set::ChangeSet;
pub use interface::*;
