//! Makes, opens, locks and checks the files of one replica. Blocking; done before its thread starts.
//!
//! The lock comes before anything else [R7]: it is an flock on the very open files that the ring will
//! use, and the kernel keeps those open until the last request on them is over. So whoever gets the lock
//! knows that every write of a predecessor, killed or not, has ended.
//!
//! The data object's identity is compared with what the metadata recorded [R15]. If another file or
//! device stands under old metadata, the image that is returned says that nothing is known of its
//! content: everything is copied. A disk that has another name now is found again ([`identity`]).
//!
//! Never does: repairing or overwriting anything that may hold data. A file that does not fit is an
//! error that names it, what was found, what was expected, and the next step.

mod device;
mod error;
mod identity;

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, FlockOperation, OFlags, SeekFrom, XattrFlags};

use crate::durable;
use crate::meta::{
    AreaLayout, DataIdentity, Image, ImageError, Layout, SUPERBLOCK_LEN, Superblock, SuperblockCopy,
    read_pair,
};
use crate::mutation::{Mutation, mutated};
use crate::types::{ClusterId, Epoch, Geometry, NodeId, ReplicaSlot, VolumeId, Written};
use crate::wire::BaseContent;

use super::buffers::{ALIGN, Buffers};
use super::extend;
use device::{Device, Machine};
pub use error::OpenError;
use error::failed;
use identity::{Choice, Name, TAG_LEN, TAG_NAME};
pub use identity::{is_below_root, volume_on};

/// How long [`open`] and [`create`] usually wait for a lock: requests of a killed predecessor may take so long.
pub const LOCK_WAIT_DEFAULT: Duration = Duration::from_secs(3);
/// How long to wait before the next try for a lock.
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Where the files of a replica are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumePaths {
    /// The data file, or a block device.
    pub data: PathBuf,
    /// The metadata file.
    pub meta: PathBuf,
}

/// What the files of a replica must belong to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expected {
    /// The cluster; `None` if that is judged elsewhere (after a forced recovery the cluster has a new id).
    pub cluster: Option<ClusterId>,
    /// The volume.
    pub volume: VolumeId,
    /// The node.
    pub node: NodeId,
    /// Sizes, as committed. The replica may not have grown to that yet, or the committed state may be an older one.
    pub geometry: Geometry,
    /// Slots of the other replicas: for each there is a dirty bitmap.
    pub other_slots: Vec<ReplicaSlot>,
}

/// An open file of a replica.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) fd: OwnedFd,
    pub(super) path: PathBuf,
    /// O_DIRECT is on.
    pub(super) direct: bool,
    /// On a file system that keeps its files in memory (tmpfs).
    pub(super) in_memory: bool,
}

/// The open, locked files of a replica, for its reactor.
#[derive(Debug)]
pub struct VolumeFiles {
    pub(super) data: OpenFile,
    pub(super) meta: OpenFile,
    pub(super) geometry: Geometry,
    /// Where everything lies in the metadata.
    pub(super) layout: Layout,
    /// As [`Image::writes`] counts, as far as it is durable.
    pub(super) writes: Arc<AtomicU64>,
}

impl VolumeFiles {
    /// The data file or device. Not as the node config has it if the disk has another name now.
    #[must_use]
    pub fn data_path(&self) -> &Path {
        &self.data.path
    }

    /// How often superblock and intent map were written, as [`Image::writes`] counts and as far as it is durable. It
    /// goes on counting while the volume runs.
    #[must_use]
    pub fn writes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.writes)
    }

    /// True if block content goes past the page cache.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.data.direct
    }
}

/// A replica's files and what their metadata says.
#[derive(Debug)]
pub struct OpenVolume {
    /// For [`spawn`](super::spawn).
    pub files: VolumeFiles,
    /// For the core. If `identity_changed`, it already says that the content is unknown (base unknown, no
    /// member, not clean, the new identity); the core makes that durable with its first superblock.
    pub image: Image,
    /// The data object is not the one that the metadata was written for [R15].
    pub identity_changed: bool,
    /// The metadata is older than what is remembered: the disk was set back to an earlier state. The image says that
    /// the content is unknown, as above.
    pub reverted: bool,
}

