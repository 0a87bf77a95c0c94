//! Loop devices. The kernel has the file or device of one open, so no process shows as its user.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use super::mounts::{self, Mount};

/// The name of a loop device that shows what is looked for.
///
/// `is_it` gets the path by which the loop device was set up. Any path may lead to a device: the kubelet binds the node
/// to a file in its own directory. So `is_it` also gets what is at that path, unless looking there might wait.
pub fn showing(is_it: impl Fn(&Path, Option<&Metadata>) -> bool) -> Option<String> {
    let table = mounts::own();
    let shows = |device: &fs::DirEntry| {
        let Ok(mut path) = fs::read(device.path().join("loop/backing_file")) else { return false };
        path.pop_if(|byte| *byte == b'\n');
        let path = PathBuf::from(OsString::from_vec(path));
        let found =
            mounts::at(&table, &path).filter(|mount| answers(mount)).and_then(|_| path.metadata().ok());
        is_it(&path, found.as_ref())
    };
    let device = fs::read_dir("/sys/block").ok()?.flatten().find(shows)?;
    Some(device.file_name().to_string_lossy().into_owned())
}

/// A file system without a device may be a server's, and one on an NBD device may wait for a primary.
fn answers(mount: &Mount) -> bool {
    mount.is_in_memory() || !["0:", "43:"].iter().any(|major| mount.number.starts_with(major))
}
