//! Opens and locks one file or device, and sets it up for io_uring.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use blkrepl_core::mutation::{Mutation, mutated};
use rustix::fs::{FileType, FlockOperation, OFlags, major, minor};

use super::device::{DEPTH_MAX, disks_below};
use super::error::{OpenError, failed};
use super::{OpenFile, ReplicaFile};
use crate::content::{self, ALIGN};

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Opens an existing file. Waits up to `wait` for a device that is open exclusively elsewhere.
pub(crate) fn open_existing(path: &Path, part: ReplicaFile, wait: Duration) -> Result<File, OpenError> {
    let kind = match std::fs::metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(OpenError::Missing { part, path: path.to_owned() });
        }
        Err(error) => return Err(failed("examining", path)(error)),
    };
    let is_device = part == ReplicaFile::Data && kind.is_block_device();
    if !kind.is_file() && !is_device {
        return Err(OpenError::NotAFile { part, path: path.to_owned() });
    }
    // O_EXCL on a block device prevents a mount while it is open, and fails if it is mounted already. A killed blkrepl
    // process holds the device until its last I/O request has completed.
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
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            other => return other.map_err(failed("opening", path)),
        }
    }
}

/// Takes an exclusive flock on the file, and waits up to `wait` for another holder to release it [R7].
pub(crate) fn lock(file: &File, path: &Path, part: ReplicaFile, wait: Duration) -> Result<(), OpenError> {
    if mutated(Mutation::R7) {
        return Ok(());
    }
    let end = Instant::now() + wait;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::INTR) if Instant::now() < end => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::Locked { part, path: path.to_owned() });
            }
            Err(error) => return Err(failed("locking", path)(error.into())),
        }
    }
}

/// Fails if `path` no longer leads to the open file, because the file was removed, renamed or replaced.
pub(crate) fn check_is_at(file: &File, path: &Path, part: ReplicaFile) -> Result<(), OpenError> {
    if is_at(file, path) { Ok(()) } else { Err(OpenError::Missing { part, path: path.to_owned() }) }
}

/// True if the open file is still the one at this path.
pub(crate) fn is_at(file: &File, path: &Path) -> bool {
    let key = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino());
    match (file.metadata(), std::fs::metadata(path)) {
        (Ok(open), Ok(there)) => key(open) == key(there),
        _ => false,
    }
}

/// Fills `bytes` from `offset` of the file. Bytes beyond the end of the file read as zeroes.
pub(crate) fn read_or_zero(file: &File, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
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

pub(crate) fn is_block_device(file: &File, path: &Path) -> Result<bool, OpenError> {
    Ok(file.metadata().map_err(failed("examining", path))?.file_type().is_block_device())
}

/// Removes all permissions of group and others, which a file of an earlier release or an adopted file may have. The
/// permissions of a device are left to udev.
fn keep_private(file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.is_file() && found.mode() & 0o077 != 0 {
        file.set_permissions(std::fs::Permissions::from_mode(found.mode() & 0o700))?;
    }
    Ok(())
}

/// Prepares an open file for the reactor: restricts its permissions to the owner, and switches to O_DIRECT if that
/// works.
pub(crate) fn finish(file: File, path: &Path) -> Result<OpenFile, OpenError> {
    if let Err(error) = keep_private(&file) {
        tracing::warn!(file = %path.display(), %error, "cannot keep other users from reading this replica");
    }
    let fd = OwnedFd::from(file);
    // Otherwise each read checks the time of access, and a read after a write updates it.
    let _is_not_the_owner =
        rustix::fs::fcntl_getfl(&fd).and_then(|flags| rustix::fs::fcntl_setfl(&fd, flags | OFlags::NOATIME));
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

/// Makes the ring carry out requests on a tmpfs file inline. io_uring does not know that tmpfs never waits for a
/// device, and would hand each request to a worker thread, which costs more than the copy. O_NONBLOCK, which otherwise
/// means nothing for a regular file, makes io_uring try inline first. Other file systems may block, so they do not get
/// the flag. Returns true for a regular file on tmpfs; false for a device, although its device node lies on tmpfs too.
pub(super) fn run_in_place(fd: &OwnedFd) -> io::Result<bool> {
    let regular = FileType::from_raw_mode(rustix::fs::fstat(fd)?.st_mode).is_file();
    let in_memory = regular && rustix::fs::fstatfs(fd)?.f_type == libc::TMPFS_MAGIC;
    if in_memory {
        let flags = rustix::fs::fcntl_getfl(fd)?;
        rustix::fs::fcntl_setfl(fd, flags | OFlags::NONBLOCK)?;
    }
    Ok(in_memory)
}

impl OpenFile {
    /// True if a durable write costs no more than a plain write: on tmpfs, and on a block device without a volatile
    /// cache. A file on such a device does not qualify, because its file system may have to commit its journal.
    #[must_use]
    pub fn writes_through(&self) -> bool {
        let sysfs = rustix::fs::fstat(&self.fd).ok().and_then(|found| sysfs_of(&found));
        self.in_memory || self.direct && sysfs.is_some_and(|dir| lacks_cache(Path::new(&dir)))
    }

    /// Device numbers for what this file hangs with: its file system, or the disks below it if it is a block device.
    #[must_use]
    pub fn hangs_with(&self) -> Vec<u64> {
        let Ok(found) = rustix::fs::fstat(&self.fd) else { return Vec::new() };
        let Some(sysfs) = sysfs_of(&found) else { return vec![found.st_dev] };
        std::fs::canonicalize(sysfs).map_or_else(|_| vec![found.st_rdev], |dir| disks_below(&dir, DEPTH_MAX))
    }
}

/// The sysfs directory of a block device; `None` for any other file.
fn sysfs_of(found: &rustix::fs::Stat) -> Option<String> {
    let is_device = FileType::from_raw_mode(found.st_mode).is_block_device();
    is_device.then(|| format!("/sys/dev/block/{}:{}", major(found.st_rdev), minor(found.st_rdev)))
}

/// True if the kernel sends no flushes to the block device with this sysfs directory. A partition has no queue, and
/// uses that of its disk.
pub(super) fn lacks_cache(sysfs: &Path) -> bool {
    let read = |queue| std::fs::read_to_string(sysfs.join(queue).join("write_cache"));
    read("queue").or_else(|_| read("../queue")).is_ok_and(|mode| mode.trim() == "write through")
}

/// Sets O_DIRECT, and tests it with an aligned read. Returns false, with O_DIRECT off, if the file system refuses the
/// flag or the read.
pub(super) fn try_direct(fd: &OwnedFd) -> io::Result<bool> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    match rustix::fs::fcntl_setfl(fd, flags | OFlags::DIRECT) {
        Ok(()) => {}
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP) => return Ok(false),
        Err(error) => return Err(error.into()),
    }
    match rustix::io::pread(fd, content::aligned(&mut Vec::new(), ALIGN), 0) {
        Ok(_) => Ok(true),
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP) => {
            rustix::fs::fcntl_setfl(fd, flags)?;
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
