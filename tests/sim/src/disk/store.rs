//! The store on a node's disk: a second range of sectors behind the same cache, and a second metadata file.

use std::ops::Range;

use blkrepl_core::meta::{Area, DataIdentity, Image, Layout, PagedBitmap, STORE_META_START};
use blkrepl_core::replica::{DiskOp, DiskResult};
use blkrepl_core::types::{ConfiguredReplica, STORE_START, Store, VolumeId};

use super::{Disk, Sector};
use crate::content::{ANYTHING, SECTOR, SECTORS, at};

/// The number of a store's first sector.
pub(super) const STORE_SECTOR: u64 = STORE_START * SECTORS;

/// The file or device that holds a store, and the store's metadata file.
#[derive(Clone, Debug)]
pub(super) struct StoreObject {
    store: Store,
    identity: DataIdentity,
    pub(super) sectors: Vec<Sector>,
    pub(super) meta: Vec<u8>,
    /// Regions of the store that the intent map on the disk names.
    pub(super) intent: u64,
}

/// True if the request reads or writes a store, or the store's metadata.
pub(crate) fn uses_store(op: &DiskOp) -> bool {
    match op {
        DiskOp::Read { blocks, .. }
        | DiskOp::FillEdges { blocks, .. }
        | DiskOp::Write { blocks, .. }
        | DiskOp::Zero { blocks, .. }
        | DiskOp::Extents { blocks, .. } => blocks.start.0 >= STORE_START,
        DiskOp::MetaWrite { offset, .. } => *offset >= STORE_META_START,
        _ => false,
    }
}

impl Disk {
    /// Makes a new store, or extends one. That of every second node is a device, which keeps what it held before.
    pub(crate) fn provide_store(&mut self, is_new: bool, to: Store) -> DiskResult {
        let zero = self.identity.0[0] % 2 == 1;
        let old = self.store.take();
        let mut object = if is_new {
            let mut identity = self.identity;
            identity.0[8..16].copy_from_slice(&self.version.to_le_bytes());
            self.bad.retain(|sector| *sector < STORE_SECTOR);
            let sectors = match old {
                Some(old) if !zero => old.sectors,
                _ => Vec::new(),
            };
            StoreObject { store: to, identity, sectors, meta: Vec::new(), intent: u64::MAX }
        } else {
            old.filter(|old| old.store.id == to.id).expect("the core extends a store that is there")
        };
        self.version += 1;
        let tag = if zero { 0 } else { ANYTHING };
        let new = Sector { seen: tag, stable: tag, version: self.version, stable_version: self.version };
        object.sectors.resize(object.sectors.len().max(at(to.size / SECTOR)), new);
        let identity = object.identity;
        self.store = Some(object);
        DiskResult::Extended { identity, zero }
    }

    /// The store is gone, with its metadata. Returns true if there was one.
    pub(crate) fn remove_store(&mut self) -> bool {
        self.bad.retain(|sector| *sector < STORE_SECTOR);
        self.store.take().is_some()
    }

    /// The store that the superblock names, if the disk still has it.
    pub(crate) fn store(&self) -> Option<Store> {
        let object = self.store.as_ref().filter(|object| Some(object.identity) == self.store_identity)?;
        self.geometry.store().filter(|named| object.store.id == named.id)
    }

    /// The sectors of that store.
    pub(crate) fn store_sectors(&self) -> Range<u64> {
        STORE_SECTOR..STORE_SECTOR + self.store().map_or(0, |store| store.size / SECTOR)
    }

    /// The sectors of their common store in which two disks differ.
    pub(crate) fn store_differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u64> + 'a {
        let common = self.store().zip(other.store()).filter(|(a, b)| a.id == b.id);
        let len = common.map_or(0, |(a, b)| at(a.size.min(b.size) / SECTOR));
        let sectors = |disk: &'a Self| disk.store.as_ref().map_or(&[][..], |object| &object.sectors[..len]);
        let own = sectors(self);
        let others = sectors(other);
        (0..len).filter(move |n| own[*n].seen != others[*n].seen).map(|n| STORE_SECTOR + n as u64)
    }

    fn store_bitmap(&self, area: Area) -> Option<PagedBitmap> {
        let store = self.store()?;
        let object = self.store.as_ref()?;
        let layout = Layout::of_store(&self.geometry, store);
        let salt = VolumeId(!self.volume.0 ^ u128::from(store.id));
        let mut read = Self::reader(&object.meta);
        let Ok((bitmap, _)) = PagedBitmap::decode(area, layout.area(area).bits(), salt, &layout, &mut read);
        Some(bitmap)
    }

    pub(super) fn reread_store_intent(&mut self) {
        let intent = self.store_bitmap(Area::Intent).map_or(u64::MAX, |bits| Self::regions(&bits));
        if let Some(object) = &mut self.store {
            object.intent = intent;
        }
    }

    /// The store's part of the dirty bitmap for a replica, as [`Disk::dirty`] gives the volume's.
    pub(crate) fn store_dirty(&self, replica: &ConfiguredReplica) -> Option<PagedBitmap> {
        self.store_bitmap(Area::Dirty(replica.slot)).map(|bitmap| Self::for_replica(bitmap, replica))
    }

    /// Adds the bitmaps of the store to an image, unless the store is lost or is another object [R15].
    pub(crate) fn read_store(&self, image: &mut Image) {
        let is_own = |object: &&StoreObject| {
            image.superblock.geometry.store().is_some_and(|named| named.id == object.store.id)
                && image.superblock.store_mark.identity == object.identity
        };
        if let Some(object) = self.store.as_ref().filter(is_own) {
            let Ok(()) = image.read_store(&mut Self::reader(&object.meta));
        }
    }
}