/// Which file of a replica is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The data file or device.
    Data,
    /// The metadata file.
    Meta,
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Data => "data file",
            Self::Meta => "metadata file",
        })
    }
}

/// What a node knows beside the metadata of a replica.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The other volumes of this node and their files: a disk of theirs is not taken for this one's.
    pub others: Vec<(String, VolumePaths)>,
    /// What the node and the cluster remember of this replica's metadata.
    pub written: Vec<Written>,
}

/// [`open_knowing`] without anything known.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn open(paths: &VolumePaths, expected: &Expected, lock_wait: Duration) -> Result<OpenVolume, OpenError> {
    open_knowing(paths, expected, &Known::default(), lock_wait)
}

/// Opens, locks and checks the files of a replica, and reads its metadata. Waits up to `lock_wait` for
/// the locks.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn open_knowing(
    paths: &VolumePaths,
    expected: &Expected,
    known: &Known,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    let meta = open_existing(&paths.meta, Part::Meta, Duration::ZERO)?;
    lock(&meta, &paths.meta, Part::Meta, lock_wait)?;
    check_is_at(&meta, &paths.meta, Part::Meta)?;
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
            let (path, newest) = (paths.meta.display(), newest.writes);
            format!(
                "{path} was set back to an earlier state (write {writes}, and there was a write {newest})"
            )
        })
    };
    if let Some(why) = why.filter(|_| !mutated(Mutation::R15)) {
        forget_content(&mut image, &why);
    }
    // Of a disk that is known: what an older release recorded, or its old place, is not needed any more.
    image.superblock.identity = data.identity;
    let files = VolumeFiles {
        data: finish(data.file, &data.path)?,
        meta: finish(meta, &paths.meta)?,
        geometry: image.superblock.geometry,
        layout: image.layout(),
        writes: Arc::new(AtomicU64::new(writes)),
    };
    Ok(OpenVolume { files, image, identity_changed, reverted: reverted.is_some() })
}

/// An open, locked data object.
struct Data {
    file: File,
    /// Its path; not the one in the node config if its disk has another name now.
    path: PathBuf,
    identity: DataIdentity,
    /// The metadata speaks of it.
    is_known: bool,
}

/// Opens the data object of which the superblock speaks, or what stands in its place.
fn open_data(
    path: &Path,
    superblock: &Superblock,
    known: &Known,
    lock_wait: Duration,
) -> Result<Data, OpenError> {
    let machine = Machine::this();
    let is_file = std::fs::metadata(path).is_ok_and(|found| !found.file_type().is_block_device());
    let choice = if is_file {
        None
    } else {
        let name = Name::of(path, &machine).map_err(failed("examining", path))?;
        identity::choose(&machine, &name, superblock, &known.others)?
    };
    let (device, is_known) = match choice {
        Some(Choice::Known(device)) => (Some(device), true),
        Some(Choice::Another(device)) => (Some(device), false),
        None => (None, false),
    };
    let moved = device.as_ref().and_then(|device| elsewhere(path, device));
    if let Some(now) = &moved {
        let (config, now) = (path.display(), now.display());
        tracing::warn!("{config} leads to another disk than this replica's, which is {now} now and is used");
    }
    let path = moved.unwrap_or_else(|| path.to_owned());
    let file = open_existing(&path, Part::Data, lock_wait)?;
    lock(&file, &path, Part::Data, lock_wait)?;
    // While this waited for the lock, whoever had it may have removed the file.
    check_is_at(&file, &path, Part::Data)?;
    let identity = identity_of(&file).map_err(failed("examining", &path))?;
    let is_known = match device {
        // The kernel may have given the number to another device meanwhile.
        Some(device) if device.identity() != identity => {
            return Err(OpenError::Missing { part: Part::Data, path });
        }
        Some(_) => is_known,
        None => identity == superblock.identity,
    };
    Ok(Data { file, path, identity, is_known })
}

/// The kernel's name of a device to which the name in the config does not lead. Where it does people know it by that.
fn elsewhere(path: &Path, device: &Device) -> Option<PathBuf> {
    let named = std::fs::metadata(path).map(|found| found.rdev()).ok();
    (named != Some(device.number)).then(|| device.node.clone())
}

