//! A small file system in memory, which can be filled.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::proc::run_ok;

const TMPFS_LEN: u64 = 96 << 20;
const STEP_LIMIT: Duration = Duration::from_secs(20);

/// Unmounted when dropped.
pub struct Tmpfs {
    at: PathBuf,
}

impl Tmpfs {
    /// Mounts one at `at`, which is made.
    ///
    /// # Errors
    /// Where a step fails.
    pub fn mount(at: &Path) -> Result<Self> {
        fs::create_dir_all(at).with_context(|| format!("make {}", at.display()))?;
        let size = format!("size={TMPFS_LEN}");
        let args = ["-t", "tmpfs", "-o", &size, "tmpfs"].map(AsRef::as_ref);
        run_ok("mount", &[&args[..], &[at.as_os_str()]].concat(), STEP_LIMIT)?;
        Ok(Self { at: at.to_path_buf() })
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Takes all room that is left.
    ///
    /// # Errors
    /// Where the filler cannot be made.
    pub fn fill(&self) -> Result<()> {
        let file = fs::File::create(self.filler()).context("make a filler")?;
        let room = rustix::fs::statvfs(&self.at).context("look at the room left")?;
        let len = room.f_bavail * room.f_frsize;
        if len > 0 {
            let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len);
        }
        // `fallocate` takes all or nothing, and fails if another process writes meanwhile.
        let mut end = fs::File::options().append(true).open(self.filler()).context("open the filler")?;
        let _full = std::io::copy(&mut std::io::Read::take(std::io::repeat(0), TMPFS_LEN), &mut end);
        Ok(())
    }

    /// Gives the room back.
    pub fn free(&self) {
        let _ = fs::remove_file(self.filler());
    }

    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        if run_ok("umount", &[self.at.as_os_str()], STEP_LIMIT).is_err() {
            let _ = run_ok("umount", &["-l".as_ref(), self.at.as_os_str()], STEP_LIMIT);
        }
    }
}
