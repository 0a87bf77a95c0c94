//! A disk of a machine with its ext4. The disk has a volatile cache, and fails as told.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::disk::{Device, Disk, Sickness};
use blkrepl_tests::mount::unmount_everywhere;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::wait::wait_for;
use rustix::fs::{FallocateFlags, OFlags};

const BLOCK: usize = 4096;
const FILLER: &str = "filler";

pub(crate) struct Drive {
    /// The mount point.
    pub(crate) at: PathBuf,
    device: Device,
}

impl Drive {
    /// Makes a disk whose own files lie in `dir`, and mounts it.
    pub(super) fn new(dir: &Path, name: &str, at: PathBuf, len: u64, seed: u64) -> Result<Self> {
        let device = Device::new(dir, name, len, seed)?;
        let path = device.path().display().to_string();
        // The disk reads as zeroes. A power cut may tear the two sectors of the superblock, and ext4 would then refuse
        // to mount because of its checksum.
        let how =
            "-q -b 4096 -m 0 -N 512 -J size=4 -O ^metadata_csum -E nodiscard,assume_storage_prezeroed=1";
        run_ok("mkfs.ext4", &Vec::from_iter(how.split(' ').chain([path.as_str()])), COMMAND_LIMIT)?;
        fs::create_dir_all(&at)?;
        let drive = Self { at, device };
        drive.mount().map(|()| drive)
    }

    pub(crate) fn disk(&self) -> &Disk {
        self.device.disk()
    }

    pub(crate) fn mount(&self) -> Result<()> {
        let strays = Vec::from_iter(fs::read_dir(&self.at)?.flatten().map(|entry| entry.path()));
        ensure!(strays.is_empty(), "{strays:?} was written into the empty mount point");
        run_ok("mount", &[&self.device.path(), &self.at], COMMAND_LIMIT).map(drop)
    }

    /// Unmounts the file system as soon as no command uses it.
    pub(crate) fn unmount(&self) -> Result<()> {
        wait_for("the unmount", COMMAND_LIMIT, || unmount_everywhere(&self.at))
    }

    /// Makes all that was written to the file system outlast a power cut.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(File::open(&self.at)?)?)
    }

    /// Takes all room that is left.
    pub(crate) fn fill(&self) -> Result<()> {
        let filler = File::options().create(true).append(true).open(self.at.join(FILLER))?;
        // ext4 keeps what it could allocate.
        let filled = rustix::fs::fallocate(&filler, FallocateFlags::KEEP_SIZE, 0, 1 << 32);
        ensure!(filled == Err(rustix::io::Errno::NOSPC), "the disk is not full: {filled:?}");
        Ok(())
    }

    pub(crate) fn free(&self) -> Result<()> {
        fs::remove_file(self.at.join(FILLER)).context("remove the filler").and_then(|()| self.sync())
    }
}

impl Drop for Drive {
    fn drop(&mut self) {
        self.disk().set(Sickness::default());
        let _ = unmount_everywhere(&self.at);
    }
}

/// Runs `body` with a file and a buffer for it. The page cache is bypassed, as the node does it.
fn directly<T>(path: &Path, len: usize, body: impl FnOnce(&File, &mut [u8]) -> Result<T>) -> Result<T> {
    let mut options = File::options();
    let file = options.read(true).write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
    let mut room = vec![0; len + BLOCK];
    let aligned = room.as_ptr().align_offset(BLOCK);
    file.map_err(Into::into)
        .and_then(|file| body(&file, &mut room[aligned..][..len]))
        .with_context(|| path.display().to_string())
}

/// The content of a file that a node has open.
pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>> {
    let len = fs::metadata(path).with_context(|| path.display().to_string())?.len();
    directly(path, len.try_into()?, |file, bytes| {
        Ok(file.read_exact_at(bytes, 0).map(|()| bytes.to_vec())?)
    })
}

/// Flips one bit in a file that a node has open.
pub(crate) fn flip_bit(path: &Path, offset: u64) -> Result<()> {
    let within = offset % BLOCK as u64;
    directly(path, BLOCK, |file, block| {
        file.read_exact_at(block, offset - within)?;
        block[within as usize] ^= 4;
        Ok(file.write_all_at(block, offset - within)?)
    })
}