/// Where the data object is now of which a superblock speaks: as the node config has it, or under the name that its
/// disk has got since.
///
/// # Errors
/// [`OpenError::Alike`]: it may be on another disk.
pub fn data_path_now(
    path: &Path,
    superblock: &Superblock,
    others: &[(String, VolumePaths)],
) -> Result<PathBuf, OpenError> {
    let machine = Machine::this();
    let found = Name::of(path, &machine).map(|name| identity::choose(&machine, &name, superblock, others));
    match found {
        Ok(Ok(Some(Choice::Known(device)))) => {
            Ok(elsewhere(path, &device).unwrap_or_else(|| path.to_owned()))
        }
        Ok(Err(alike @ OpenError::Alike { .. })) => Err(alike),
        _ => Ok(path.to_owned()),
    }
}

/// What tells an open data object from every other [R15].
pub(super) fn identity_of(data: &File) -> io::Result<DataIdentity> {
    let found = data.metadata()?;
    if found.file_type().is_block_device() {
        return Ok(Machine::this().device(found.rdev()).identity());
    }
    identity::of_file(data)
}

/// What the metadata of a replica says of it, whatever it belongs to. Nothing is locked: somebody may write it.
///
/// # Errors
/// There is none, or it cannot be used.
pub fn superblock_of(paths: &VolumePaths) -> Result<Superblock, OpenError> {
    let meta = open_existing(&paths.meta, Part::Meta, Duration::ZERO)?;
    let mut copies = [SuperblockCopy::A, SuperblockCopy::B].map(|copy| (copy, [0; SUPERBLOCK_LEN]));
    for (copy, bytes) in &mut copies {
        read_or_zero(&meta, copy.offset(), bytes).map_err(failed("reading", &paths.meta))?;
    }
    let [(_, a), (_, b)] = copies;
    let read = read_pair(&a, &b);
    read.map(|(found, ..)| found).map_err(|source| OpenError::Superblock { path: paths.meta.clone(), source })
}

/// Removes a metadata file whose data file is not there.
///
/// # Errors
/// It is not there, somebody uses it, or it cannot be removed.
pub fn remove_lone_metadata(paths: &VolumePaths, lock_wait: Duration) -> Result<(), OpenError> {
    let meta = open_existing(&paths.meta, Part::Meta, Duration::ZERO)?;
    lock(&meta, &paths.meta, Part::Meta, lock_wait)?;
    check_is_at(&meta, &paths.meta, Part::Meta)?;
    if paths.data.symlink_metadata().is_ok() {
        return Err(OpenError::Exists { part: Part::Data, path: paths.data.clone() });
    }
    std::fs::remove_file(&paths.meta).map_err(failed("removing", &paths.meta))
}

/// Makes the files of a new replica: a sparse data file (a block device is taken as it is) and its
/// metadata, both durable when this returns. `superblock` gives everything but `identity`, which is set
/// here, and `base`, which becomes unknown on a block device. `others`: as for [`Image::fresh`]. `others_zero`: all of
/// them are known to hold zeroes as this one does, so nobody lacks anything; ignored on a block device.
///
/// May be repeated after it was interrupted. An existing data file is taken over only if no byte of it was
/// ever written.
///
/// # Errors
/// [`OpenError`]; no data was overwritten then.
pub fn create(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    others_zero: bool,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    make(paths, superblock, others, Content::Zeroes { others_too: others_zero }, lock_wait)
}

/// Makes the metadata of a new replica for a data file or device that is there, which stays as it is. It must have the
/// volume's size, or be a larger device. All other replicas lack all of it.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn adopt(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    make(paths, superblock, others, Content::Unknown, lock_wait)
}

/// What the data object of a new replica holds.
#[derive(Clone, Copy)]
enum Content {
    /// Nothing; the others may be known to hold nothing either.
    Zeroes { others_too: bool },
    /// What somebody put there.
    Unknown,
}

