//! Locates, reads and writes DRBD's metadata. All functions block.
//!
//! The metadata follows the content of a disk, or is on another disk that only DRBD's own config names.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blkrepl_host::child;
use rustix::fs::{Advice, fadvise};

use super::superblock::{DrbdSuperblock, LEN, MAGIC_AT, MAGIC_LEN};
use crate::error::FilesError;

/// How long `drbdadm` may take to read its config.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(8);
/// Size of each indexed slot on a disk that holds the metadata of several disks.
const SHARE: u64 = 128 << 20;
/// Bytes per write when the bitmap is cleared.
const PIECE: usize = 1 << 20;

/// DRBD's metadata of one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskMetadata {
    /// The device that holds the metadata.
    pub device: PathBuf,
    /// The superblock's byte offset on that device.
    pub at: u64,
    /// The superblock.
    pub superblock: DrbdSuperblock,
}

/// Finds DRBD's internal or external metadata for a disk; `None` if there is none, or `data` is not a block device.
///
/// # Errors
/// The disk or DRBD's config cannot be read, or the metadata is damaged.
pub fn of(data: &Path) -> Result<Option<DiskMetadata>, FilesError> {
    if let Some(found) = behind(data)? {
        return Ok(Some(found));
    }
    let Some((device, at)) = elsewhere(data)? else { return Ok(None) };
    at_place(&device, at)
}

/// DRBD's internal metadata of a disk, which follows the content.
///
/// # Errors
/// The disk cannot be read, or its superblock is damaged.
pub fn behind(data: &Path) -> Result<Option<DiskMetadata>, FilesError> {
    if !fs::metadata(data).is_ok_and(|found| found.file_type().is_block_device()) {
        return Ok(None);
    }
    let Some(at) = place_behind(data).map_err(|error| cannot_read(data, &error))? else { return Ok(None) };
    Ok(at_place(data, at)?.filter(|found| found.superblock.is_internal()))
}

/// The offset at which DRBD expects an internal superblock: the last whole 4 KiB block of the disk.
///
/// # Errors
/// An I/O error of the disk.
pub(crate) fn place_behind(data: &Path) -> io::Result<Option<u64>> {
    let len = File::open(data)?.seek(SeekFrom::End(0))?;
    Ok(len.checked_sub(LEN as u64).map(|at| at / LEN as u64 * LEN as u64))
}

/// Reads the superblock at offset `at` of a device, if there is one.
///
/// # Errors
/// The device cannot be read, or the superblock is damaged.
pub(crate) fn at_place(device: &Path, at: u64) -> Result<Option<DiskMetadata>, FilesError> {
    let bytes = read(device, at).map_err(|error| cannot_read(device, &error))?;
    let decoded = DrbdSuperblock::decode(&bytes).map_err(|what| {
        FilesError::Drbd(format!(
            "DRBD's metadata on {} is damaged: it tells of {what}. `drbdadm dump-md` on that machine may say more; if \
             it is not needed, `drbdadm wipe-md` removes it",
            device.display()
        ))
    })?;
    Ok(decoded.map(|superblock| DiskMetadata { device: device.to_owned(), at, superblock }))
}

fn cannot_read(device: &Path, error: &io::Error) -> FilesError {
    FilesError::Drbd(format!("{} cannot be read: {error}", device.display()))
}

/// Reads the bytes of a superblock at offset `at`; fewer if the device ends first.
///
/// # Errors
/// An I/O error of the disk.
pub fn read(device: &Path, at: u64) -> io::Result<Vec<u8>> {
    let file = File::open(device)?;
    // Drop the device's cached pages first: DRBD bypasses the page cache, so they may be stale.
    let _as_it_was = fadvise(&file, 0, None, Advice::DontNeed);
    let mut bytes = vec![0; LEN];
    let mut done = 0;
    while done < LEN {
        match file.read_at(&mut bytes[done..], at + done as u64)? {
            0 => break,
            count => done += count,
        }
    }
    bytes.truncate(done);
    Ok(bytes)
}

/// Zeroes the magic number, without which DRBD refuses the disk. Changes nothing else.
///
/// # Errors
/// An I/O error of the disk.
pub(crate) fn take_magic(device: &Path, at: u64) -> io::Result<()> {
    write(device, at + MAGIC_AT as u64, &[0; MAGIC_LEN])
}

/// Writes a superblock at offset `at`.
///
/// # Errors
/// An I/O error of the disk.
pub fn put(device: &Path, at: u64, superblock: &DrbdSuperblock) -> io::Result<()> {
    write(device, at, superblock.bytes())
}

/// Zeroes DRBD's bitmap for a content of `len` bytes, so that no block is marked out of sync.
///
/// # Errors
/// An I/O error of the disk.
pub(crate) fn clear_bitmap(device: &Path, at: u64, superblock: &DrbdSuperblock, len: u64) -> io::Result<()> {
    let (start, room) = superblock.bitmap(at).ok_or(io::ErrorKind::InvalidData)?;
    let end = start + superblock.bitmap_len(len).min(room);
    let file = OpenOptions::new().write(true).open(device)?;
    let zeroes = vec![0; PIECE];
    for at in (start..end).step_by(PIECE) {
        let count = usize::try_from(end - at).unwrap_or(PIECE).min(PIECE);
        file.write_all_at(&zeroes[..count], at)?;
    }
    file.sync_all()
}

