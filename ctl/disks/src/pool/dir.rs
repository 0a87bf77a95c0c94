//! A pool that is a directory. A mark in it shows that its file system is mounted. Without the mark, replicas would
//! silently end up on the file system below the mount point.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use blkrepl_api::storage::Room;
use blkrepl_storage::durable;

use crate::error::FilesError;

const MARK: &str = ".blkrepl-pool";

/// Marks an existing directory as a pool.
pub(super) fn mark(dir: &str) -> Result<(), FilesError> {
    if !Path::new(dir).is_dir() {
        return Err(FilesError::Pool(format!(
            "there is no directory {dir}; make it, or mount its file system"
        )));
    }
    if blkrepl_storage::names_device(&Path::new(dir).join(MARK)) {
        return Err(FilesError::Pool(format!("{dir} is for devices; name a volume group with --lvm")));
    }
    check(dir).or_else(|_| write_mark(dir).map_err(|error| unwritable(dir, &error)))
}

/// Writes the mark through to the disk. Only its name counts, and nodes that share a machine may write it at once.
pub(super) fn write_mark(dir: &str) -> io::Result<()> {
    let mark = Path::new(dir).join(MARK);
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(&mark)?;
    file.write_all(b"blkrepl keeps replicas in this directory, as long as this file is here.\n")?;
    file.sync_data().and_then(|()| durable::sync_directory_of(&mark))
}

pub(super) fn unwritable(dir: &str, error: &io::Error) -> FilesError {
    FilesError::Pool(format!("cannot write to {dir}: {error}"))
}

/// Fails unless the directory has the mark.
pub(crate) fn check(dir: &str) -> Result<(), FilesError> {
    if Path::new(dir).join(MARK).exists() {
        return Ok(());
    }
    Err(FilesError::Pool(format!(
        "{dir} lacks the file {MARK}; mount its file system. If that was replaced, repeat `blkrepl pool add` \
         with --replaced"
    )))
}

/// The size and the free bytes of the directory's file system.
pub(super) fn room(dir: &str) -> Result<Room, FilesError> {
    let found = rustix::fs::statvfs(dir);
    let found = found.map_err(|error| FilesError::Pool(format!("{dir} cannot be examined: {error}")))?;
    let [size_bytes, free_bytes] = [found.f_blocks, found.f_bavail].map(|n| n.saturating_mul(found.f_frsize));
    Ok(Room { size_bytes, free_bytes, ..Room::default() })
}