fn make(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    content: Content,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    if paths.meta.symlink_metadata().is_ok() {
        return Err(OpenError::Exists { part: Part::Meta, path: paths.meta.clone() });
    }
    // The lock on the file that becomes the metadata file keeps a second creator away.
    let making = durable::with_suffix(&paths.meta, ".new");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(durable::PRIVATE);
    let meta = options.open(&making).map_err(failed("making", &making))?;
    lock(&meta, &making, Part::Meta, lock_wait)?;
    // Another creator may have finished while this one waited for the lock: what is open here is then the
    // metadata of its replica.
    let mine = is_at(&meta, &making);
    let exists = paths.meta.symlink_metadata().is_ok();
    if mine && exists {
        // It finished before this one made the file anew; the lock keeps everybody else from it.
        std::fs::remove_file(&making).map_err(failed("removing", &making))?;
    }
    if !mine || exists {
        return Err(OpenError::Exists { part: Part::Meta, path: paths.meta.clone() });
    }
    // A second descriptor of the same open file: the lock is kept until what is left has been removed.
    let _lock = meta.try_clone().map_err(failed("keeping open", &making))?;
    let made = make_locked(paths, meta, &making, superblock, others, content, lock_wait);
    if made.is_err() && paths.meta.symlink_metadata().is_err() {
        // On a full disk it is in everybody's way. It holds nothing.
        let removed = std::fs::remove_file(&making);
        tracing::debug!(file = %making.display(), ?removed, "gave up making a replica");
    }
    made
}

fn make_locked(
    paths: &VolumePaths,
    meta: File,
    making: &Path,
    mut superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    content: Content,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    let geometry = superblock.geometry;
    let file = match content {
        Content::Zeroes { .. } => make_data(&paths.data, geometry.size(), lock_wait)?,
        Content::Unknown => take_data(&paths.data, lock_wait)?,
    };
    let identity = identity_of(&file).map_err(failed("examining", &paths.data))?;
    let data = Data { file, path: paths.data.clone(), identity, is_known: false };
    check_size(&data, geometry.size(), geometry.size())?;
    // Nothing is known of a device.
    let content = if is_block_device(&data.file, &paths.data)? { Content::Unknown } else { content };
    if matches!(content, Content::Unknown) {
        superblock.base = BaseContent::Unknown;
    }
    superblock.identity = identity;
    let all_zero = matches!(content, Content::Zeroes { others_too: true });
    let mut image = Image::fresh(superblock, others, all_zero);
    write_image(&meta, &mut image).map_err(failed("writing", making))?;
    durable::rename(making, &paths.meta).map_err(failed("renaming", making))?;
    let files = VolumeFiles {
        data: finish(data.file, &paths.data)?,
        meta: finish(meta, &paths.meta)?,
        geometry,
        layout: image.layout(),
        writes: Arc::new(AtomicU64::new(image.writes())),
    };
    Ok(OpenVolume { files, image, identity_changed: false, reverted: false })
}

/// The content is not what the metadata describes [R15].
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

/// Opens a file that is there. Waits up to `wait` for a device that somebody else has for himself.
fn open_existing(path: &Path, part: Part, wait: Duration) -> Result<File, OpenError> {
    let kind = match std::fs::metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(OpenError::Missing { part, path: path.to_owned() });
        }
        Err(error) => return Err(failed("examining", path)(error)),
    };
    let is_device = part == Part::Data && kind.is_block_device();
    if !kind.is_file() && !is_device {
        return Err(OpenError::NotAFile { part, path: path.to_owned() });
    }
    // O_EXCL on a block device keeps it from being mounted meanwhile, and refuses one that is. A killed predecessor
    // has it until its last request is over.
    let exclusive = if is_device { OFlags::EXCL } else { OFlags::empty() };
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(exclusive.bits().cast_signed());
    let end = Instant::now() + wait;
    loop {
        match options.open(path) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                if Instant::now() >= end {
                    return Err(OpenError::Locked { part, path: path.to_owned() });
                }
                std::thread::sleep(LOCK_PAUSE);
            }
            other => return other.map_err(failed("opening", path)),
        }
    }
}