fn write(device: &Path, at: u64, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(device)?;
    file.write_all_at(bytes, at)?;
    file.sync_all()
}

/// The device and offset of a disk's external metadata, according to DRBD's config.
fn elsewhere(data: &Path) -> Result<Option<(PathBuf, u64)>, FilesError> {
    let Some(number) = number_of(data) else { return Ok(None) };
    let is_it = |disk: &str| number_of(Path::new(disk)) == Some(number);
    place_of(is_it, configured).map_err(|why| unknown(data, &why.to_string()))
}

/// Finds a disk among the disks of all resources, then asks `drbdadm` for the metadata of that disk alone. The same
/// query for all resources fails if one resource has no disk on this machine.
fn place_of(
    is_it: impl Fn(&str) -> bool,
    ask: impl Fn(&str, &str) -> Result<Vec<String>, FilesError>,
) -> Result<Option<(PathBuf, u64)>, FilesError> {
    let disks = ask("sh-ll-dev", "all")?;
    let Some(at) = disks.iter().position(|disk| is_it(disk)) else { return Ok(None) };
    let is_new = |what: &str| FilesError::Drbd(format!("the output of `drbdadm {what}` is not understood"));
    let minors = ask("sh-minor", "all")?;
    let minor = if minors.len() == disks.len() { minors.get(at) } else { None };
    let minor = minor.ok_or_else(|| is_new("sh-minor all"))?;
    let one = |what: &str| match &ask(what, &format!("minor-{minor}"))?[..] {
        [line] => Ok(line.clone()),
        _ => Err(is_new(what)),
    };
    let share = match one("sh-md-idx")?.as_str() {
        "internal" => return Ok(None),
        "flexible" => 0,
        number => number.parse::<u32>().map_err(|_| is_new("sh-md-idx"))?,
    };
    Ok(Some((one("sh-md-dev")?.into(), u64::from(share) * SHARE)))
}

fn number_of(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
}

fn unknown(data: &Path, why: &str) -> FilesError {
    FilesError::Drbd(format!(
        "whether DRBD has its metadata of {} on another disk cannot be told: {}. Mend DRBD's config, or remove it with \
         the package drbd-utils",
        data.display(),
        why.trim()
    ))
}

/// The output of `drbdadm`, one line per volume; empty if DRBD is not installed or not configured.
fn configured(what: &str, of: &str) -> Result<Vec<String>, FilesError> {
    match child::ask("drbdadm", &[what.as_ref(), of.as_ref()], CONFIG_TIMEOUT) {
        // A resource that has no disk on this machine has a line, too.
        Ok(said) if said.status.success() => Ok(said.out.lines().map(str::to_owned).collect()),
        Ok(said) if ["no resources defined", "Can not open"].iter().any(|none| said.err.contains(none)) => {
            Ok(Vec::new())
        }
        Ok(said) => Err(FilesError::Drbd(said.err)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(FilesError::Drbd(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake `drbdadm` that answers as drbd-utils 9.22 does. The second resource is diskless.
    fn drbdadm(what: &str, of: &str) -> Result<Vec<String>, FilesError> {
        let lines = match (what, of) {
            ("sh-ll-dev", "all") => "/dev/a none /dev/b /dev/c /dev/d",
            ("sh-minor", "all") => "1 2 7 4 5",
            ("sh-md-idx", "minor-1") => "internal",
            ("sh-md-idx", "minor-7") => "3",
            ("sh-md-idx", "minor-4") => "flexible",
            ("sh-md-idx", "minor-5") => "new",
            ("sh-md-dev", "minor-7") => "/dev/m",
            ("sh-md-dev", "minor-4") => "/dev/n",
            _ => return Err(FilesError::Drbd("the command requires a local disk".into())),
        };
        Ok(lines.split(' ').map(str::to_owned).collect())
    }

    #[test]
    fn metadata_on_another_disk_is_where_the_config_has_it() {
        let of = |disk: &str| place_of(|line| line == disk, drbdadm);
        assert_eq!([of("/dev/a").unwrap(), of("/dev/e").unwrap()], [None, None]);
        assert_eq!(of("/dev/b").unwrap(), Some(("/dev/m".into(), 3 * SHARE)));
        assert_eq!(of("/dev/c").unwrap(), Some(("/dev/n".into(), 0)));
        assert!(of("/dev/d").is_err(), "the whole disk must not pass for content");
        let short =
            |what: &str, of: &str| if what == "sh-minor" { Ok(vec!["1".into()]) } else { drbdadm(what, of) };
        assert!(place_of(|line| line == "/dev/a", short).is_err());
    }

    #[test]
    fn a_file_was_never_drbds() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(behind(file.path()).unwrap(), None);
        assert!(read(file.path(), 0).unwrap().is_empty());
    }
}
