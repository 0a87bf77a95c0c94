//! A replica's files, for the tests of this crate and of the reactor.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

use std::time::Duration;

use blkrepl_core::meta::Superblock;
use blkrepl_core::types::{
    ClusterId, Epoch, Geometry, Incarnation, LineageId, NodeId, Reign, ReplicaSlot, VolumeId,
};
use blkrepl_core::wire::BaseContent;

use crate::{Expected, OpenError, OpenVolume, VolumePaths, create, open};

/// A geometry with blocks of 4 KiB.
pub fn geometry(size: u64) -> Geometry {
    Geometry::new(size, 4096, 65536).unwrap()
}

/// The superblock of a new volume's first member, with fixed ids.
pub fn superblock(geometry: Geometry) -> Superblock {
    Superblock {
        cluster: ClusterId(1),
        volume: VolumeId(2),
        node: NodeId(1),
        slot: ReplicaSlot(0),
        geometry,
        grown_from: None,
        store_mark: Default::default(),
        sums: Default::default(),
        seq: 0,
        epoch: Epoch(1),
        reign: Reign(1),
        lineage: LineageId(3),
        member: Some(Incarnation { boot: 1, nonce: 1 }),
        chain: Vec::new(),
        current: Incarnation { boot: 1, nonce: 1 },
        os_boot: 0,
        inconsistent: None,
        base: BaseContent::Zero,
        identity: blkrepl_core::meta::DataIdentity::default(),
        clean: None,
    }
}

/// The paths of a replica's data and metadata file in `dir`.
pub fn paths(dir: &tempfile::TempDir) -> VolumePaths {
    VolumePaths { data: dir.path().join("v.data"), meta: dir.path().join("v.meta") }
}

/// Creates the files of a replica in `dir`.
pub fn make(dir: &tempfile::TempDir, size: u64) -> OpenVolume {
    let others = [(ReplicaSlot(1), Epoch(0))];
    create(&paths(dir), superblock(geometry(size)), &others, true, Duration::ZERO).unwrap()
}

/// The size in bytes of the volume that [`made`] creates.
pub const SIZE: u64 = 1 << 20;

/// The ids and geometry of the replica that [`made`] creates, which [`reopen`] checks.
pub fn expected() -> Expected {
    Expected {
        cluster: Some(ClusterId(1)),
        volume: VolumeId(2),
        node: NodeId(1),
        geometry: geometry(SIZE),
        other_slots: vec![ReplicaSlot(1)],
    }
}

/// Opens the replica that [`made`] has created in `dir`.
pub fn reopen(dir: &tempfile::TempDir) -> Result<OpenVolume, OpenError> {
    open(&paths(dir), &expected(), Duration::ZERO)
}

/// Creates a replica's files in a new temporary directory, closes them, and returns the directory.
pub fn made() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    drop(make(&dir, SIZE));
    dir
}
