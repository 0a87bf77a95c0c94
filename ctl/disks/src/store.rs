//! Where the snapshot space (the *store*) of a replica lies, and how large it can be there.
//!
//! ```text
//! `store` in node.toml        that file or disk
//! a replica in a pool on LVM  a logical volume of its own
//! a replica in a file         a file beside that file
//! a replica on another disk   a file beside its metadata
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blkrepl_api::size::bytes;
use blkrepl_cluster::pools::Backing;
use blkrepl_core::types::STORE_UNIT;
use blkrepl_storage::{STORE_HEADER_LEN, StoreBacking, content, durable};
use serde::{Deserialize, Serialize};

use crate::error::FilesError;
use crate::paths::{Sought, is_block_device, is_same};
use crate::place::store::is_store;
use crate::place::{Neighbours, Place};
use crate::pool::LocatedReplica;
use crate::{files, inspect};

/// The bitmaps of a store take less than this share of its size.
const BITMAP_SHARE: u64 = 2048;
/// The bytes that even the largest store leaves free on a file system.
const ROOM_LEFT_MIN: u64 = 8 << 20;

/// How large a store can be on one node. The sizes include what the store has already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRoom {
    /// The store's file or disk.
    pub path: PathBuf,
    /// The largest store that fits.
    pub most: u64,
    /// The largest store that leaves room for all blocks of the sparse replicas beside it.
    pub spare: u64,
    /// The largest store that is reserved unless an operator names a size.
    pub modest: u64,
    /// How to get more room, as an imperative.
    pub advice: String,
    /// What an operator should know about this place.
    pub remark: Option<String>,
}

impl StoreRoom {
    /// The room on storage that others use too. `available`: the free bytes, and those that the store has.
    /// `promised`: what sparse replicas may still take.
    pub(crate) fn shared(path: PathBuf, available: u64, promised: u64, advice: String) -> Self {
        let most = size_within(available);
        let spare = size_within(available.saturating_sub(promised));
        // Volumes are often larger than their disk, and must get some snapshot space all the same.
        let modest = (spare / 2).max(most / 10) / STORE_UNIT * STORE_UNIT;
        Self { path, most, spare, modest, advice, remark: None }
    }

    /// Fails unless a store of `size` bytes fits.
    ///
    /// # Errors
    /// [`FilesError::Pool`], with both sizes and the advice.
    pub fn check(&self, size: u64) -> Result<(), FilesError> {
        if size <= self.most {
            return Ok(());
        }
        let path = self.path.display();
        let most = bytes(self.most);
        let size = bytes(size);
        Err(FilesError::Pool(format!(
            "there is room for {most} of snapshot space in {path}, not for {size}; {}",
            self.advice
        )))
    }
}

/// The largest store whose file or disk has at most `len` bytes.
fn size_within(len: u64) -> u64 {
    len.saturating_sub(STORE_HEADER_LEN) / STORE_UNIT * STORE_UNIT
}

/// The place of one replica's store.
#[derive(Debug)]
pub struct StoreLocation {
    place: Place,
    /// The replica, if it and its store are in a pool.
    pooled: Option<LocatedReplica>,
    neighbours: Neighbours,
}

impl StoreLocation {
    /// The store of the replica at `place`. `located`: the replica's location, if a command has placed it.
    pub fn new(place: Place, located: Option<LocatedReplica>, neighbours: Neighbours) -> Self {
        let is_there = |located: &LocatedReplica| is_same(&located.path(), &place.paths.data);
        let pooled = located.filter(|located| located.location.pool().is_some() && place.store.is_none());
        Self { pooled: pooled.filter(is_there), place, neighbours }
    }

    /// Whether the store is in its replica's pool.
    pub fn is_pooled(&self) -> bool {
        self.pooled.is_some()
    }

    fn on_lvm(&self) -> Option<&LocatedReplica> {
        self.pooled.as_ref().filter(|replica| replica.location.is_lvm())
    }

