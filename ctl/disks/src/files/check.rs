//! Checks that come before an operator's request replaces or discards the files of a replica.

use std::path::Path;

use blkrepl_core::types::VolumeId;

use crate::error::FilesError;
use crate::inspect;
use crate::paths::is_block_device;
use crate::place::{Neighbours, Place};

/// Fails if a file exists at the path of the data or of the metadata. A block device there is accepted.
///
/// # Errors
/// [`FilesError::Exists`].
pub fn check_absent(place: &Place) -> Result<(), FilesError> {
    for path in [&place.paths.data, &place.paths.meta] {
        if path.symlink_metadata().is_ok() && !is_block_device(path) {
            return Err(FilesError::Exists(path.clone()));
        }
    }
    Ok(())
}

/// Fails if the replica's data file or device does not exist.
///
/// # Errors
/// [`FilesError::Absent`].
pub fn check_present(place: &Place) -> Result<(), FilesError> {
    let data = &place.paths.data;
    if data.exists() { Ok(()) } else { Err(FilesError::Absent(data.clone())) }
}

/// Fails if the files at a place are not this replica's to discard: they are another volume's, or the path of this
/// replica's disk now leads to another disk.
///
/// # Errors
/// [`FilesError::Unfit`].
pub fn check_own(place: &Place, volume: VolumeId, neighbours: &Neighbours) -> Result<(), FilesError> {
    inspect::check_free(place, neighbours)?;
    let data = &place.paths.data;
    // Without metadata the disk's identity is unknown. A regular file's path, unlike a device's, does not lead to
    // another file after a reboot.
    let own = blkrepl_storage::superblock_of(&place.paths).ok().filter(|found| found.volume == volume);
    let Some(superblock) = own else { return Ok(()) };
    if data.is_file() {
        return Ok(());
    }
    let now = blkrepl_storage::data_path_now(data, &superblock, &inspect::places(neighbours));
    let now = now.map_err(|error| FilesError::Unfit(error.to_string()))?;
    if now == *data {
        return Ok(());
    }
    Err(FilesError::Unfit(format!(
        "the disk of this replica is {} now; {}, which node.toml names, is another disk. Nothing was changed. Correct \
         the path in node.toml, restart the node and try again",
        now.display(),
        data.display()
    )))
}

/// Describes a disk's content, as the beginning of a sentence. `None` if the disk is blank, or holds only what this
/// volume's replica left there, which may be overwritten.
///
/// # Errors
/// The content cannot be determined.
pub fn foreign_content(data: &Path, place: &Place, volume: VolumeId) -> Result<Option<String>, FilesError> {
    let found = inspect::content_of_device(data);
    let is_own = !matches!(found, Ok(None)) && blkrepl_storage::bears_seal(data, &place.paths, volume);
    if is_own { Ok(None) } else { found }
}