/// Takes the exclusive lock [R7].
fn lock(file: &File, path: &Path, part: Part, wait: Duration) -> Result<(), OpenError> {
    if mutated(Mutation::R7) {
        return Ok(());
    }
    let end = Instant::now() + wait;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::INTR) if Instant::now() < end => {
                std::thread::sleep(LOCK_PAUSE);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::Locked { part, path: path.to_owned() });
            }
            Err(error) => return Err(failed("locking", path)(error.into())),
        }
    }
}

/// Fails if the open file is not the one at this path any more.
fn check_is_at(file: &File, path: &Path, part: Part) -> Result<(), OpenError> {
    if is_at(file, path) { Ok(()) } else { Err(OpenError::Missing { part, path: path.to_owned() }) }
}

/// True if the open file is still the one at this path.
fn is_at(file: &File, path: &Path) -> bool {
    let key = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino());
    match (file.metadata(), std::fs::metadata(path)) {
        (Ok(open), Ok(there)) => key(open) == key(there),
        _ => false,
    }
}

/// True if a path leads to where devices are: whatever else is made there lies in memory.
#[must_use]
pub fn names_device(path: &Path) -> bool {
    path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// True of a file to which nothing was ever written. One on a device, or on a file system that does not tell, is none:
/// some count no blocks for content that they keep in the inode, or elsewhere.
#[must_use]
pub fn holds_nothing(path: &Path) -> bool {
    let has_no_blocks = std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.blocks() == 0);
    let ends_at_once =
        |file: File| rustix::fs::seek(&file, SeekFrom::Data(0)) == Err(rustix::io::Errno::NXIO);
    has_no_blocks && File::open(path).is_ok_and(ends_at_once)
}

/// Opens and locks a data file or device as it is.
fn take_data(path: &Path, lock_wait: Duration) -> Result<File, OpenError> {
    let data = open_existing(path, Part::Data, lock_wait)?;
    lock(&data, path, Part::Data, lock_wait)?;
    Ok(data)
}

/// Makes the data file (or opens the device), locked, of the right size, tagged and durable.
fn make_data(path: &Path, size: u64, lock_wait: Duration) -> Result<File, OpenError> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.file_type().is_block_device() => return take_data(path, lock_wait),
        // Left over from a create that was interrupted.
        Ok(_) if holds_nothing(path) => {}
        Ok(_) => return Err(OpenError::Exists { part: Part::Data, path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("examining", path)(error)),
    }
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(durable::PRIVATE);
    let file = options.open(path).map_err(failed("making", path))?;
    lock(&file, path, Part::Data, lock_wait)?;
    check_is_at(&file, path, Part::Data)?;
    file.set_len(size).map_err(failed("sizing", path))?;
    let mut tag = [0; TAG_LEN];
    getrandom::fill(&mut tag).map_err(|error| failed("finding a name for", path)(error.into()))?;
    if let Err(error) = rustix::fs::fsetxattr(&file, TAG_NAME, &tag, XattrFlags::empty()) {
        tracing::debug!(file = %path.display(), %error, "no extended attributes here: known by its inode");
    }
    file.sync_all().map_err(failed("flushing", path))?;
    durable::sync_directory_of(path).map_err(failed("flushing the directory of", path))?;
    Ok(file)
}

/// Writes everything and flushes it; the file becomes visible by a rename only after this.
fn write_image(file: &File, image: &mut Image) -> io::Result<()> {
    file.set_len(0)?;
    file.set_len(image.layout().file_len())?;
    for (offset, bytes) in image.encode_all() {
        file.write_all_at(&bytes, offset)?;
    }
    file.sync_all()
}