    /// Measures the room for the store. `replica_size`: the size of the volume if its replica is not made yet, else 0.
    ///
    /// # Errors
    /// The storage cannot be examined.
    pub fn room(&self, replica_size: u64) -> Result<StoreRoom, FilesError> {
        if let Some(replica) = self.on_lvm() {
            return replica.store_room(replica_size);
        }
        let path = self.path();
        if is_block_device(&path) {
            let len = File::open(&path).and_then(|device| content::end_of(&device));
            let most = size_within(len.map_err(|error| cannot_read(&path, &error))?);
            let advice = "enlarge that disk".into();
            return Ok(StoreRoom { path, most, spare: most, modest: most, advice, remark: None });
        }
        inspect::is_no_device(&path)?;
        let (dir, free) = inspect::room(&path)?;
        let available = free.saturating_add(fs::metadata(&path).map_or(0, |found| allocated(&found)));
        let available = (available - available / BITMAP_SHARE).saturating_sub(ROOM_LEFT_MIN);
        let key = format!("`store` under [volume.{}] in node.toml", self.place.home);
        let advice = format!("free some space in {}, or name another place as {key}", dir.display());
        let remark = (self.place.store.is_none() && is_block_device(&self.place.paths.data)).then(|| {
            format!("the replica is on a disk, so its snapshot space is beside its metadata; {key} names another place")
        });
        Ok(StoreRoom { remark, ..StoreRoom::shared(path, available, self.promised(&dir), advice) })
    }

    /// The bytes that the data files on the file system of `dir` have not written yet.
    fn promised(&self, dir: &Path) -> u64 {
        let device = fs::metadata(dir).ok().map(|found| found.dev());
        let neighbours = self.neighbours.all();
        let places = neighbours.iter().map(|other| &other.place).chain([&self.place]);
        let files = places.filter_map(|place| fs::metadata(&place.paths.data).ok());
        let here = files.filter(|found| found.is_file() && Some(found.dev()) == device);
        here.map(|found| found.len().saturating_sub(allocated(&found))).fold(0, u64::saturating_add)
    }

    /// Fails if the store's file or disk belongs to something else, or holds anything but a store that may go.
    ///
    /// # Errors
    /// The message says what is there, and what to do.
    pub fn check_free(&self) -> Result<(), FilesError> {
        if self.on_lvm().is_some() {
            return Ok(());
        }
        let path = self.path();
        let home = &self.place.home;
        let other_place = format!("name another place as `store` under [volume.{home}] in node.toml");
        if self.place.has_store_at(&path) {
            return Ok(());
        }
        let sought = Sought::new(&path);
        let neighbours = self.neighbours.all();
        let has = |place: &Place| sought.is(&place.paths.data) || sought.is(&place.paths.meta);
        let uses = |place: &&Place| {
            has(place) || sought.is(&place.store_path()) || (sought.exists() && place.has_store_at(&path))
        };
        let user = neighbours.iter().map(|other| &other.place).find(uses);
        if let Some(Place { name, .. }) = user.or(Some(&self.place).filter(|place| has(place))) {
            let path = path.display();
            return Err(FilesError::Unfit(format!("{path} belongs to volume {name}; {other_place}")));
        }
        let content = match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return inspect::is_no_device(&path),
            Err(error) => return Err(cannot_read(&path, &error)),
            Ok(_) if is_block_device(&path) => {
                // This replica may still hold the disk for a store that was never committed.
                if !is_store(&path) {
                    inspect::hold(&path)?;
                }
                inspect::content_of_device(&path)?.map(|found| format!("{found}; erase it with `wipefs`"))
            }
            Ok(_) if is_store(&path) || is_blank_file(&path) => None,
            Ok(_) => Some(format!("{} exists and may hold data; move it away", path.display())),
        };
        content.map_or(Ok(()), |content| Err(FilesError::Content(format!("{content}, or {other_place}"))))
    }

    /// Removes the logical volume or the file. A disk stays, and so does whatever is not this replica's.
    fn clear(&self) -> Result<(), FilesError> {
        let path = self.path();
        match self.on_lvm() {
            Some(replica) => replica.remove_store(),
            None if path.is_file() && self.check_free().is_ok() => files::remove_if_there(&path),
            None => Ok(()),
        }
    }

    fn make_way(&self, len: u64) -> Result<(), FilesError> {
        if let Some(replica) = self.on_lvm() {
            return replica.provide_store(len);
        }
        self.check_free()?;
        if let Some(Backing::Dir(dir)) = self.pooled.as_ref().and_then(|replica| replica.location.backing()) {
            return crate::pool::check_mounted(dir);
        }
        let path = self.path();
        let Some(dir) = path.parent() else { return Ok(()) };
        durable::create_dir_all(dir).map_err(|source| FilesError::Directory { path: dir.into(), source })
    }
}

impl StoreBacking for StoreLocation {
    fn path(&self) -> PathBuf {
        self.on_lvm().map_or_else(|| self.place.store_path(), LocatedReplica::store_path)
    }

    fn is_apart(&self) -> bool {
        self.place.store.is_some()
    }

