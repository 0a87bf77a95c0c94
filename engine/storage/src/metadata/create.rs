//! Creates the files of a replica. The metadata file appears last, by a rename, so after a crash it is either complete
//! or absent.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use blkrepl_core::meta::{Image, Superblock};
use blkrepl_core::types::{Epoch, ReplicaSlot};
use blkrepl_core::wire::BaseContent;
use rustix::fs::{SeekFrom, XattrFlags};

use crate::open::error::{OpenError, failed};
use crate::open::file::{check_is_at, finish, is_at, is_block_device, lock, open_existing};
use crate::open::identity::{TAG_LEN, TAG_NAME};
use crate::open::{DataObject, OpenVolume, ReplicaFile, VolumeFiles, VolumePaths, check_size, identity_of};
use crate::store::StorePlace;
use crate::{content, durable};

/// Creates the files of a new replica: a sparse data file and its metadata, both durable when this returns. If the data
/// path is a block device, its content is left unchanged.
///
/// `superblock` is written as given, except that `identity` is set here, and `base` becomes unknown on a block device.
/// `others` lists the other replicas, as for [`Image::fresh`]. `others_zero` says that the other replicas are known to
/// hold only zeroes too, so that no block is marked dirty for them; it is ignored on a block device.
///
/// The call may be repeated after an interruption. An existing data file is reused only if nothing was ever written to
/// it.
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
    make(paths, superblock, others, InitialContent::Zeroes { others_too: others_zero }, lock_wait)
}

/// Creates the metadata of a new replica for an existing data file or device, and leaves the content unchanged. The
/// data object must have the volume's size, or be a larger device. Every block is marked dirty for all other replicas.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn adopt(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    make(paths, superblock, others, InitialContent::Unknown, lock_wait)
}

/// Like [`create`], for a block device that the caller knows to hold only zeroes, durably. So does every other new
/// replica that is not marked as unknown, and nothing has to be copied between them.
///
/// # Errors
/// [`OpenError`]; nothing was changed then.
pub fn create_on_zeroes(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    make(paths, superblock, others, InitialContent::ZeroedDevice, lock_wait)
}

/// What the data object of a new replica holds.
#[derive(Clone, Copy)]
enum InitialContent {
    /// Only zeroes. `others_too`: the other replicas are known to hold only zeroes as well.
    Zeroes { others_too: bool },
    /// Only zeroes, although it is a device.
    ZeroedDevice,
    /// Existing content, of which nothing is known.
    Unknown,
}

fn make(
    paths: &VolumePaths,
    superblock: Superblock,
    others: &[(ReplicaSlot, Epoch)],
    content: InitialContent,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    if paths.meta.symlink_metadata().is_ok() {
        return Err(OpenError::Exists { part: ReplicaFile::Meta, path: paths.meta.clone() });
    }
    // Lock the temporary metadata file, so that concurrent calls for the same replica take turns.
    let making = durable::with_suffix(&paths.meta, ".new");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(durable::PRIVATE);
    let meta = options.open(&making).map_err(failed("making", &making))?;
    lock(&meta, &making, ReplicaFile::Meta, lock_wait)?;
    // Another call may have finished while this call waited for the lock. The file that is open here has then been
    // renamed, and is the finished metadata file.
    let mine = is_at(&meta, &making);
    let exists = paths.meta.symlink_metadata().is_ok();
    if mine && exists {
        // A concurrent call finished first, so remove the needless temporary file. This call holds the file's lock.
        std::fs::remove_file(&making).map_err(failed("removing", &making))?;
    }
    if !mine || exists {
        return Err(OpenError::Exists { part: ReplicaFile::Meta, path: paths.meta.clone() });
    }
    // A second descriptor of the same open file: the lock is kept until the cleanup below is done.
    let _lock = meta.try_clone().map_err(failed("keeping open", &making))?;
    let made = make_locked(paths, meta, &making, superblock, others, content, lock_wait);
    if made.is_err() && paths.meta.symlink_metadata().is_err() {
        // The temporary file holds nothing of value, and on a full disk its space is needed.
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
    content: InitialContent,
    lock_wait: Duration,
) -> Result<OpenVolume, OpenError> {
    let geometry = superblock.geometry;
    let file = match content {
        InitialContent::Zeroes { .. } => make_data(&paths.data, geometry.size(), lock_wait)?,
        InitialContent::ZeroedDevice | InitialContent::Unknown => take_data(&paths.data, lock_wait)?,
    };
    let identity = identity_of(&file).map_err(failed("examining", &paths.data))?;
    let data = DataObject { file, path: paths.data.clone(), identity, is_known: false };
    check_size(&data, geometry.size(), geometry.size())?;
    let content = match content {
        InitialContent::Zeroes { .. } if is_block_device(&data.file, &paths.data)? => InitialContent::Unknown,
        content => content,
    };
    if matches!(content, InitialContent::Unknown) {
        superblock.base = BaseContent::Unknown;
    }
    superblock.identity = identity;
    let all_zero =
        matches!(content, InitialContent::Zeroes { others_too: true } | InitialContent::ZeroedDevice);
    let mut image = Image::fresh(superblock, others, all_zero);
    write_image(&meta, &mut image).map_err(failed("writing", making))?;
    durable::rename(making, &paths.meta).map_err(failed("renaming", making))?;
    let files = VolumeFiles {
        data: finish(data.file, &paths.data)?,
        meta: finish(meta, &paths.meta)?,
        geometry,
        layout: image.layout(),
        writes: Arc::new(AtomicU64::new(image.writes())),
        store_place: StorePlace::beside(paths),
        store: None,
        sums: [None, None],
    };
    Ok(OpenVolume { files, image, identity_changed: false, reverted: false })
}

/// True for a regular file to which nothing was ever written. False for a device, and on a file system that does not
/// report holes. The block count alone proves nothing: some file systems count no blocks for content that they keep in
/// the inode, or elsewhere.
#[must_use]
pub fn holds_nothing(path: &Path) -> bool {
    let has_no_blocks = std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.blocks() == 0);
    let ends_at_once =
        |file: File| rustix::fs::seek(&file, SeekFrom::Data(0)) == Err(rustix::io::Errno::NXIO);
    has_no_blocks && File::open(path).is_ok_and(ends_at_once)
}