/// Reads, with zeroes for what lies beyond the end.
fn read_or_zero(file: &File, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.read_at(&mut bytes[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes[done..].fill(0);
    Ok(())
}

fn is_block_device(file: &File, path: &Path) -> Result<bool, OpenError> {
    Ok(file.metadata().map_err(failed("examining", path))?.file_type().is_block_device())
}

/// Checks that the data object holds the volume as large as the replica knows it, and that it can hold it as
/// `committed`. A device may be larger, and so may a file that was to grow.
fn check_size(data: &Data, expected: u64, committed: u64) -> Result<(), OpenError> {
    let (file, path) = (&data.file, data.path.clone());
    let is_device = is_block_device(file, &path)?;
    let found = extend::end_of(file).map_err(failed("measuring", &path))?;
    if found < expected {
        return Err(OpenError::Truncated { path, found, expected });
    }
    if is_device {
        let fits = found >= committed;
        return if fits { Ok(()) } else { Err(OpenError::TooSmall { path, found, expected: committed }) };
    }
    let was_to_grow = || extend::is_blank(file, expected).map_err(failed("reading", &path));
    if found > expected && !was_to_grow()? {
        return Err(OpenError::TooLong { path, found, expected });
    }
    Ok(())
}

/// Gives a data file the length of a volume whose metadata is to be made anew: it may have missed that the volume grew,
/// or have got ready for a growth that never came. A device is left alone.
///
/// # Errors
/// [`OpenError`]: there is more in it than the volume holds, or it cannot be changed.
pub fn fit_data(path: &Path, size: u64, lock_wait: Duration) -> Result<(), OpenError> {
    let file = open_existing(path, Part::Data, lock_wait)?;
    lock(&file, path, Part::Data, lock_wait)?;
    if is_block_device(&file, path)? {
        return Ok(());
    }
    let found = extend::end_of(&file).map_err(failed("measuring", path))?;
    if found > size && !extend::is_blank(&file, size).map_err(failed("reading", path))? {
        return Err(OpenError::TooLong { path: path.to_owned(), found, expected: size });
    }
    if found != size {
        file.set_len(size).and_then(|()| file.sync_all()).map_err(failed("sizing", path))?;
    }
    Ok(())
}

/// Takes all rights from the group and from others. A file of an earlier release, or an adopted one, may give them
/// some. Those of a device are udev's.
fn keep_private(file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.is_file() && found.mode() & 0o077 != 0 {
        file.set_permissions(std::fs::Permissions::from_mode(found.mode() & 0o700))?;
    }
    Ok(())
}

/// Switches to O_DIRECT if that works, and makes the file ready for the ring.
fn finish(file: File, path: &Path) -> Result<OpenFile, OpenError> {
    if let Err(error) = keep_private(&file) {
        tracing::warn!(file = %path.display(), %error, "cannot keep other users from reading this replica");
    }
    let fd = OwnedFd::from(file);
    let direct = try_direct(&fd).map_err(failed("switching to O_DIRECT", path))?;
    if !direct {
        tracing::warn!(
            file = %path.display(),
            "the file system refuses O_DIRECT: going on with buffered I/O (correct, but slower)"
        );
    }
    let in_memory = run_in_place(&fd).map_err(failed("setting up", path))?;
    Ok(OpenFile { fd, path: path.to_owned(), direct, in_memory })
}

/// Lets the ring carry out requests on a file in memory at once. It does not know that tmpfs never waits for a
/// device and would hand each request to a thread, which costs more than the copy; the flag, which means
/// nothing to a regular file otherwise, makes it try first. Not for other file systems: they may wait. True if it
/// is a file in memory: not a device, whose node lies in such a file system, too.
pub(super) fn run_in_place(fd: &OwnedFd) -> io::Result<bool> {
    let regular = FileType::from_raw_mode(rustix::fs::fstat(fd)?.st_mode).is_file();
    let in_memory = regular && rustix::fs::fstatfs(fd)?.f_type == libc::TMPFS_MAGIC;
    if in_memory {
        let flags = rustix::fs::fcntl_getfl(fd)?;
        rustix::fs::fcntl_setfl(fd, flags | OFlags::NONBLOCK)?;
    }
    Ok(in_memory)
}

/// Sets O_DIRECT and tries an aligned read; unset again if either is refused.
pub(super) fn try_direct(fd: &OwnedFd) -> io::Result<bool> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    match rustix::fs::fcntl_setfl(fd, flags | OFlags::DIRECT) {
        Ok(()) => {}
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP) => return Ok(false),
        Err(error) => return Err(error.into()),
    }
    let mut buffers = Buffers::new(0);
    let buf = buffers.alloc(ALIGN);
    let tried = rustix::io::pread(fd, buffers.bytes_mut(buf), 0);
    match tried {
        Ok(_) => Ok(true),
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP) => {
            rustix::fs::fcntl_setfl(fd, flags)?;
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