    fn provide(&self, len: u64) -> io::Result<()> {
        self.make_way(len).map_err(|error| {
            // A replica that has failed for lack of room starts again when there is some.
            let lacks_room = self.room(0).is_ok_and(|room| room.most < size_within(len));
            io::Error::new(if lacks_room { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, error)
        })
    }

    fn remove(&self) -> io::Result<()> {
        self.clear().map_err(io::Error::other)
    }
}

/// True for a regular file that holds only zeroes.
fn is_blank_file(path: &Path) -> bool {
    path.is_file() && File::open(path).and_then(|file| content::is_blank(&file, 0)).unwrap_or(false)
}

fn allocated(file: &fs::Metadata) -> u64 {
    file.blocks().saturating_mul(512)
}

fn cannot_read(path: &Path, error: &io::Error) -> FilesError {
    FilesError::Unfit(format!("{} cannot be read: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::pools::Location;
    use blkrepl_core::types::{NodeId, VolumeId};
    use blkrepl_host::config::{self, NodeConfig};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn config(dir: &Path, sections: &str) -> NodeConfig {
        let own = "id = 1\nname = \"n1\"\nkind = \"data\"\n";
        let at = "control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        let text = format!("[node]\n{own}[listen]\n{at}[[cluster]]\n{own}{at}{sections}");
        config::parse(&dir.join("node.toml"), &text).unwrap()
    }

    #[test]
    fn a_store_lies_with_its_replica_unless_node_toml_names_a_place() {
        let path = |sections: &str, location: Option<Location>| {
            let config = config(Path::new("/n1"), sections);
            let volume = VolumeId(7 << 96);
            let located = location.map(|location| LocatedReplica {
                volume,
                node: NodeId(1),
                home: "db".into(),
                location,
            });
            let used = located.as_ref().filter(|located| located.overruled_by(&config).is_none());
            let place =
                used.map_or_else(|| Place::of(&config, "db", volume), |located| located.place(&config));
            StoreLocation::new(place, located, Neighbours::default()).path().display().to_string()
        };
        let pool = |backing| Some(Location::Pool { name: "fast".into(), backing });
        let lvm = || pool(Backing::Lvm { group: "vg0".into(), thin: None });
        assert_eq!(path("", None), "/n1/db.store");
        assert_eq!(path("", Some(Location::Disk("/srv/vm.img".into()))), "/srv/vm.img.store");
        assert_eq!(path("", Some(Location::Disk("/dev/absent".into()))), "/n1/db.store");
        assert_eq!(path("", pool(Backing::Dir("/srv".into()))), "/srv/blkrepl-db-00000007-1.store");
        assert_eq!(path("", lvm()), "/dev/vg0/blkrepl-db-00000007-1-store");
        assert_eq!(path("[volume.db]\ndata = '/srv/a.data'", lvm()), "/srv/a.store");
        assert_eq!(path("[volume.db]\nstore = '/srv/b'", lvm()), "/srv/b");
    }

    #[test]
    fn foreign_content_is_neither_used_nor_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), "[volume.db]\nstore = 'named'\n[volume.wal]\nstore = 'db.data'");
        let place = |home: &str| Place::of(&config, home, VolumeId(7));
        let store = StoreLocation::new(place("db"), None, Neighbours::default());
        let named = dir.path().join("named");
        store.provide(MIB).unwrap();
        fs::write(&named, "precious").unwrap();
        assert!(store.provide(MIB).unwrap_err().to_string().contains("may hold data"));
        store.remove().unwrap();
        assert_eq!(fs::read(&named).unwrap(), b"precious");
        fs::write(&named, [0; 8192]).unwrap();
        store.provide(MIB).expect("it is blank");
        store.remove().unwrap();
        assert!(!named.exists());
        let neighbours = crate::place::Neighbour { name: "db".into(), place: place("db") }.into();
        let why = StoreLocation::new(place("wal"), None, neighbours).check_free().unwrap_err();
        assert!(why.to_string().contains("belongs to volume db"), "{why}");
    }

    #[test]
    fn an_unasked_store_leaves_most_of_the_room_to_the_volumes() {
        let sizes = |promised| {
            let room = StoreRoom::shared("/s".into(), 1001 * MIB, promised * MIB, "free some".into());
            [room.most, room.spare, room.modest].map(|size| size / MIB)
        };
        assert_eq!([0, 600, 5000].map(sizes), [[1000, 1000, 500], [1000, 400, 200], [1000, 0, 100]]);
    }
}
