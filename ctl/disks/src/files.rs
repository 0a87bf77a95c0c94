//! Opens, creates and removes the files of this node's replicas. All functions block.
//!
//! Files are created only if neither the data file nor the metadata file exists: for a new replica, or for a replica
//! whose files were moved away. The first member of a new volume gets its files *before* the volume is committed, with
//! its membership recorded in them, so that a crash right after the commit does not require a forced promotion. An
//! existing file is never overwritten here. [`remove()`] is for files that an operator gave up, and [`remove_first`]
//! for files that never belonged to a committed volume.
//!
//! A file or disk that an operator named when the volume was created existed before the volume, and is never removed
//! when the creation fails.

mod check;
mod new_volume;
mod open;
mod properties;
mod remove;

pub use crate::error::FilesError;
pub use crate::paths::is_block_device;
pub use crate::place::write_count::WriteCount;
pub use crate::place::{Place, given};
pub use check::{check_absent, check_own, check_present, foreign_content};
pub use new_volume::{NewVolume, create_first, remove_first};
pub use open::{
    NodeContext, OpenReplica, ReplicaContext, create, create_on_zeroes, open_doubted, open_or_create, seal,
    start,
};
pub use properties::DiskProperties;
pub use remove::{clear, is_of, remove, remove_all_but_data};
pub(crate) use remove::{goes_to_drbd, remove_if_there, remove_made, retire, superblock_at};
