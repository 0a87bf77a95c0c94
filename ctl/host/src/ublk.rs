//! Tells the ublk devices of `blkrepl map` from those of other programs.

use std::os::unix::fs::MetadataExt;
use std::{fs, io};

/// Has a directory such as ublkb0 for each device that blkrepl has made. Its file `stamp` has the device's [`stamp`].
pub const DIR: &str = "/run/blkrepl/ublk";
/// Has a directory such as ublkc0 for each ublk device that is not removed.
pub const CLASS_DIR: &str = "/sys/class/ublk-char";

/// Differs for each device that has had this index. Any user can read it.
///
/// # Errors
/// There is no such device.
pub fn stamp(index: u32) -> io::Result<String> {
    Ok(fs::metadata(format!("{CLASS_DIR}/ublkc{index}"))?.ino().to_string())
}

/// True for a name such as ublkb0 or ublkb0p1, if blkrepl has made that device.
#[must_use]
pub fn is_ours(name: &str) -> bool {
    let compare = || {
        let index = name.strip_prefix("ublkb")?.split('p').next()?.parse().ok()?;
        Some(fs::read_to_string(format!("{DIR}/ublkb{index}/stamp")).ok()? == stamp(index).ok()?)
    };
    compare() == Some(true)
}