/// Opens and locks an existing data file or device, without changing it.
fn take_data(path: &Path, lock_wait: Duration) -> Result<File, OpenError> {
    let data = open_existing(path, ReplicaFile::Data, lock_wait)?;
    lock(&data, path, ReplicaFile::Data, lock_wait)?;
    Ok(data)
}

/// Creates and locks a sparse data file of `size` bytes, gives it a random tag as identity, and flushes it. If `path`
/// is a block device, only opens and locks the device.
fn make_data(path: &Path, size: u64, lock_wait: Duration) -> Result<File, OpenError> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.file_type().is_block_device() => return take_data(path, lock_wait),
        // Left over from a create that was interrupted.
        Ok(_) if holds_nothing(path) => {}
        Ok(_) => return Err(OpenError::Exists { part: ReplicaFile::Data, path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("examining", path)(error)),
    }
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(durable::PRIVATE);
    let file = options.open(path).map_err(failed("making", path))?;
    lock(&file, path, ReplicaFile::Data, lock_wait)?;
    check_is_at(&file, path, ReplicaFile::Data)?;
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

/// Replaces the content of `file` with the complete metadata, and flushes it. The caller then renames the file into
/// place.
pub(super) fn write_image(file: &File, image: &mut Image) -> io::Result<()> {
    file.set_len(0)?;
    file.set_len(image.layout().file_len())?;
    for (offset, bytes) in image.encode_all() {
        file.write_all_at(&bytes, offset)?;
    }
    file.sync_all()
}

/// Resizes a data file to the volume's size, before its metadata is recreated. The file may have missed a growth of the
/// volume, or have been extended for a growth that never happened. A device is left alone.
///
/// # Errors
/// [`OpenError`]: the file has data beyond the end of the volume, or cannot be resized.
pub fn fit_data(path: &Path, size: u64, lock_wait: Duration) -> Result<(), OpenError> {
    let file = open_existing(path, ReplicaFile::Data, lock_wait)?;
    lock(&file, path, ReplicaFile::Data, lock_wait)?;
    if is_block_device(&file, path)? {
        return Ok(());
    }
    let found = content::end_of(&file).map_err(failed("measuring", path))?;
    if found > size && !content::is_blank(&file, size).map_err(failed("reading", path))? {
        return Err(OpenError::TooLong { path: path.to_owned(), found, expected: size });
    }
    if found != size {
        file.set_len(size).and_then(|()| file.sync_all()).map_err(failed("sizing", path))?;
    }
    Ok(())
}
