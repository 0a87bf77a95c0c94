//! The files of a replica's store, which holds its snapshots: makes, extends, opens and removes them.
//!
//! The *object* is a file or a device. It begins with a header, whose random identity the superblock records [R15]; the
//! blocks of the store follow. The store's bitmaps are in a second metadata file, beside the replica's metadata. All
//! space of both is reserved at once, so that a full disk cannot fail a write to them.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use blkrepl_core::meta::{Area, DataIdentity, Layout};
use blkrepl_core::types::{CHANGE_SLOT, Geometry, Store};
use rustix::fs::XattrFlags;
use thiserror::Error;

use crate::held::HeldFile;
use crate::open::file::{finish, read_or_zero};
use crate::open::{LOCK_WAIT_DEFAULT, OpenFile, OpenVolume, ReplicaFile, VolumePaths};
use crate::reserved::{create_file, extend, open_locked, reserve};
use crate::{content, durable};

/// The bytes of the object before the first block of the store.
pub const STORE_HEADER_LEN: u64 = 1 << 20;
/// The first bytes of the object.
pub const STORE_MAGIC: [u8; 8] = *b"BLKREPST";
/// The extended attribute of a store's metadata file that has the path at which the object was last open.
const PATH_ATTRIBUTE: &str = "user.blkrepl.store";

/// Where the object of a replica's store lies. The methods may block.
pub trait StoreBacking: Debug + Send + Sync {
    /// The path of the file or device.
    fn path(&self) -> PathBuf;

    /// True if the object may be out of reach while the replica's other files are there, such as on a file system of
    /// its own.
    fn is_apart(&self) -> bool;

    /// Makes sure that a device has `len` bytes and may be overwritten. A file is made and extended by the caller.
    ///
    /// # Errors
    /// The space cannot be had.
    fn provide(&self, len: u64) -> io::Result<()>;

    /// Removes the object, if there is one and it belongs to blkrepl.
    ///
    /// # Errors
    /// The object stays.
    fn remove(&self) -> io::Result<()>;
}

/// A store in the file with this path.
#[derive(Clone, Debug)]
pub struct StoreFile(pub PathBuf);

impl StoreBacking for StoreFile {
    fn path(&self) -> PathBuf {
        self.0.clone()
    }

    fn is_apart(&self) -> bool {
        false
    }

    fn provide(&self, _len: u64) -> io::Result<()> {
        if may_be_store(&self.0) {
            return Ok(());
        }
        let text = format!("{} exists and is no snapshot space; move it away", self.0.display());
        Err(io::Error::new(io::ErrorKind::AlreadyExists, text))
    }

    fn remove(&self) -> io::Result<()> {
        if may_be_store(&self.0) { durable::remove(&self.0) } else { Ok(()) }
    }
}

/// True unless `path` leads to something else than an empty file or the file of a store.
fn may_be_store(path: &Path) -> bool {
    let is_ours = |found: fs::Metadata| {
        let mut magic = [0; 8];
        let has_magic = |file: File| file.read_exact_at(&mut magic, 0).is_ok() && magic == STORE_MAGIC;
        found.is_file() && (found.len() == 0 || File::open(path).is_ok_and(has_magic))
    };
    fs::metadata(path).map_or(true, is_ours)
}

/// The usual place of a store: beside the data file or, if the replica lies on a device, beside the metadata.
#[must_use]
pub fn default_store_path(paths: &VolumePaths) -> PathBuf {
    let is_device = fs::metadata(&paths.data).is_ok_and(|found| found.file_type().is_block_device());
    durable::with_suffix(if is_device { &paths.meta } else { &paths.data }, ".store")
}

/// The path of the store's metadata file. It does not end in `.meta`, because a volume's name may end in `.store`.
#[must_use]
pub fn store_meta_path(paths: &VolumePaths) -> PathBuf {
    durable::with_suffix(&paths.meta, "-store")
}

/// The open, locked files of a store.
#[derive(Debug)]
pub struct OpenStore {
    /// The file or device.
    pub object: OpenFile,
    /// The metadata file.
    pub meta: OpenFile,
    /// The identity in the object's header.
    pub identity: DataIdentity,
}

/// Where the files of a replica's store lie or will lie.
#[derive(Clone, Debug)]
pub struct StorePlace {
    backing: Arc<dyn StoreBacking>,
    meta: PathBuf,
    /// The object, while it is an open file. All clones share this.
    held: Arc<Mutex<Option<HeldFile>>>,
}

fn is_device(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.file_type().is_block_device())
}

