//! Copies a directory into a new file system.
//!
//! The copy is made in a directory of its own, and moves to the root only when it is whole. So a program that is
//! started on an unfinished volume never finds half of its files, and whatever else is in the root is somebody's data.

use std::fs::{self, File, FileTimes};
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_api::size::bytes;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use rustix::fs::{statvfs, syncfs};

use super::file_system::Mounted;
use super::source::Source;
use blkrepl_host::tool;

/// The directory that holds the copy until it is whole.
pub(super) const STAGE: &str = ".blkrepl-unfinished";
const LOST_AND_FOUND: &str = "lost+found";
/// Time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Whether the file system holds anything but an unfinished copy. Unmounts it.
pub(super) fn has_other_files(mounted: Mounted) -> Result<bool> {
    for entry in fs::read_dir(mounted.root())? {
        let entry = entry?;
        let is_unused = entry.file_name() == LOST_AND_FOUND && fs::read_dir(entry.path())?.next().is_none();
        if entry.file_name() != STAGE && !is_unused {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fills the file system, writes it out, and unmounts it.
pub(super) fn copy(source: &Source, mounted: Mounted, interrupt: &Interrupt) -> Result<()> {
    let root = mounted.root();
    let stage = mounted.root().join(STAGE);
    // `syncfs` reports the write errors since its descriptor was opened.
    let top = File::open(&root)?;
    let empty = statvfs(&root)?;
    source.check_room(empty.f_bavail * empty.f_frsize, empty.f_ffree)?;
    let mut due = PROGRESS_INTERVAL;
    tool::run("the copy", &mut cp(&source.dir, &stage), |age| {
        if interrupt.is_set() {
            return Err(io::Error::other("the command was interrupted"));
        }
        if age >= due {
            due = age + PROGRESS_INTERVAL;
            let copied = empty.f_bfree.saturating_sub(statvfs(&root)?.f_bfree) * empty.f_frsize;
            console::err(format_args!(
                "copied {} of {}",
                bytes(copied.min(source.bytes)),
                bytes(source.bytes)
            ));
        }
        Ok(())
    })?;
    syncfs(&top).context("the copy cannot be written")?;
    source.check_unchanged()?;
    ensure!(!interrupt.is_set(), "the command was interrupted");
    let times = fs::metadata(&stage)?;
    for entry in fs::read_dir(&stage)?.collect::<io::Result<Vec<_>>>()? {
        let to = root.join(entry.file_name());
        if entry.file_name() == LOST_AND_FOUND && to.exists() {
            fs::remove_dir(&to)?;
        }
        fs::rename(entry.path(), &to)
            .with_context(|| format!("cannot move {}", entry.file_name().display()))?;
    }
    // The stage is empty now, so this copies only its owner, mode and extended attributes.
    tool::run("the copy", &mut cp(&stage, &root), |_| Ok(()))?;
    fs::remove_dir(&stage)?;
    top.set_times(FileTimes::new().set_accessed(times.accessed()?).set_modified(times.modified()?))?;
    syncfs(&top).context("the copy cannot be written")
}

/// The command that makes the directory `to` equal to `from`. `--archive` alone would drop an extended attribute that
/// it cannot set, and not say so.
fn cp(from: &Path, to: &Path) -> std::process::Command {
    let mut command = tool::tied("cp");
    command.args(["--archive", "--preserve=xattr", "--no-target-directory", "--"]).args([from, to]);
    command
}
