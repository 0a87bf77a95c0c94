//! Removes the files of a replica that an operator gave up, or whose volume is gone.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use blkrepl_core::meta::{DataIdentity, Part, Superblock};
use blkrepl_core::types::VolumeId;
use blkrepl_storage::{Expected, LOCK_WAIT_DEFAULT, OpenError, VolumePaths, durable, sums_path};

use super::check_own;
use crate::drbd;
use crate::error::FilesError;
use crate::paths::is_block_device;
use crate::place::store::is_store;
use crate::place::{Neighbours, Place};

/// Removes what this node keeps about a replica whose volume is gone: its metadata, its recorded path and write count,
/// its snapshot space, its checksums, and its seal (the hash that detects writes by other programs). The data stays.
///
/// # Errors
/// [`FilesError::Remove`].
pub fn remove_all_but_data(place: &Place) -> Result<(), FilesError> {
    remove_store(place)?;
    remove_sums(place)?;
    place.forget()?;
    remove_metadata(place)?;
    place.given.forget().map_err(FilesError::of_removal(place.given.path()))
}

/// [Retires](retire) the files at a place if they are those of a replica of `volume`, and returns a text that says what
/// was done. After an interruption, it can be repeated.
///
/// # Errors
/// A file cannot be read or removed, a file system seems not to be mounted, or node.toml leads to another disk. A later
/// try may succeed.
pub fn clear(place: &Place, volume: VolumeId, neighbours: &Neighbours) -> Result<String, FilesError> {
    let VolumePaths { data, meta } = &place.paths;
    // A removal forgets the write count first. So while the count is there, a missing file has not been removed here.
    let is_late = |path: &&PathBuf| is_missing(path) && path.parent() != place.given.path().parent();
    let late = [meta].into_iter().chain((!place.is_given).then_some(data)).find(is_late);
    if let Some(late) = late
        && place.write_count.read(volume).is_some()
    {
        return Err(FilesError::Pool(format!("there is no {}; mount its file system", late.display())));
    }
    let found = superblock_at(place)?;
    if let Some(text) = goes_to_drbd(place, volume, found.as_ref()) {
        return Ok(text);
    }
    if is_missing(meta) {
        durable::sync_removal(meta).map_err(FilesError::of_removal(meta))?;
        place.take_from(volume)?;
        return Ok(format!("there is no {}, so nothing is removed", meta.display()));
    }
    // Another volume may have been created under this name, and so use the same file paths.
    if found.as_ref().is_none_or(|found| found.volume != volume) {
        return Ok(format!("its files stay: {} is damaged, or another volume's", meta.display()));
    }
    check_own(place, volume, neighbours)?;
    retire(place, volume, found.as_ref())
}

/// The superblock at a place; `None` if the metadata is missing or damaged.
///
/// # Errors
/// The metadata cannot be read. That may pass, so it says nothing about whose the files are.
pub(crate) fn superblock_at(place: &Place) -> Result<Option<Superblock>, FilesError> {
    match blkrepl_storage::superblock_of(&place.paths) {
        Err(error @ OpenError::Io { .. }) => Err(error.into()),
        found => Ok(found.ok()),
    }
}

/// Removes the files of a replica that no longer belongs to its volume, and returns a text that says what was done. A
/// file or disk that an operator named stays, because its content may be older than the volume. So does a file that
/// has taken the place of the replica's. The record of DRBD's metadata stays too: it is the only copy, and the disk may
/// become a volume again.
///
/// # Errors
/// The data file cannot be identified, or a file cannot be removed.
pub(crate) fn retire(
    place: &Place,
    volume: VolumeId,
    found: Option<&Superblock>,
) -> Result<String, FilesError> {
    let data = &place.paths.data;
    let is_replaced = !place.is_given
        && file_identity(data)?.is_some_and(|identity| found.is_none_or(|found| found.identity != identity));
    if let Some(found) = found
        && let Err(why) = drbd::note_deleted(&place.drbd, volume, found.geometry.size())
    {
        tracing::warn!(volume = place.name, "{why}");
    }
    if !place.is_given && !is_replaced {
        return remove(place).map(|()| "its files are removed".into());
    }
    let why = if place.is_given { "" } else { ", because it is not the file that the replica had" };
    remove_all_but_data(place).map(|()| format!("its metadata is removed, and {} stays{why}", data.display()))
}

