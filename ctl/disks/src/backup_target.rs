//! The mark by which a backup plan recognises its target. A path alone may be an empty mount point, or another share.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use blkrepl_host::random::random_id;
use blkrepl_storage::durable;

use crate::boot_mounts;

const MARK: &str = ".blkrepl-target";
/// A mark is a line of so many hexadecimal digits.
const MARK_LEN: usize = 32;

fn read(dir: &Path) -> io::Result<Option<String>> {
    let mut text = Vec::new();
    match File::open(dir.join(MARK)).and_then(|file| file.take(MARK_LEN as u64).read_to_end(&mut text)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", dir.display()))),
        Ok(len) => Ok(String::from_utf8(text)
            .ok()
            .filter(|text| len == MARK_LEN && u128::from_str_radix(text, 16).is_ok())),
    }
}

/// Fails unless `dir` has the `mark` of the plan with this name.
///
/// # Errors
/// Says what to do.
pub fn check(dir: &Path, plan: &str, mark: &str) -> io::Result<()> {
    if read(dir)?.as_deref() == Some(mark) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} lacks the plan's mark; mount it, or for new storage type `blkrepl backup plan {plan} --replaced`",
        dir.display()
    )))
}

/// The mark of `dir`. Makes the directory and the mark if need be, but no directory above it.
///
/// # Errors
/// The file system seems not to be mounted, or cannot be written.
pub fn claim(dir: &Path) -> io::Result<String> {
    let found = read(dir)?;
    boot_mounts::check_mounted(dir)?;
    if let Some(mark) = found {
        return Ok(mark);
    }
    let (mark, shown) = (format!("{:032x}", random_id()?), dir.display());
    let made = if fs::exists(dir)? { Ok(()) } else { DirBuilder::new().mode(0o700).create(dir) };
    let written = made.and_then(|()| durable::replace(&dir.join(MARK), format!("{mark}\n").as_bytes()));
    match written.and_then(|()| durable::sync_directory_of(dir)) {
        Ok(()) => Ok(mark),
        // Some network file systems cannot sync a directory, and need not.
        Err(error) if error.kind() == ErrorKind::InvalidInput && read(dir)?.as_ref() == Some(&mark) => {
            Ok(mark)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Err(io::Error::other(format!(
            "cannot make {shown}, because the directory above it is missing; mount or make that first"
        ))),
        Err(error) => Err(io::Error::other(format!("cannot write to {shown}: {error}"))),
    }
}
