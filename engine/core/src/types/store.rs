//! A volume's *store*: a second range of blocks, in which the copier keeps what snapshots need.
//!
//! The store lies in a second file or device of each replica. The core replicates, resyncs and verifies its blocks like
//! those of the volume, and knows nothing of their content.

use serde::{Deserialize, Serialize};

use super::{BLOCK_SIZE_DEFAULT, ReplicaSlot, VOLUME_SIZE_MAX};

/// The byte offset at which a store begins, right after the largest volume.
pub const STORE_OFFSET: u64 = VOLUME_SIZE_MAX;
/// The number of a store's first block.
pub const STORE_START: u64 = STORE_OFFSET / BLOCK_SIZE_DEFAULT as u64;
/// The size of a store is a multiple of this many bytes.
pub const STORE_UNIT: u64 = 1 << 20;
/// The replica slot of the *change map* of a volume with a store. The change map is the dirty bitmap of a replica that
/// never comes, and so marks every block that was written since the copier last replaced the map.
pub const CHANGE_SLOT: ReplicaSlot = ReplicaSlot(7);

/// The store of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// A random number, which tells this store from the earlier stores of the volume.
    pub id: u64,
    /// The size in bytes. It only grows.
    pub size: u64,
}

impl Store {
    /// True if the size is a multiple of [`STORE_UNIT`], and at most that of the largest volume.
    #[must_use]
    pub fn is_valid(self) -> bool {
        (1..=VOLUME_SIZE_MAX).contains(&self.size) && self.size.is_multiple_of(STORE_UNIT)
    }

    /// True if `other` is the same store, and not larger.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.id == other.id && self.size >= other.size
    }
}

/// A replica's progress in preparing a new or larger store [R25].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoreGrowth {
    /// The store that the replica is prepared for.
    pub ready: Option<Store>,
    /// While the replica prepares: the bytes written so far.
    pub done: u64,
    /// The total bytes to write for that preparation, as far as known.
    pub total: u64,
    /// Why the preparation failed.
    pub failure: Option<String>,
}

impl StoreGrowth {
    /// True if the replica has no store, and prepares none.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}
