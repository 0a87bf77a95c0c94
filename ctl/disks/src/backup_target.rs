//! The mark by which a backup plan recognises its target. A path alone may be an empty mount point, or another share.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use blkrepl_host::mounts;
use blkrepl_host::random::random_id;
use blkrepl_storage::durable;

use crate::boot_mounts;

const MARK: &str = ".blkrepl-target";
/// A mark is a line of so many hexadecimal digits.
const MARK_LEN: usize = 32;
/// So many digits at its start name the cluster that backs up there. The others are random.
const OWNER_LEN: usize = 16;

fn owner(cluster: u128) -> String {
    format!("{:0OWNER_LEN$x}", cluster as u64)
}

fn has_same_owner(one: &str, other: &str) -> bool {
    one.get(..OWNER_LEN) == other.get(..OWNER_LEN)
}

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
    let why = match read(dir)? {
        Some(found) if found == mark => return Ok(()),
        Some(found) if !has_same_owner(&found, mark) => {
            "is another cluster's target; if this cluster replaces that one,"
        }
        _ => "lacks the plan's mark; mount it, or for new storage",
    };
    Err(io::Error::other(format!("{} {why} type `blkrepl backup plan {plan} --replaced`", dir.display())))
}

/// Whether `dir` is the target of a plan, in any cluster.
#[must_use]
pub fn is_marked(dir: &Path) -> bool {
    read(dir).is_ok_and(|mark| mark.is_some())
}

/// The mark of `dir`, if it is that of another cluster than `cluster`.
#[must_use]
pub fn foreign_mark(dir: &Path, cluster: u128) -> Option<String> {
    read(dir).ok()?.filter(|found| !is_of(found, cluster))
}

/// Whether this `cluster` has made the `mark`.
#[must_use]
pub fn is_of(mark: &str, cluster: u128) -> bool {
    mark.starts_with(&owner(cluster))
}

/// What becomes of the mark of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfTaken {
    /// It stays, so that [`check`] keeps a rehearsal out of the real target.
    StayOut,
    /// It serves both, as for the sites of a mirror, of which only the source backs up.
    Share,
    /// It is replaced.
    TakeOver,
}

/// The mark of `cluster` for `dir`. Makes the directory and the mark if need be, but no directory above it.
///
/// # Errors
/// The file system seems not to be mounted, or cannot be written.
pub fn claim(dir: &Path, cluster: u128, if_taken: IfTaken) -> io::Result<String> {
    let mark = format!("{}{:016x}", owner(cluster), random_id()? as u64);
    let shown = dir.display();
    let found = read_if_mounted(dir)?;
    match found {
        Some(found) if has_same_owner(&found, &mark) || if_taken == IfTaken::Share => return Ok(found),
        Some(_) if if_taken == IfTaken::StayOut => return Ok(mark),
        _ => {}
    }
    let made = if fs::exists(dir)? { Ok(()) } else { DirBuilder::new().mode(0o700).create(dir) };
    let written = made.and_then(|()| durable::replace(&dir.join(MARK), format!("{mark}\n").as_bytes()));
    match written.and_then(|()| durable::sync_directory_of(dir)) {
        Ok(()) => Ok(mark),
        // Some network file systems cannot sync a directory, and need not.
        Err(error) if error.kind() == ErrorKind::InvalidInput && read(dir)?.as_ref() == Some(&mark) => {
            Ok(mark)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Err(lacks_parent(dir)),
        Err(error) => Err(io::Error::other(format!("cannot write to {shown}: {error}"))),
    }
}

/// Fails where [`claim`] would, as far as that is known without a write. Returns the mark that `dir` has.
///
/// # Errors
/// The file system seems not to be mounted.
pub fn try_claim(dir: &Path) -> io::Result<Option<String>> {
    let found = read_if_mounted(dir)?;
    if dir.parent().is_some_and(Path::is_dir) { Ok(found) } else { Err(lacks_parent(dir)) }
}

/// The one of these former mount `points` that `dir` lies below, if nothing is mounted there and `dir` has no mark.
///
/// # Errors
/// The directory cannot be read.
pub fn lacking_mount(dir: &Path, points: &BTreeSet<PathBuf>) -> io::Result<Option<PathBuf>> {
    if read(dir)?.is_some() {
        return Ok(None);
    }
    let dir = boot_mounts::real_path(dir);
    let table = mounts::own();
    let Some(present) = mounts::at(&table, &dir) else { return Ok(None) };
    let mut below_present = dir.ancestors().take_while(|above| *above != present.at);
    Ok(below_present.find(|above| points.contains(*above)).map(Path::to_path_buf))
}

/// The mark of a target. An empty mount point has none, and must not pass for a free target.
fn read_if_mounted(dir: &Path) -> io::Result<Option<String>> {
    let found = read(dir)?;
    boot_mounts::check_mounted(dir)?;
    Ok(found)
}

fn lacks_parent(dir: &Path) -> io::Error {
    io::Error::other(format!(
        "cannot make {}, because the directory above it is missing; mount or make that first",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_belongs_to_one_cluster_until_another_takes_it_over() {
        let top = tempfile::tempdir().unwrap();
        let dir = &top.path().join("db");
        let is_shut_out =
            |mark: &str| check(dir, "db", mark).is_err_and(|why| why.to_string().contains("another cluster"));
        let first = claim(dir, 1, IfTaken::StayOut).unwrap();
        assert!(is_shut_out(&claim(dir, 2, IfTaken::StayOut).unwrap()));
        assert_eq!(claim(dir, 1, IfTaken::TakeOver).unwrap(), first);
        assert_eq!(claim(dir, 2, IfTaken::Share).unwrap(), first);
        check(dir, "db", &claim(dir, 2, IfTaken::TakeOver).unwrap()).unwrap();
        assert!(is_shut_out(&first));
    }
}
