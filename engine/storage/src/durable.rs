//! File operations that survive a power loss: whatever is created, renamed or removed here is flushed, together with
//! its directory, before the call returns. Without these flushes, a power loss could leave the new name with an empty
//! file, lose the name, or bring a removed file back.
//!
//! Never does: deciding what is in a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// File mode that lets only the owner read and write.
pub const PRIVATE: u32 = 0o600;

/// Replaces a file's content atomically. The file keeps its permissions; a symbolic link in its place becomes a file.
///
/// # Errors
/// Any file system error. The file then has either its old or its new content.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, bytes, fs::metadata(path).ok().map(|before| before.permissions()))
}

/// Like [`replace`], but for a secret: the file gets mode 0600 before the content is written.
///
/// # Errors
/// As for [`replace`].
pub fn replace_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, bytes, Some(fs::Permissions::from_mode(PRIVATE)))
}

fn replace_with(path: &Path, bytes: &[u8], permissions: Option<fs::Permissions>) -> io::Result<()> {
    let temp = with_suffix(path, ".new");
    let mode = permissions.as_ref().map_or(0o666, PermissionsExt::mode);
    let created = File::options().write(true).create(true).truncate(true).mode(mode).open(&temp);
    let written = created.and_then(|mut file| {
        if let Some(permissions) = permissions {
            file.set_permissions(permissions)?;
        }
        file.write_all(bytes)?;
        file.sync_all()
    });
    let done = written.and_then(|()| rename(&temp, path));
    if done.is_err() {
        // On a full disk the temporary file wastes needed space. If the rename succeeded, the file is already gone.
        let _ = fs::remove_file(&temp);
    }
    done
}

/// Renames a file, and flushes the directory of its new name. The caller must flush the file's content first.
///
/// # Errors
/// Any file system error. The file may then have the old or the new name.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory_of(to)
}

/// Removes a file if it is there, and [flushes the removal](sync_removal).
///
/// # Errors
/// Any file system error. The file may then be there or not.
pub fn remove(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(path))?;
    sync_removal(path)
}

/// Flushes the directory of a file that seems gone, if that directory exists. An earlier try may have removed the file
/// and failed to flush, and the file would be back after the next mount.
///
/// # Errors
/// Any file system error.
pub fn sync_removal(path: &Path) -> io::Result<()> {
    unless_missing(sync_directory_of(path))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Creates a directory and its missing parents, and flushes the parent of each, so that they survive a power loss.
///
/// # Errors
/// Any file system error. Some of the directories may have been created.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing: Vec<&Path> = dir.ancestors().take_while(|d| !d.exists()).collect();
    fs::create_dir_all(&dir)?;
    missing.into_iter().try_for_each(sync_directory_of)
}

/// Flushes the parent directory of `path`, so that a new or renamed entry survives a power loss.
///
/// # Errors
/// Any file system error.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The path with `suffix` appended to its file name.
#[must_use]
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_nothing_is_left_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"a long first content").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        replace(&path, b"second").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn what_cannot_be_replaced_is_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        // A rename of a file onto a directory fails.
        let path = dir.path().join("directory");
        fs::create_dir_all(path.join("inner")).unwrap();
        replace(&path, b"text").unwrap_err();
        assert!(path.join("inner").is_dir());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_may_be_removed_twice_but_a_directory_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "").unwrap();
        remove(&path).unwrap();
        assert!(!path.exists());
        remove(&path).unwrap();
        remove(&dir.path().join("no directory/file")).unwrap();
        remove(dir.path()).unwrap_err();
    }

    #[test]
    fn directories_are_made_once() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        create_dir_all(&deep).unwrap();
        create_dir_all(&deep).unwrap();
        assert!(deep.is_dir());
        fs::write(dir.path().join("file"), "").unwrap();
        create_dir_all(&dir.path().join("file/below")).unwrap_err();
    }

    #[test]
    fn a_name_alone_is_in_the_current_directory() {
        assert_eq!(directory_of(Path::new("name")), Path::new("."));
        assert_eq!(directory_of(Path::new("/a/name")), Path::new("/a"));
    }
}
