//! Tests on paths: whether one is a block device, and whether two name the same file or device.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Whether the path leads to a block device.
pub fn is_block_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|m| m.file_type().is_block_device())
}

/// Whether two paths lead to the same file or device. If one of them does not exist, the paths themselves are compared.
pub fn is_same(a: &Path, b: &Path) -> bool {
    Sought::new(a).is(b)
}

/// A path that is compared with many others. If it does not exist, a comparison needs no system call.
pub(crate) struct Sought<'a> {
    path: &'a Path,
    found: Option<Metadata>,
}

impl<'a> Sought<'a> {
    pub(crate) fn new(path: &'a Path) -> Self {
        Self { path, found: fs::metadata(path).ok() }
    }

    pub(crate) fn exists(&self) -> bool {
        self.found.is_some()
    }

    /// As [`is_same`].
    pub(crate) fn is(&self, other: &Path) -> bool {
        let same = |found| Some(is_same_object(found, &fs::metadata(other).ok()?));
        self.found.as_ref().and_then(same).unwrap_or_else(|| self.path == other)
    }
}

/// True if both are the same file, or device nodes of the same disk.
pub(crate) fn is_same_object(one: &Metadata, other: &Metadata) -> bool {
    match [one, other].map(|found| found.file_type().is_block_device()) {
        [true, true] => one.rdev() == other.rdev(),
        _ => (one.dev(), one.ino()) == (other.dev(), other.ino()),
    }
}
