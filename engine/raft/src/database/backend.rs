//! The database's file as a redb backend. For a real file it adds locking, which other kinds of file do not need, and
//! reserves disk space: data files beside the database may fill the disk, and a node whose database cannot write has to
//! stop.

use std::fs::File;
use std::ops::Bound;

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};
use rustix::fs::FallocateFlags;

use super::db::DbError;
use crate::environment::{DatabaseFile, RawFile};

/// Minimum disk space that is reserved for a database, in bytes. The database needs a few hundred KiB.
pub(super) const ROOM: u64 = 4 << 20;

/// The file of a database.
#[derive(Debug)]
pub(super) enum Backend {
    /// A real file, with a second descriptor for reserving space.
    Os(FileBackend, File),
    Other(Box<dyn RawFile>),
}

impl Backend {
    pub(super) fn new(file: DatabaseFile) -> Result<Self, DbError> {
        Ok(match file {
            DatabaseFile::Os(file) => {
                let room = file.try_clone().map_err(redb::Error::Io)?;
                let file = FileBackend::new(file);
                reserve(&room, room.metadata().map_err(redb::Error::Io)?.len());
                Self::Os(file, room)
            }
            DatabaseFile::Other(file) => Self::Other(file),
        })
    }
}

/// Preallocates the blocks for a file of this length, and for its growth in the near future.
fn reserve(file: &File, len: u64) {
    let wanted = len.saturating_mul(2).max(ROOM);
    if let Err(e) = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, wanted) {
        tracing::warn!(%e, "no room is reserved for the cluster state: this node stops when its disk is full");
    }
}

/// A `Backend::Other` has only one user, so every lock on it succeeds.
impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        match self {
            Self::Os(file, _) => file.len(),
            Self::Other(file) => Ok(file.size()?),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.read(offset, out),
            Self::Other(file) => Ok(file.read(offset, out)?),
        }
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        match self {
            Self::Os(file, room) => {
                file.set_len(len)?;
                reserve(room, len);
                Ok(())
            }
            Self::Other(file) => Ok(file.set_len(len)?),
        }
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.sync_data(),
            Self::Other(file) => Ok(file.sync()?),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.write(offset, data),
            Self::Other(file) => Ok(file.write(offset, data)?),
        }
    }

    fn close(&self) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.close(),
            Self::Other(_) => Ok(()),
        }
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        match self {
            Self::Os(file, _) => file.try_lock_range(start, end),
            Self::Other(_) => Ok(true),
        }
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        match self {
            Self::Os(file, _) => file.try_lock_shared_range(start, end),
            Self::Other(_) => Ok(true),
        }
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.lock_range(start, end),
            Self::Other(_) => Ok(()),
        }
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.lock_shared_range(start, end),
            Self::Other(_) => Ok(()),
        }
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        match self {
            Self::Os(file, _) => file.unlock_range(start, end),
            Self::Other(_) => Ok(()),
        }
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        match self {
            Self::Os(file, _) => file.query_lock_range(start, end),
            Self::Other(_) => Ok(false),
        }
    }
}
