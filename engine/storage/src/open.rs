//! Opens, locks and checks the files of one replica. These calls block, and are made before the volume starts.
//!
//! The files are locked before they are read [R7]. The lock is an flock on the same open files that io_uring will use,
//! and the kernel keeps these files open until their last I/O request has completed. So a process that gets the lock
//! knows that every write of the previous process has completed, even if that process was killed.
//!
//! The data object's identity is compared with the identity that the metadata records [R15]. If the metadata was
//! written for another file or device, the returned image marks the content as unknown, so that every block is
//! resynced. A disk whose device name has changed is found under its new name ([`identity`]).
//!
//! Never does: repairing or overwriting anything that may hold data. A file that does not match causes an error that
//! names the file, what was found, what was expected, and what the operator can do.

mod device;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod identity;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use blkrepl_core::meta::{
    AreaLayout, DataIdentity, Image, ImageError, Layout, SUPERBLOCK_LEN, Superblock, SuperblockCopy,
    read_pair,
};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ClusterId, Geometry, NodeId, ReplicaSlot, VolumeId, Written};
use blkrepl_core::wire::BaseContent;
use rustix::fs::SeekFrom;

use crate::content;
use crate::store::{OpenStore, StorePlace};
use device::{Device, DeviceRecords};
use error::{OpenError, failed};
use file::{check_is_at, finish, is_block_device, lock, open_existing, read_or_zero};
use identity::{ChosenDevice, DeviceName};

/// The usual `lock_wait` for [`open`] and [`create`](crate::create). A killed process keeps its lock until its last I/O
/// request has completed, which may take this long.
pub const LOCK_WAIT_DEFAULT: Duration = Duration::from_secs(3);

/// Where the files of a replica are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumePaths {
    /// The data file, or a block device.
    pub data: PathBuf,
    /// The metadata file.
    pub meta: PathBuf,
}

/// The identity and geometry that a replica's files are checked against when they are opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expected {
    /// The id of the cluster, or `None` to skip this check, because a forced recovery gives the cluster a new id.
    pub cluster: Option<ClusterId>,
    /// The id of the volume.
    pub volume: VolumeId,
    /// The id of the node that holds the replica.
    pub node: NodeId,
    /// The geometry in the volume's config. The replica may not have grown to it yet, or this node's view of the config
    /// may be out of date.
    pub geometry: Geometry,
    /// The slots of the other replicas. The metadata has one dirty bitmap for each.
    pub other_slots: Vec<ReplicaSlot>,
}

/// An open file of a replica.
#[derive(Debug)]
pub struct OpenFile {
    /// The descriptor, which holds the lock.
    pub fd: OwnedFd,
    /// Where the file was found.
    pub path: PathBuf,
    /// O_DIRECT is on.
    pub direct: bool,
    /// The file is a regular file on tmpfs.
    pub in_memory: bool,
}

/// The open, locked files of a replica, for its reactor.
#[derive(Debug)]
pub struct VolumeFiles {
    /// The data file or device.
    pub data: OpenFile,
    /// The metadata file.
    pub meta: OpenFile,
    /// The sizes that the metadata records.
    pub geometry: Geometry,
    /// The offsets of superblocks, intent map and dirty bitmaps in the metadata file.
    pub layout: Layout,
    /// The number of durable metadata writes, counted as in [`Image::writes`].
    pub writes: Arc<AtomicU64>,
    /// Where the store lies, or will lie.
    pub store_place: StorePlace,
    /// The files of the store, once [`OpenVolume::attach_store`] has opened them.
    pub store: Option<OpenStore>,
    /// Each part's file of sums, once [`OpenVolume::attach_sums`] has opened it.
    pub sums: [Option<OpenFile>; 2],
}

impl VolumeFiles {
    /// The path of the data file or device. It differs from the node config if the disk's device name has changed.
    #[must_use]
    pub fn data_path(&self) -> &Path {
        &self.data.path
    }

    /// The number of durable writes of superblock and intent map, counted as in [`Image::writes`]. The counter keeps
    /// increasing while the volume runs.
    #[must_use]
    pub fn writes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.writes)
    }

    /// True if block content bypasses the page cache.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.data.direct
    }
}