/// The identity of a regular file; `None` if there is no such file.
fn file_identity(path: &Path) -> Result<Option<DataIdentity>, OpenError> {
    let identify = || File::open(path).and_then(|file| blkrepl_storage::identity_of(&file));
    match path.metadata().and_then(|found| found.is_file().then(identify).transpose()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map_err(|source| OpenError::Io { action: "examining", path: path.to_owned(), source }),
    }
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// The text that says so, if the disk of a replica whose volume is deleted is going back to DRBD, or has gone back.
pub(crate) fn goes_to_drbd(place: &Place, volume: VolumeId, found: Option<&Superblock>) -> Option<String> {
    let reign = found.filter(|found| found.volume == volume).map(|found| found.reign);
    place.drbd.is_leaving(volume, reign).then(|| "`blkrepl volume release` gives its disk to DRBD".into())
}

/// True if the metadata at a place is that of a replica of `volume`.
pub fn is_of(place: &Place, volume: VolumeId) -> bool {
    blkrepl_storage::superblock_of(&place.paths).is_ok_and(|found| found.volume == volume)
}

/// Removes the replica's metadata, data file, snapshot space and checksums. A block device is left untouched.
///
/// # Errors
/// [`FilesError::Remove`].
pub fn remove(place: &Place) -> Result<(), FilesError> {
    remove_store(place)?;
    remove_sums(place)?;
    place.forget()?;
    if !is_block_device(&place.paths.data) {
        remove_if_there(&place.paths.data)?;
    }
    // Last, because only the metadata says whose the other files are.
    remove_metadata(place)
}

fn remove_metadata(place: &Place) -> Result<(), FilesError> {
    let remove_seal =
        || blkrepl_storage::remove_seal(&place.paths).map_err(FilesError::of_removal(&place.paths.meta));
    remove_seal()?;
    remove_if_there(&place.paths.meta)?;
    // A node that is stopping may have sealed the replica in between.
    remove_seal()
}

/// Removes the files of the snapshot space, also from where it was before node.toml named a place. A block device
/// stays, and so does a file with other content. The metadata must still be there, because it identifies the store.
fn remove_store(place: &Place) -> Result<(), FilesError> {
    let named = place.store.clone().filter(|path| place.has_store_at(path));
    let usual = Some(place.usual_store_path()).filter(|path| is_store(path));
    named
        .into_iter()
        .chain(usual)
        .filter(|path| path.is_file())
        .try_for_each(|path| remove_if_there(&path))?;
    remove_if_there(&blkrepl_storage::store_meta_path(&place.paths))
}

fn remove_sums(place: &Place) -> Result<(), FilesError> {
    Part::ALL.into_iter().try_for_each(|part| remove_if_there(&sums_path(&place.paths.meta, part)))
}

pub(crate) fn remove_if_there(path: &Path) -> Result<(), FilesError> {
    durable::remove(path).map_err(FilesError::of_removal(path))
}

/// Removes the files of a replica whose volume was never committed. Data that is a block device, or that an operator
/// named, stays.
///
/// # Errors
/// The files are not the expected ones, are in use, or cannot be removed.
pub(crate) fn remove_made(place: &Place, expected: &Expected) -> Result<(), FilesError> {
    let open = blkrepl_storage::open(&place.paths, expected, LOCK_WAIT_DEFAULT)?;
    if open.identity_changed {
        // The metadata is as expected, but belongs to another data object.
        return Err(FilesError::Exists(place.paths.data.clone()));
    }
    // Remove the metadata last: while it exists, no other volume creates files at this place.
    if !is_block_device(&place.paths.data) && !place.is_given {
        remove_if_there(&place.paths.data)?;
    }
    place.forget()?;
    remove_if_there(&place.paths.meta)?;
    drop(open);
    Ok(())
}
