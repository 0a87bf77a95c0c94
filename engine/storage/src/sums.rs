//! The files of a replica's checksums: makes, extends, opens and removes them. They lie beside the metadata file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blkrepl_core::meta::{Part, SUMS_START, SumsFill};

use crate::open::file::{finish, read_or_zero};
use crate::open::{LOCK_WAIT_DEFAULT, OpenFile, OpenVolume, ReplicaFile};
use crate::reserved::{create_file, extend, open_locked};
use crate::{content, durable};

/// So many bytes of a new file are written between two flushes, so that they do not flood the page cache.
const FILL_STEP: u64 = 8 << 20;

/// The path of a part's file of sums, for the replica whose metadata file is `meta`.
#[must_use]
pub fn sums_path(meta: &Path, part: Part) -> PathBuf {
    durable::with_suffix(meta, if part == Part::Volume { "-sums" } else { "-store-sums" })
}

/// Replaces any file at `path` with a file of `len` bytes that begins with `head`, durably.
///
/// # Errors
/// There is no room, or the file cannot be written. No file is left then.
pub fn create_sums(path: &Path, len: u64, head: &[u8], fill: SumsFill) -> io::Result<OpenFile> {
    let create = || {
        create_file(path)?;
        let file = open_locked(path, ReplicaFile::Meta, Duration::ZERO)?;
        fill_groups(&file, SUMS_START, len, fill)?;
        file.write_all_at(head, 0)?;
        file.sync_all()?;
        finish(file, path).map_err(io::Error::other)
    };
    create().or_else(|error| durable::remove(path).and(Err(error)))
}

/// Reserves the room for a file of sums with `len` bytes, durably.
///
/// # Errors
/// There is no room.
pub fn reserve_sums(file: &File, len: u64) -> io::Result<()> {
    extend(file, len)
}

/// Gives a file of sums its groups from the offset `from` up to `len`, durably.
///
/// # Errors
/// There is no room, or the file cannot be written.
pub fn extend_sums(path: &Path, from: u64, len: u64, fill: SumsFill) -> io::Result<()> {
    // The volume's own descriptor may have O_DIRECT, and these buffers are not aligned.
    fill_groups(&File::options().write(true).open(path)?, from, len, fill)
}

fn fill_groups(file: &File, from: u64, len: u64, fill: SumsFill) -> io::Result<()> {
    extend(file, len)?;
    for at in (from / FILL_STEP..len.div_ceil(FILL_STEP)).map(|step| step * FILL_STEP) {
        let start = at.max(from);
        file.write_all_at(&fill.bytes(start, len.min(at + FILL_STEP)), start)?;
        file.sync_data()?;
        let _only_advice =
            rustix::fs::fadvise(file, start, FILL_STEP.try_into().ok(), rustix::fs::Advice::DontNeed);
    }
    Ok(())
}

impl OpenVolume {
    /// Opens the files of sums that the superblock names, and removes all others. A file that is missing or has no
    /// valid record counts as lost, and the replica makes it anew. Call this after [`Self::attach_store`].
    ///
    /// # Errors
    /// A file is there and cannot be opened. Without its list of bad blocks, the replica would serve these.
    pub fn attach_sums(&mut self) -> io::Result<()> {
        for part in Part::ALL {
            let path = sums_path(&self.files.meta.path, part);
            let applies =
                self.image.superblock.sums.generation(part) != 0 && !self.identity_changed && !self.reverted;
            let opened = if applies && path.try_exists()? { self.open_sums(part, &path)? } else { None };
            if opened.is_none()
                && path.exists()
                && let Err(error) = durable::remove(&path)
            {
                tracing::warn!(file = %path.display(), %error, "an unused file of checksums cannot be removed");
            }
            self.files.sums[part as usize] = opened;
        }
        Ok(())
    }

    fn open_sums(&mut self, part: Part, path: &Path) -> io::Result<Option<OpenFile>> {
        let file = open_locked(path, ReplicaFile::Meta, LOCK_WAIT_DEFAULT)?;
        let len = content::end_of(&file)?;
        let is_usable =
            self.image.read_sums(part, len, &mut |offset, bytes| read_or_zero(&file, offset, bytes));
        is_usable.then(|| finish(file, path).map_err(io::Error::other)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use blkrepl_core::types::{Epoch, VolumeId};

    use super::*;
    use crate::fixture::{made, paths, reopen};

    fn fill() -> SumsFill {
        SumsFill::new(VolumeId(1), 5, 3000)
    }

    #[test]
    fn a_new_file_has_its_space_and_a_refused_one_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v.meta-sums");
        drop(create_sums(&path, 1 << 20, b"head", fill()).unwrap());
        assert!(path.metadata().unwrap().blocks() * 512 >= 1 << 20);
        extend_sums(&path, 1 << 20, 9 << 20, fill()).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        assert!(bytes.starts_with(b"head\0") && bytes[64 << 10..] == fill().bytes(SUMS_START, 9 << 20));
        assert_eq!(
            create_sums(&path, 1 << 60, b"head", fill()).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        assert!(!path.exists());
    }

    #[test]
    fn a_file_that_the_superblock_does_not_name_or_that_has_no_record_is_removed() {
        let dir = made();
        let files = Part::ALL.map(|part| sums_path(&paths(&dir).meta, part));
        files.iter().for_each(|path| drop(create_sums(path, 1 << 20, b"head", fill()).unwrap()));
        let mut volume = reopen(&dir).unwrap();
        volume.image.superblock.sums.begin(Part::Volume, 5, Epoch(1));
        let holder = open_locked(&files[0], ReplicaFile::Meta, Duration::ZERO).unwrap();
        assert!(volume.attach_sums().is_err() && files[0].exists(), "a passing error loses no checksums");
        drop(holder);
        volume.attach_sums().unwrap();
        assert!(volume.files.sums.iter().all(Option::is_none) && files.iter().all(|path| !path.exists()));
    }
}