/// A replica's files and what their metadata says.
#[derive(Debug)]
pub struct OpenVolume {
    /// The open files, to be passed to the reactor.
    pub files: VolumeFiles,
    /// The parsed metadata, to be passed to the core. If `identity_changed`, its superblock already has the new
    /// identity, an unknown `base`, and no `member` or `clean` mark. The core makes that durable with its first
    /// superblock write.
    pub image: Image,
    /// The data object is not the one that the metadata was written for [R15].
    pub identity_changed: bool,
    /// The metadata counts fewer writes than the node or the cluster has recorded for it: the disk was rolled back. The
    /// image then says that the content is unknown, as for `identity_changed`.
    pub reverted: bool,
}

/// Which file of a replica is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaFile {
    /// The data file or device.
    Data,
    /// The metadata file.
    Meta,
}

impl std::fmt::Display for ReplicaFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Data => "data file",
            Self::Meta => "metadata file",
        })
    }
}

/// The records outside a replica's metadata that are used to detect a wrong or rolled-back disk.
#[derive(Clone, Debug, Default)]
pub struct NodeKnowledge {
    /// The node's other volumes and their files, so that their disks are not mistaken for this replica's disk.
    pub others: Vec<(String, VolumePaths)>,
    /// The counts of this replica's metadata writes that the node and the cluster have recorded. Metadata with a lower
    /// count has been rolled back.
    pub written: Vec<Written>,
}

/// Calls [`open_knowing`] with an empty [`NodeKnowledge`].
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn open(paths: &VolumePaths, expected: &Expected, lock_wait: Duration) -> Result<OpenVolume, OpenError> {
    open_knowing(paths, expected, &NodeKnowledge::default(), lock_wait)
}

/// Opens, locks and checks the files of a replica, and reads its metadata. Waits up to `lock_wait` for
/// the locks.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn open_knowing(
    paths: &VolumePaths,
    expected: &Expected,
    known: &NodeKnowledge,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    let meta = open_existing(&paths.meta, ReplicaFile::Meta, Duration::ZERO)?;
    lock(&meta, &paths.meta, ReplicaFile::Meta, lock_wait)?;
    check_is_at(&meta, &paths.meta, ReplicaFile::Meta)?;
    let mut read_at = |offset: u64, bytes: &mut [u8]| read_or_zero(&meta, offset, bytes);
    let holds_data = |place: Range<u64>| match rustix::fs::seek(&meta, SeekFrom::Data(place.start)) {
        Ok(data) => data < place.end,
        Err(error) => error != rustix::io::Errno::NXIO,
    };
    let may_hold = |area: AreaLayout| area.places().any(holds_data);
    let read = Image::read_written(&mut read_at, &expected.other_slots, may_hold);
    let mut image = read.map_err(|error| match error {
        ImageError::Superblock(source) => OpenError::Superblock { path: paths.meta.clone(), source },
        ImageError::Read { source, .. } => failed("reading", &paths.meta)(source),
    })?;
    check_belongs(&image.superblock, expected, &paths.meta)?;
    let writes = image.writes();
    let reverted = known.written.iter().find(|before| image.went_back(before));
    let meta_len = meta.metadata().map_err(failed("examining", &paths.meta))?.len();
    if meta_len < image.layout().file_len() {
        image.notes.push(format!(
            "metadata file {} was cut off at byte {meta_len}: what is missing reads all-set",
            paths.meta.display()
        ));
    }
    let data = open_data(&paths.data, &image.superblock, known, lock_wait)?;
    check_size(&data, image.superblock.geometry.size(), expected.geometry.size())?;
    let identity_changed = !data.is_known;
    let why = if identity_changed {
        Some(format!("{} is not the file or device that the metadata was written for", data.path.display()))
    } else {
        reverted.map(|newest| {
            let path = paths.meta.display();
            let newest = newest.writes;
            format!("{path} was set back to an earlier state (it records {writes} writes, but had {newest})")
        })
    };
    if let Some(why) = why
        && !mutated(Mutation::R15)
    {
        forget_content(&mut image, &why);
    }
    // Record the current identity even for a known disk: the stored identity may have an older format, or the disk's
    // old hardware address.
    image.superblock.identity = data.identity;
    let files = VolumeFiles {
        data: finish(data.file, &data.path)?,
        meta: finish(meta, &paths.meta)?,
        geometry: image.superblock.geometry,
        layout: image.layout(),
        writes: Arc::new(AtomicU64::new(writes)),
        store_place: StorePlace::beside(paths),
        store: None,
        sums: [None, None],
    };
    Ok(OpenVolume { files, image, identity_changed, reverted: reverted.is_some() })
}

