//! The snapshot space of a replica in a pool on LVM: a second logical volume, with the replica's tag.
//!
//! It is thick, so that nothing else can take its room. Only where a thin pool has left the volume group too little
//! room, it is a thin volume in that pool.

use std::path::PathBuf;

use super::{LocatedReplica, appeared, lvm};
use crate::error::FilesError;
use crate::paths::is_block_device;
use crate::place::store::is_store;
use crate::store::StoreRoom;

impl LocatedReplica {
    /// The name of the store's logical volume. It matches the udev rule's pattern, too.
    pub(super) fn store_name(&self) -> String {
        self.name() + "-store"
    }

    /// The path of the store's logical volume.
    pub(crate) fn store_path(&self) -> PathBuf {
        self.path().with_file_name(self.store_name())
    }

    /// The room for the store, after `replica_size` bytes for a replica that is not made yet.
    pub(crate) fn store_room(&self, replica_size: u64) -> Result<StoreRoom, FilesError> {
        let (group, thin) = self.lvm().ok_or(FilesError::NotHere)?;
        let all = lvm::volumes(group)?;
        let found = self.find(&all, &self.store_name())?;
        let taken = found.and_then(lvm::LogicalVolume::taken).unwrap_or(0);
        let free = lvm::room(group, None, &all)?.free_bytes;
        let free = if thin.is_none() { free.saturating_sub(replica_size) } else { free };
        let available = free.saturating_add(taken);
        let thick = StoreRoom::shared(self.store_path(), available, 0, format!("extend {group}"));
        let Some(thin) = thin else {
            return Ok(thick);
        };
        if !found.is_none_or(lvm::LogicalVolume::is_thin) {
            return Ok(thick);
        }
        let room = lvm::room(group, Some(thin), &all)?;
        let available = room.free_bytes.saturating_add(taken);
        let advice = format!("extend {group}/{thin}");
        let inside = StoreRoom::shared(self.store_path(), available, room.promised_bytes, advice);
        if found.is_none() {
            return Ok(if inside.most > thick.most { inside } else { thick });
        }
        let remark = format!(
            "the snapshot space is a thin volume, because {group} had too little room outside its thin pool"
        );
        Ok(StoreRoom { remark: Some(remark), ..inside })
    }

    /// Sees to it that the store's logical volume exists, is active, and has at least `len` bytes.
    pub(crate) fn provide_store(&self, len: u64) -> Result<(), FilesError> {
        let (group, thin) = self.lvm().ok_or(FilesError::NotHere)?;
        let name = self.store_name();
        let path = self.store_path();
        // As a rule, the replica starts without LVM's commands.
        if super::has(&path, len) && is_store(&path) {
            return Ok(());
        }
        let all = lvm::volumes(group)?;
        match self.find(&all, &name)? {
            Some(found) => lvm::make_ready(group, found, is_block_device(&path), len)?,
            None => {
                let fits = thin.is_none() || lvm::room(group, None, &all)?.free_bytes >= len;
                let thin = if fits { None } else { thin };
                lvm::create(group, thin, &all, &name, &self.tag(), len)?;
            }
        }
        appeared(&path)
    }

    /// Removes the store's logical volume, if it is ours.
    pub(crate) fn remove_store(&self) -> Result<(), FilesError> {
        let (group, _) = self.lvm().ok_or(FilesError::NotHere)?;
        self.remove_volume(group, &lvm::volumes(group)?, &self.store_name()).map(drop)
    }
}
