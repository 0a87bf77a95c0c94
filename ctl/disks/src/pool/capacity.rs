//! Measures the pools and file systems of this node, and what each replica takes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use blkrepl_api::storage::{PlaceView, Room, StorageKind, StorageView};
use blkrepl_cluster::pools::Backing;
use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use super::{dir, lvm, probe};
use crate::error::FilesError;

/// A node's storage, and the places of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// The pools, then the other file systems: that of the node's directory, and those that hold a replica.
    pub storage: Vec<StorageView>,
    /// Where the replicas lie.
    pub places: Vec<(VolumeId, PlaceView)>,
}

/// A replica, or the snapshot space of a replica, that is to be measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Occupant {
    /// Its volume.
    pub volume: VolumeId,
    /// Its full size.
    pub size: u64,
    /// Its file or disk, which may not exist yet.
    pub path: PathBuf,
    /// Its pool.
    pub pool: Option<String>,
    /// It is snapshot space.
    pub is_store: bool,
}

/// Measures the pools, the node's directory `home`, and the replicas.
pub fn measure(home: &Path, pools: &[(String, Backing)], replicas: &[Occupant]) -> Capacity {
    // Thousands of replicas share a few directories.
    let devices = RefCell::new(BTreeMap::new());
    let device_of = |dir: &Path| {
        let look = || fs::metadata(dir).ok().map(|found| found.dev());
        *devices.borrow_mut().entry(dir.as_os_str().to_owned()).or_insert_with(look)
    };
    let mut taken = BTreeMap::new();
    let mut promised = BTreeMap::new();
    let mut dirs = vec![home];
    for Occupant { size, path, .. } in replicas {
        let found = fs::metadata(path).ok();
        if found.as_ref().is_some_and(|found| found.file_type().is_block_device()) {
            taken.insert(path.as_os_str(), *size);
        } else if let Some(dir) = path.parent()
            && !blkrepl_storage::names_device(path)
        {
            let has = found.map(|found| found.blocks().saturating_mul(512));
            taken.extend(has.map(|has| (path.as_os_str(), has)));
            let sum: &mut u64 = promised.entry(device_of(dir)).or_default();
            *sum = sum.saturating_add(size.saturating_sub(has.unwrap_or(0)));
            dirs.push(dir);
        }
    }
    // Each file system is shown once, unless it has several pools.
    let mut shown = vec![None];
    let of_dir = |dir: &str| {
        let promised_bytes = promised.get(&device_of(Path::new(dir))).copied().unwrap_or(0);
        dir::room(dir).map(|room| Room { promised_bytes, ..room })
    };
    let mut storage = Vec::new();
    for (name, backing) in pools {
        let room = match backing {
            Backing::Dir(dir) => {
                dir::check(dir).and_then(|()| of_dir(dir)).inspect(|_| shown.push(device_of(Path::new(dir))))
            }
            Backing::Lvm { group, thin } => {
                let inside = replicas.iter().filter(|replica| replica.pool.as_ref() == Some(name));
                of_group(group, thin.as_deref(), inside, &mut taken)
            }
        };
        storage.push(view(Some(name), backing, room));
    }
    let file_system =
        |pool: &StorageView| (pool.kind == StorageKind::Dir).then(|| device_of(Path::new(&pool.path)))?;
    let all = Vec::from_iter(storage.iter().map(file_system));
    for (pool, own) in storage.iter_mut().zip(&all) {
        pool.file_system = own.filter(|own| all.iter().filter(|other| **other == Some(*own)).count() > 1);
    }
    for dir in dirs {
        let device = device_of(dir);
        let dir = dir.to_string_lossy();
        if !shown.contains(&device) {
            shown.push(device);
            storage.push(view(None, &Backing::Dir(dir.to_string()), of_dir(&dir)));
        }
    }
    let stores: BTreeMap<_, _> =
        replicas.iter().filter(|one| one.is_store).map(|one| (one.volume, one)).collect();
    let place = |Occupant { volume, path, pool, .. }: &Occupant| {
        let more =
            stores.get(volume).and_then(|store| taken.get(store.path.as_os_str())).copied().unwrap_or(0);
        let taken_bytes = taken.get(path.as_os_str()).map(|own| own.saturating_add(more));
        let path = path.to_string_lossy().into();
        (*volume, PlaceView { path, pool: pool.clone(), taken_bytes, deleted: false })
    };
    Capacity { storage, places: replicas.iter().filter(|one| !one.is_store).map(place).collect() }
}

/// A measured pool, without its room if it takes no write.
pub fn probed(storage: StorageView) -> StorageView {
    let is_dir = storage.pool.is_some() && storage.kind == StorageKind::Dir && storage.room.is_some();
    match is_dir.then(|| probe::write(&storage.path)) {
        Some(Err(error)) => StorageView { room: None, error: Some(error.to_string()), ..storage },
        _ => storage,
    }
}

fn of_group<'a>(
    group: &str,
    thin: Option<&str>,
    inside: impl Iterator<Item = &'a Occupant>,
    taken: &mut BTreeMap<&'a OsStr, u64>,
) -> Result<Room, FilesError> {
    let all = lvm::volumes(group)?;
    let mut room = lvm::room(group, thin, &all)?;
    let by_name: BTreeMap<_, _> = all.iter().map(|volume| (OsStr::new(&volume.lv_name), volume)).collect();
    for replica in inside {
        taken.remove(replica.path.as_os_str());
        match replica.path.file_name().and_then(|name| by_name.get(name)) {
            Some(volume) => taken.extend(volume.taken().map(|bytes| (replica.path.as_os_str(), bytes))),
            None => room.promised_bytes = room.promised_bytes.saturating_add(replica.size),
        }
    }
    Ok(room)
}

fn view(pool: Option<&str>, backing: &Backing, room: Result<Room, FilesError>) -> StorageView {
    let error = room.as_ref().err().map(ToString::to_string);
    StorageView { room: room.ok(), error, ..StorageView::unmeasured(pool, backing) }
}