/// An open, locked data object.
pub(crate) struct DataObject {
    pub(crate) file: File,
    /// The path that was opened. It differs from the node config if the disk's device name has changed.
    pub(crate) path: PathBuf,
    pub(crate) identity: DataIdentity,
    /// This is the object that the metadata was written for.
    pub(crate) is_known: bool,
}

/// Opens the data object that the superblock records, or the object that has replaced it.
fn open_data(
    path: &Path,
    superblock: &Superblock,
    known: &NodeKnowledge,
    lock_wait: Duration,
) -> Result<DataObject, OpenError> {
    let machine = DeviceRecords::this();
    let is_file = std::fs::metadata(path).is_ok_and(|found| !found.file_type().is_block_device());
    let choice = if is_file {
        None
    } else {
        let name = DeviceName::of(path, &machine).map_err(failed("examining", path))?;
        identity::choose(&machine, &name, superblock, &known.others)?
    };
    let (device, is_known) = match choice {
        Some(ChosenDevice::Known(device)) => (Some(device), true),
        Some(ChosenDevice::Another(device)) => (Some(device), false),
        None => (None, false),
    };
    let moved = device.as_ref().and_then(|device| elsewhere(path, device));
    if let Some(now) = &moved {
        let config = path.display();
        let now = now.display();
        tracing::warn!("{config} leads to another disk than this replica's, which is {now} now and is used");
    }
    let path = moved.unwrap_or_else(|| path.to_owned());
    let file = open_existing(&path, ReplicaFile::Data, lock_wait)?;
    lock(&file, &path, ReplicaFile::Data, lock_wait)?;
    // The previous holder of the lock may have removed the file while this call waited.
    check_is_at(&file, &path, ReplicaFile::Data)?;
    let identity = identity_of(&file).map_err(failed("examining", &path))?;
    let is_known = match device {
        // The kernel may have reassigned the device number between the search and the open.
        Some(device) if device.identity() != identity => {
            return Err(OpenError::Missing { part: ReplicaFile::Data, path });
        }
        Some(_) => is_known,
        None => identity == superblock.identity,
    };
    Ok(DataObject { file, path, identity, is_known })
}

/// The kernel's name of `device`, if the configured `path` leads elsewhere. Otherwise `None`, because operators know
/// the device by the configured name.
fn elsewhere(path: &Path, device: &Device) -> Option<PathBuf> {
    let named = std::fs::metadata(path).map(|found| found.rdev()).ok();
    (named != Some(device.number)).then(|| device.node.clone())
}

/// The current path of the data object that a superblock records: the configured path, or the new device name of its
/// disk.
///
/// # Errors
/// [`OpenError::Alike`]: the replica may be on a disk with another name, but that disk cannot be identified for
/// certain.
pub fn data_path_now(
    path: &Path,
    superblock: &Superblock,
    others: &[(String, VolumePaths)],
) -> Result<PathBuf, OpenError> {
    let machine = DeviceRecords::this();
    let found =
        DeviceName::of(path, &machine).map(|name| identity::choose(&machine, &name, superblock, others));
    match found {
        Ok(Ok(Some(ChosenDevice::Known(device)))) => {
            Ok(elsewhere(path, &device).unwrap_or_else(|| path.to_owned()))
        }
        Ok(Err(alike @ OpenError::Alike { .. })) => Err(alike),
        _ => Ok(path.to_owned()),
    }
}

/// The identity of an open data object, which distinguishes it from every other file or device [R15].
pub fn identity_of(data: &File) -> io::Result<DataIdentity> {
    let found = data.metadata()?;
    if found.file_type().is_block_device() {
        return Ok(DeviceRecords::this().device(found.rdev()).identity());
    }
    identity::of_file(data)
}

