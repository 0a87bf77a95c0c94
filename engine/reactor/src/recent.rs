//! The memory for a replica's recent map: a file in `/dev/shm`, mapped into the process.
//!
//! A store to it outlasts the process, and never waits for a disk. A file on a disk would not do: after each writeback,
//! the next store would wait for the file system, and so would every volume of the reactor.
//!
//! Each file has a symbolic link beside it that leads to the replica's metadata. A clean stop removes both. After a
//! crash, any node of the same user removes them when it starts and finds that metadata gone.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::ptr::{NonNull, null_mut};
use std::sync::Once;
use std::sync::atomic::AtomicU64;

use blkrepl_core::meta::Superblock;
use blkrepl_core::replica::RecentMemory;
use rustix::fs::FallocateFlags;
use rustix::mm::{MapFlags, ProtFlags};

const LEN: usize = RecentMemory::WORDS * size_of::<AtomicU64>();
const LINK_EXTENSION: &str = "meta";

/// The memory for the replica with this metadata file and superblock. The caller must hold the replica's locks.
///
/// `None` if the machine has no such memory. The replica works all the same, and the log says what that costs.
#[must_use]
pub fn recent_memory(meta: &Path, superblock: &Superblock) -> Option<RecentMemory> {
    static TIDIED: Once = Once::new();
    static WARNED: Once = Once::new();
    let dir = PathBuf::from(format!("/dev/shm/blkrepl-{}", rustix::process::geteuid().as_raw()));
    let mapped = make_private(&dir).and_then(|()| {
        TIDIED.call_once(|| remove_orphans(&dir));
        let meta = std::path::absolute(meta)?;
        let place = blake3::hash(meta.as_os_str().as_bytes()).to_hex();
        let name = format!("{:032x}-{}-{}", superblock.volume.0, superblock.node.0, &place[..16]);
        Mapping::open(dir.join(name), &meta)
    });
    if let Err(error) = &mapped {
        WARNED.call_once(|| {
            tracing::warn!(
                dir = %dir.display(), %error,
                "recent writes cannot be noted in shared memory, so checksums catch less after a crash of this \
                 process; give the node a writable /dev/shm with 44 KiB for each replica"
            );
        });
    }
    mapped.ok().map(RecentMemory::new)
}

/// Makes the directory. Any user may have made it first, and could then shorten its files under the mapping.
fn make_private(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let found = fs::symlink_metadata(dir)?;
    if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0 {
        Ok(())
    } else {
        Err(io::Error::other("it is not a private directory of this user; remove it"))
    }
}

fn remove_orphans(dir: &Path) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_link = path.extension().is_some_and(|extension| extension == LINK_EXTENSION);
        if is_link && matches!(path.try_exists(), Ok(false)) {
            remove(&path.with_extension(""));
        }
    }
}

/// Removes a file and its link. What cannot be removed ends with the next reboot.
fn remove(path: &Path) {
    _ = fs::remove_file(path);
    _ = fs::remove_file(path.with_extension(LINK_EXTENSION));
}

struct Mapping {
    start: NonNull<AtomicU64>,
    path: PathBuf,
}

// SAFETY: the mapping belongs to no thread, and is reached only as atomics.
unsafe impl Send for Mapping {}
// SAFETY: as for `Send`.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the file at `path`, which is made if it is missing. After an error the file is gone, because it would lack
    /// the writes that follow.
    fn open(path: PathBuf, meta: &Path) -> io::Result<Self> {
        let start = Self::map(&path, meta).inspect_err(|_| remove(&path))?;
        Ok(Self { start, path })
    }

    fn map(path: &Path, meta: &Path) -> io::Result<NonNull<AtomicU64>> {
        match symlink(meta, path.with_extension(LINK_EXTENSION)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // In a full file system, a store to a page that is not allocated would end the process with SIGBUS.
        rustix::io::retry_on_intr(|| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, LEN as u64))?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a mapping at an address of the kernel's choice touches no memory in use.
        let start = unsafe { rustix::mm::mmap(null_mut(), LEN, access, MapFlags::SHARED, &file, 0) }?;
        NonNull::new(start.cast()).ok_or_else(|| io::Error::other("it was mapped at address 0"))
    }
}

impl AsRef<[AtomicU64]> for Mapping {
    fn as_ref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping has `LEN` bytes, begins at a page, and lasts as long as `self`. Any bytes are valid
        // atomics, and atomics may change behind a shared reference.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), RecentMemory::WORDS) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if RecentMemory::has_ended(self.as_ref()) {
            remove(&self.path);
        }
        // SAFETY: this is the range that `map` has mapped, and no reference into it outlives `self`.
        _ = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), LEN) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn the_words_outlast_their_mapping_until_the_metadata_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let meta = dir.path().join("metadata");
        fs::write(&meta, "").unwrap();
        let last = |value| {
            let mapping = Mapping::open(dir.path().join("map"), &meta).unwrap();
            mapping.as_ref()[RecentMemory::WORDS - 1].swap(value, Relaxed)
        };
        assert_eq!(last(7), 0);
        remove_orphans(dir.path());
        assert_eq!(last(8), 7);
        fs::remove_file(&meta).unwrap();
        remove_orphans(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_directory_that_others_can_reach_is_refused() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("maps");
        make_private(&dir).unwrap();
        make_private(&dir).unwrap();
        symlink(&dir, top.path().join("link")).unwrap();
        assert!(make_private(&top.path().join("link")).is_err());
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o770)).unwrap();
        assert!(make_private(&dir).is_err());
    }
}
