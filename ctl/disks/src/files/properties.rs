//! What NBD clients are told about the storage under a volume.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Properties of the storage under a volume's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskProperties {
    /// The storage is a rotational disk.
    pub rotational: bool,
    /// The storage can punch holes instead of writing zeroes.
    pub makes_holes: bool,
}

impl DiskProperties {
    pub(super) fn of(data: &Path) -> Self {
        Self { rotational: is_rotational(data), makes_holes: blkrepl_reactor::makes_holes(data) }
    }
}

/// True if the kernel reports this device, or the device under this file, as rotational. For a partition the whole disk
/// counts. False if unknown.
fn is_rotational(data: &Path) -> bool {
    let Ok(meta) = std::fs::metadata(data) else { return false };
    let device = if meta.file_type().is_block_device() { meta.rdev() } else { meta.dev() };
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    ["queue", "../queue"].iter().any(|queue| {
        let path = format!("/sys/dev/block/{major}:{minor}/{queue}/rotational");
        std::fs::read_to_string(path).is_ok_and(|text| text.trim() == "1")
    })
}