/// Reads a replica's superblock without checking which volume, node or cluster it belongs to. Takes no lock, so the
/// superblock may be written concurrently.
///
/// # Errors
/// The metadata file is missing or unreadable, or has no valid superblock.
pub fn superblock_of(paths: &VolumePaths) -> Result<Superblock, OpenError> {
    let meta = open_existing(&paths.meta, ReplicaFile::Meta, Duration::ZERO)?;
    let mut copies = [SuperblockCopy::A, SuperblockCopy::B].map(|copy| (copy, [0; SUPERBLOCK_LEN]));
    for (copy, bytes) in &mut copies {
        read_or_zero(&meta, copy.offset(), bytes).map_err(failed("reading", &paths.meta))?;
    }
    let [(_, a), (_, b)] = copies;
    let read = read_pair(&a, &b);
    read.map(|(found, ..)| found).map_err(|source| OpenError::Superblock { path: paths.meta.clone(), source })
}

/// Removes a replica's metadata file, provided that its data file does not exist.
///
/// # Errors
/// The metadata file is missing, is in use or cannot be removed, or the data file exists.
pub fn remove_lone_metadata(paths: &VolumePaths, lock_wait: Duration) -> Result<(), OpenError> {
    let meta = open_existing(&paths.meta, ReplicaFile::Meta, Duration::ZERO)?;
    lock(&meta, &paths.meta, ReplicaFile::Meta, lock_wait)?;
    check_is_at(&meta, &paths.meta, ReplicaFile::Meta)?;
    if paths.data.symlink_metadata().is_ok() {
        return Err(OpenError::Exists { part: ReplicaFile::Data, path: paths.data.clone() });
    }
    crate::durable::remove(&paths.meta).map_err(failed("removing", &paths.meta))
}

/// Marks the content as unknown, because it is not what the metadata describes [R15].
fn forget_content(image: &mut Image, why: &str) {
    let superblock = &mut image.superblock;
    superblock.base = BaseContent::Unknown;
    superblock.member = None;
    superblock.clean = None;
    image.notes.push(format!("{why}. Its content counts as unknown and everything is compared"));
}

fn check_belongs(superblock: &Superblock, expected: &Expected, path: &Path) -> Result<(), OpenError> {
    let foreign = |what, found: String, expected: String| {
        Err(OpenError::Foreign { path: path.to_owned(), what, found, expected })
    };
    if superblock.volume != expected.volume {
        return foreign("volume", superblock.volume.to_string(), expected.volume.to_string());
    }
    if superblock.node != expected.node {
        return foreign("the replica on", superblock.node.to_string(), expected.node.to_string());
    }
    if let Some(cluster) = expected.cluster.filter(|cluster| *cluster != superblock.cluster) {
        return foreign("cluster", superblock.cluster.to_string(), cluster.to_string());
    }
    let units = |g: &Geometry| (g.block_size(), g.region_size());
    if units(&superblock.geometry) != units(&expected.geometry) {
        let text = |g: &Geometry| format!("blocks of {} and regions of {}", g.block_size(), g.region_size());
        return foreign("a volume with", text(&superblock.geometry), text(&expected.geometry));
    }
    Ok(())
}

/// True for a path below `/dev`, except `/dev/shm`. A regular file created at such a path would exist only in memory.
#[must_use]
pub fn names_device(path: &Path) -> bool {
    path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// Checks that the data object has the size `expected`, which the replica's metadata records, and that a device has at
/// least `committed`, the size in the volume's config. A device may be larger. A file may be larger only if the excess
/// is all zeroes, as it is when the file was extended to grow the volume.
pub(crate) fn check_size(data: &DataObject, expected: u64, committed: u64) -> Result<(), OpenError> {
    let file = &data.file;
    let path = data.path.clone();
    let is_device = is_block_device(file, &path)?;
    let found = content::end_of(file).map_err(failed("measuring", &path))?;
    if found < expected {
        return Err(OpenError::Truncated { path, found, expected });
    }
    if is_device {
        let fits = found >= committed;
        return if fits { Ok(()) } else { Err(OpenError::TooSmall { path, found, expected: committed }) };
    }
    let was_to_grow = || content::is_blank(file, expected).map_err(failed("reading", &path));
    if found > expected && !was_to_grow()? {
        return Err(OpenError::TooLong { path, found, expected });
    }
    Ok(())
}
