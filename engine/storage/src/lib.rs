//! A replica's files: creates, opens, locks, identifies and seals them. Every function here blocks.
//!
//! Once the files are open, the reactor does all I/O on them.
//!
//! ```text
//! metadata   writes metadata: new files, superblocks, a full intent map
//! open       opens, locks and checks existing files; finds a disk whose device name has changed
//! seal       detects writes by other programs while the node was down
//! held       detects that a running replica's file was deleted, replaced or truncated
//! store      the second file or device of a replica, which holds its snapshots
//! sums       the files of its checksums
//! reserved   files whose space is reserved in full
//! content    measures and reads a file or device
//! durable    small files that survive a power loss
//! ```

#![forbid(unsafe_code)]

pub mod content;
pub mod durable;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod held;
mod metadata;
mod open;
mod reserved;
mod seal;
mod store;
mod sums;

pub use held::{Harm, HeldFiles};
pub use metadata::{
    NewReplica, StagedMetadata, adopt, create, create_on_zeroes, fit_data, holds_nothing, mark_for_comparison,
};
pub use open::error::OpenError;
pub use open::identity::{is_below_root, volume_on};
pub use open::{
    Expected, LOCK_WAIT_DEFAULT, NodeKnowledge, OpenFile, OpenVolume, ReplicaFile, VolumeFiles, VolumePaths,
    data_path_now, identity_of, names_device, open, open_knowing, remove_lone_metadata, superblock_of,
};
pub use seal::{Sealed, bears_seal, remove_seal, seal, sealed};
pub use store::{
    OpenStore, STORE_HEADER_LEN, STORE_MAGIC, StoreAway, StoreBacking, StoreFile, StoreNeed, StorePlace,
    default_store_path, reserve_change_map, store_meta_path,
};
pub use sums::{create_sums, extend_sums, reserve_sums, sums_path};