impl StorePlace {
    /// The usual place for the replica with these paths.
    #[must_use]
    pub fn beside(paths: &VolumePaths) -> Self {
        let backing = Arc::new(StoreFile(default_store_path(paths)));
        Self { backing, meta: store_meta_path(paths), held: Arc::default() }
    }

    pub(crate) fn held(&self) -> Option<HeldFile> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn hold(&self, object: Option<&File>) {
        let held = object.and_then(|object| HeldFile::of(object, &self.path()));
        *self.held.lock().unwrap_or_else(PoisonError::into_inner) = held;
    }

    /// The path of the object.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.backing.path()
    }

    /// Makes the files of a new store, which has no blocks until [`Self::extend`] is called. An earlier store is lost.
    ///
    /// # Errors
    /// The site has no room or holds other data, or a file cannot be written.
    pub fn create(&self, store: Store) -> io::Result<OpenStore> {
        self.hold(None);
        self.backing.provide(STORE_HEADER_LEN + store.size)?;
        let path = self.backing.path();
        if !fs::metadata(&path).is_ok_and(|found| found.file_type().is_block_device()) {
            create_file(&path)?;
        }
        let object = open_locked(&path, ReplicaFile::Data, LOCK_WAIT_DEFAULT)?;
        let mut identity = DataIdentity::default();
        getrandom::fill(&mut identity.0)?;
        // A device loses the signatures of its former content, too.
        let mut header = [&STORE_MAGIC[..], &identity.0].concat();
        header.resize(if is_device(&object)? { STORE_HEADER_LEN as usize } else { content::ALIGN }, 0);
        object.write_all_at(&header, 0)?;
        object.sync_all()?;
        create_file(&self.meta)?;
        self.finish(object, open_locked(&self.meta, ReplicaFile::Meta, Duration::ZERO)?, identity)
    }

    /// True if the object is known to have been at `path` when it was last open.
    fn was_at(&self, path: &Path) -> bool {
        let wanted = path.as_os_str().as_bytes();
        let mut found = vec![0; wanted.len()];
        rustix::fs::getxattr(&self.meta, PATH_ATTRIBUTE, &mut found[..]) == Ok(wanted.len())
            && found == wanted
    }

    fn finish(&self, object: File, meta: File, identity: DataIdentity) -> io::Result<OpenStore> {
        let path = self.backing.path();
        if !self.was_at(&path) {
            let _not_on_every_file_system = rustix::fs::fsetxattr(
                &meta,
                PATH_ATTRIBUTE,
                path.as_os_str().as_bytes(),
                XattrFlags::empty(),
            );
        }
        self.hold(Some(&object));
        let object = finish(object, &path).map_err(io::Error::other)?;
        Ok(OpenStore { object, meta: finish(meta, &self.meta).map_err(io::Error::other)?, identity })
    }

    /// Gives the object and the metadata file of a store the size for `to`. Returns true if the new space reads as
    /// zeroes.
    ///
    /// # Errors
    /// There is no room, or a file cannot be written.
    pub fn extend(&self, object: &File, meta: &File, geometry: &Geometry, to: Store) -> io::Result<bool> {
        let len = STORE_HEADER_LEN + to.size;
        let is_device = is_device(object)?;
        extend(meta, Layout::of_store(geometry, to).file_len())?;
        if !is_device {
            if content::end_of(object)? < self.held().map_or(0, |held| held.len) {
                return Err(io::Error::other("something has truncated the file while it was in use"));
            }
            extend(object, len)?;
            self.hold(Some(object));
            return Ok(true);
        }
        if content::end_of(object)? < len {
            self.backing.provide(len)?;
        }
        let found = content::end_of(object)?;
        let too_small =
            || io::Error::new(io::ErrorKind::StorageFull, format!("the device has {found} bytes"));
        if found < len { Err(too_small()) } else { Ok(false) }
    }

    /// Removes the files of the store, which must be closed.
    ///
    /// # Errors
    /// A file stays.
    pub fn remove(&self) -> io::Result<()> {
        self.hold(None);
        self.backing.remove()?;
        durable::remove(&self.meta)
    }
}

/// Reserves the space of the change map in a replica's metadata file, where it is a hole until the volume has a store.
///
/// # Errors
/// There is no room.
pub fn reserve_change_map(meta: &File, layout: &Layout) -> io::Result<()> {
    layout
        .area(Area::Dirty(CHANGE_SLOT))
        .places()
        .try_for_each(|at| reserve(meta, at.start, at.end - at.start))
}

