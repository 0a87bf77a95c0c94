//! Touches a disk, to learn whether it is dead. The file system of a dead disk still tells its size and its files.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::SeekFrom;

use super::dir;
use crate::error::FilesError;

/// The bytes of a direct read, and their alignment.
const BLOCK_LEN: usize = 4096;

/// Writes the mark of a directory pool. A full file system is not dead, and one without the mark is not the pool.
///
/// # Errors
/// The pool takes no write.
pub fn write(pool: &str) -> Result<(), FilesError> {
    match dir::check(pool).map(|()| dir::write_mark(pool))? {
        Err(error) if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            Err(dir::unwritable(pool, &error))
        }
        _ => Ok(()),
    }
}

/// Reads the first block of data of a file or disk, past the page cache.
///
/// # Errors
/// The disk is dead or gone. Other errors say nothing about the disk, and pass.
pub fn read(path: &Path) -> Result<(), FilesError> {
    // A file system turns read-only after errors. Closing a device that was open for writing would wake udev.
    let writes = !blkrepl_storage::names_device(path);
    let opened = OpenOptions::new().read(true).write(writes).custom_flags(libc::O_DIRECT).open(path);
    judge(path, opened.and_then(|file| read_first(&file)))
}

/// Writes and flushes a file without a name in a directory.
///
/// # Errors
/// As [`read`].
pub fn write_unnamed(dir: &Path) -> Result<(), FilesError> {
    let opened = OpenOptions::new().write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir);
    judge(dir, opened.and_then(|file| file.write_all_at(b"probe", 0).and_then(|()| file.sync_data())))
}

fn judge(path: &Path, touched: io::Result<()>) -> Result<(), FilesError> {
    match touched {
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::EIO | libc::ENXIO | libc::ENODEV | libc::EROFS)) =>
        {
            Err(FilesError::Pool(format!("cannot use {}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

fn read_first(file: &File) -> io::Result<()> {
    // A hole is read without the disk.
    let offset = rustix::fs::seek(file, SeekFrom::Data(0)).unwrap_or(0);
    let mut buffer = [0; 2 * BLOCK_LEN];
    let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK_LEN;
    match file.read_at(&mut buffer[start..start + BLOCK_LEN], offset - offset % BLOCK_LEN as u64)? {
        // The device of a disk that has gone may stay, with a capacity of 0.
        0 => Err(io::Error::from_raw_os_error(libc::ENXIO)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_capacity_is_dead_and_a_hole_is_not() {
        let file = tempfile::tempfile().unwrap();
        assert!(judge(Path::new("disk"), read_first(&file)).is_err());
        file.set_len(1 << 20).unwrap();
        assert!(judge(Path::new("disk"), read_first(&file)).is_ok());
    }
}
