//! Files whose space is reserved in full, so that a full disk cannot fail a write to them.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, IFlags};

use crate::open::ReplicaFile;
use crate::open::file::{lock, open_existing};
use crate::{content, durable};

/// Space is refused if it would leave less than this many bytes free, because the live volume may need them.
const ROOM_LEFT_MIN: u64 = 4 << 20;

/// Makes sure that `len` bytes at `offset` of a file exist and can be written. A file system that cannot reserve space
/// only gets a longer file.
pub(crate) fn reserve(file: &File, offset: u64, len: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), offset, len) {
        Err(rustix::io::Errno::OPNOTSUPP) if content::end_of(file)? < offset + len => {
            file.set_len(offset + len)
        }
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Extends a file to `len` bytes with reserved space, durably. After a failure the file takes no more than before.
pub(crate) fn extend(file: &File, len: u64) -> io::Result<()> {
    let before = content::end_of(file)?;
    let system = rustix::fs::fstatvfs(file)?;
    if before < len {
        let free = system.f_bavail.saturating_mul(system.f_frsize);
        if system.f_blocks > 0 && free < len - before + ROOM_LEFT_MIN {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "{} bytes are needed and {ROOM_LEFT_MIN} have to stay free, but only {free} are free",
                    len - before
                ),
            ));
        }
        reserve(file, before, len - before).or_else(|error| file.set_len(before).and(Err(error)))?;
    }
    file.sync_all()
}

pub(crate) fn create_file(path: &Path) -> io::Result<()> {
    durable::remove(path)?;
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    // On btrfs, an overwrite needs new space unless the file is made without copy-on-write. Others refuse the flag.
    let _refused = rustix::fs::ioctl_getflags(&file)
        .and_then(|flags| rustix::fs::ioctl_setflags(&file, flags | IFlags::NOCOW));
    File::open(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

pub(crate) fn open_locked(path: &Path, part: ReplicaFile, wait: Duration) -> io::Result<File> {
    let file = open_existing(path, part, wait).map_err(io::Error::other)?;
    lock(&file, path, part, wait).map_err(io::Error::other)?;
    Ok(file)
}