/// What the cluster state says of the store of a replica that is being opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreNeed {
    /// The id of the volume's store, if it has one.
    pub id: Option<u64>,
    /// The in-sync set names this node, so its store may be the last with the volume's snapshots.
    pub is_in_sync: bool,
    /// The volume has other replicas, whose stores a new one here would replace if this replica became primary.
    pub has_others: bool,
}

/// A store that may still be whole cannot be opened.
#[derive(Debug, Error)]
#[error("its snapshot space {} cannot be opened: {why}", path.display())]
pub struct StoreAway {
    /// The path of the object.
    pub path: PathBuf,
    why: Unopened,
    /// The store is lost for certain, and the replica waits only until it is out of the in-sync set.
    pub is_lost: bool,
}

#[derive(Debug, Error)]
enum Unopened {
    #[error("it does not exist")]
    Absent,
    #[error("it is another snapshot space than the one that the metadata was written for")]
    OtherStore,
    #[error("it is blank, or was overwritten or cut off")]
    Destroyed,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl OpenVolume {
    /// Says where the replica's store lies, and opens it if the superblock names one. A store that is lost for certain
    /// is forgotten, and a note in the image says so. Returns true if the volume's snapshots are lost with it.
    ///
    /// # Errors
    /// The store may be whole, but out of reach. The replica must not start then, because one write without the store
    /// would end all its snapshots. Nor may a replica start as a member with a lost store, because it could become
    /// primary, and then overwrite the last whole store.
    pub fn attach_store(
        &mut self,
        backing: Arc<dyn StoreBacking>,
        need: StoreNeed,
    ) -> Result<bool, StoreAway> {
        self.files.store_place.backing = backing;
        let place = self.files.store_place.clone();
        let Some(store) = self.image.superblock.geometry.store() else {
            // The process may have ended before it removed a store, or while it prepared one.
            if let Some(Err(error)) = place.meta.exists().then(|| place.remove()) {
                tracing::warn!(file = %place.path().display(), %error, "unused snapshot space cannot be removed");
            }
            return Ok(false);
        };
        let why = match self.open_store(&place, store) {
            Ok(open) => {
                self.files.store = Some(open);
                return Ok(false);
            }
            Err(why) => why,
        };
        let path = place.path();
        let is_apart = place.backing.is_apart();
        let may_be_whole = match why {
            // At another path than before, an operator has chosen a new place.
            Unopened::Absent => is_apart && (need.is_in_sync || place.was_at(&path)),
            Unopened::OtherStore => is_apart && need.is_in_sync,
            Unopened::Destroyed => false,
            Unopened::Io(_) => true,
        };
        let is_named = need.id == Some(store.id);
        if is_named && (may_be_whole || need.is_in_sync && need.has_others) {
            return Err(StoreAway { path, why, is_lost: !may_be_whole });
        }
        // With a damaged header, the object cannot be told from foreign data. The error says how to clear its place.
        if is_named
            && need.has_others
            && matches!(why, Unopened::Destroyed)
            && let Err(error) = place.backing.provide(STORE_HEADER_LEN + store.size)
            && error.kind() != io::ErrorKind::StorageFull
        {
            return Err(StoreAway { path, why: error.into(), is_lost: false });
        }
        self.image.notes.push(format!("the snapshot space {} is created again: {why}", path.display()));
        self.image.forget_store();
        self.files.geometry = self.image.superblock.geometry;
        Ok(is_named && !need.has_others)
    }

    fn open_store(&mut self, place: &StorePlace, store: Store) -> Result<OpenStore, Unopened> {
        let path = place.path();
        let identity = self.image.superblock.store_mark.identity;
        if !path.try_exists()? && !place.backing.is_apart() {
            place.backing.provide(STORE_HEADER_LEN + store.size)?; // activates a logical volume
        }
        if !path.try_exists()? {
            return Err(Unopened::Absent);
        }
        let object = open_locked(&path, ReplicaFile::Data, LOCK_WAIT_DEFAULT)?;
        let mut header = [0; 40];
        read_or_zero(&object, 0, &mut header)?;
        if header[..8] == STORE_MAGIC && header[8..] != identity.0 {
            return Err(Unopened::OtherStore);
        }
        if header[..8] != STORE_MAGIC || content::end_of(&object)? < STORE_HEADER_LEN + store.size {
            return Err(Unopened::Destroyed);
        }
        if !place.meta.exists() {
            create_file(&place.meta)?; // all its bitmaps read all-set
        }
        let meta = open_locked(&place.meta, ReplicaFile::Meta, LOCK_WAIT_DEFAULT)?;
        self.image.read_store(&mut |offset, bytes| read_or_zero(&meta, offset, bytes))?;
        Ok(place.finish(object, meta, identity)?)
    }
}
