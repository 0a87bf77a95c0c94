//! Determines the size of a volume that adopts a file or disk: the whole size, or the size that DRBD or an earlier
//! volume used. A volume consists of whole blocks, so a partial block at the end of a disk is left out, but only if the
//! disk's file system does not reach into that block.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use blkrepl_core::types::BLOCK_SIZE_DEFAULT;
use serde::{Deserialize, Serialize};

use crate::error::FilesError;
use crate::{drbd, file_users, inspect};

const BLOCK: u64 = BLOCK_SIZE_DEFAULT as u64;
/// The major number of DRBD's devices.
const DRBD: u32 = 147;

/// The measurements of a volume to adopt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedSize {
    /// The volume's size in bytes, a whole number of blocks.
    pub size: u64,
    /// Bytes after the end of the volume, which no file system uses.
    pub left_out: u64,
    /// The largest logical block size with which a mapped device can still use the content (file system, partitions).
    pub block_size: u32,
}

/// Measures a file or disk that is not in use. `left`: the size of a deleted volume that was on this disk, if DRBD's
/// leftover metadata still lies beyond that volume's end. This call blocks.
///
/// # Errors
/// The file or disk is in use, or cannot become a volume as it is. The message says what to do.
pub fn measure(data: &Path, left: Option<u64>) -> Result<AdoptedSize, FilesError> {
    let shown = data.display();
    let found = match fs::metadata(data) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            inspect::is_no_device(data)?;
            return Err(FilesError::Unfit(format!(
                "there is no {shown}; name a file or disk that exists on that node"
            )));
        }
        Err(error) => return Err(FilesError::Unfit(format!("{shown} cannot be examined: {error}"))),
    };
    if found.file_type().is_block_device() {
        return measure_disk(data, left);
    }
    if !found.is_file() {
        return Err(FilesError::Unfit(format!("{shown} is neither a file nor a block device")));
    }
    if let Some(user) = file_users::user_of(data) {
        return Err(FilesError::Unfit(format!("{shown} is in use: {user}")));
    }
    let len = found.len();
    let end = len.saturating_sub(BLOCK) / BLOCK * BLOCK;
    if drbd::disk::at_place(data, end)?.is_some() {
        return Err(FilesError::Unfit(format!(
            "{shown} is the image of a disk of DRBD's; `losetup --find --show {shown}` makes a disk of it"
        )));
    }
    match len % BLOCK {
        0 => {
            let beginning = File::open(data).and_then(|mut file| beginning_of(&mut file));
            let beginning =
                beginning.map_err(|error| FilesError::Unfit(format!("{shown} cannot be read: {error}")))?;
            Ok(AdoptedSize { size: len, left_out: 0, block_size: block_size_by(&beginning) })
        }
        odd => Err(FilesError::Unfit(format!(
            "{shown} has {len} bytes, and a volume has whole blocks of {BLOCK}; `truncate --size=%{BLOCK} {shown}` \
             adds {} zeroes at its end",
            BLOCK - odd
        ))),
    }
}

fn measure_disk(data: &Path, left: Option<u64>) -> Result<AdoptedSize, FilesError> {
    let shown = data.display();
    if fs::metadata(data).is_ok_and(|found| rustix::fs::major(found.rdev()) == DRBD) {
        return Err(FilesError::Unfit(format!(
            "{shown} is DRBD's device; name the disk below it, which `drbdadm sh-ll-dev RESOURCE` tells"
        )));
    }
    let mut disk = inspect::hold(data)?;
    let cannot_read = |error: io::Error| FilesError::Unfit(format!("{shown} cannot be read: {error}"));
    let beginning = beginning_of(&mut disk).map_err(cannot_read)?;
    let mut len = disk.seek(SeekFrom::End(0)).map_err(cannot_read)?;
    if let Some(found) = drbd::of(data)? {
        let agreed = found.superblock.content_len(found.at);
        let agreed = agreed.map_err(|what| {
            FilesError::Unfit(format!("DRBD's metadata for {shown} is damaged: it tells of {what}"))
        })?;
        if agreed.is_some_and(|agreed| agreed > len) {
            return Err(FilesError::Unfit(format!(
                "{shown} has {len} bytes, and was larger when DRBD had it; extend it again"
            )));
        }
        len = agreed.unwrap_or(len);
    } else if let Some(left) = left {
        len = without_rest(len, left, &beginning);
    }
    let left_out = len % BLOCK;
    let size = len - left_out;
    if left_out > 0 && end_by(&beginning).is_none_or(|end| end > size) {
        return Err(FilesError::Unfit(format!(
            "{shown} has {len} bytes, and a volume has whole blocks of {BLOCK}: its client would lose the last \
             {left_out} bytes, and no ext4 or XFS on it says that they are not needed. Copy it to a disk with whole \
             blocks"
        )));
    }
    Ok(AdoptedSize { size, left_out, block_size: block_size_by(&beginning) })
}

/// The volume size for a disk of `len` bytes on which an earlier volume had `left` bytes. That is `left` if the disk's
/// file system ends within `left` bytes. Otherwise it is `len`, because the whole disk may have been used since.
fn without_rest(len: u64, left: u64, beginning: &[u8]) -> u64 {
    if end_by(beginning).is_some_and(|end| end <= left) { len.min(left) } else { len }
}

fn beginning_of(disk: &mut File) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    disk.rewind()?;
    disk.take(4096).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// The largest device block size that suits the content. A file system cannot be mounted from a device with larger
/// blocks than its own, and a partition table is not found on such a device.
fn block_size_by(beginning: &[u8]) -> u32 {
    let found = if beginning.starts_with(b"XFSB") {
        beginning.get(102..104).map(|bytes| u32::from(u16::from_be_bytes([bytes[0], bytes[1]])))
    } else if beginning.get(1080..1082) == Some(&[0x53, 0xef]) {
        beginning.get(1048).filter(|shift| **shift <= 6).map(|shift| 1024 << shift)
    } else {
        (beginning.get(510..512) == Some(&[0x55, 0xaa])).then_some(512)
    };
    found.filter(|size| [512, 1024, 2048].contains(size)).unwrap_or(BLOCK_SIZE_DEFAULT)
}

/// The end offset of the file system at the start of a disk, if it is ext2, ext3, ext4 or XFS.
fn end_by(beginning: &[u8]) -> Option<u64> {
    let at = |at: usize| beginning.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
    let little = |place| at(place).map(u32::from_le_bytes);
    let big = |place| at(place).map(|bytes: [u8; 4]| u64::from(u32::from_be_bytes(bytes)));
    if beginning.starts_with(b"XFSB") {
        let blocks = big(8)? << 32 | big(12)?;
        return big(4).filter(|len| (512..=65536).contains(len)).and_then(|len| blocks.checked_mul(len));
    }
    // ext2, ext3 and ext4.
    const SUPERBLOCK: usize = 1024;
    const HAS_64_BITS: u32 = 0x80;
    if beginning.get(SUPERBLOCK + 56..SUPERBLOCK + 58)? != [0x53, 0xef] {
        return None;
    }
    let more = if little(SUPERBLOCK + 96)? & HAS_64_BITS != 0 { little(SUPERBLOCK + 336)? } else { 0 };
    let blocks = u64::from(more) << 32 | u64::from(little(SUPERBLOCK + 4)?);
    little(SUPERBLOCK + 24).filter(|shift| *shift <= 6).and_then(|shift| blocks.checked_mul(1024 << shift))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_taken_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        assert!(measure(&path, None).unwrap_err().to_string().contains("there is no"));
        let file = File::create(&path).unwrap();
        file.set_len(8192).unwrap();
        assert!(measure(&path, None).is_ok(), "this process has it open");
        drop(file);
        assert_eq!(measure(&path, None).unwrap(), AdoptedSize { size: 8192, left_out: 0, block_size: 4096 });
        File::options().write(true).open(&path).unwrap().set_len(8193).unwrap();
        let reason = measure(&path, None).unwrap_err();
        assert!(
            reason.to_string().contains("truncate --size=%4096")
                && reason.to_string().contains("adds 4095 zeroes"),
            "{reason}"
        );
        assert!(measure(dir.path(), None).unwrap_err().to_string().contains("neither a file"));
        assert!(
            measure(Path::new("/dev/blkrepl-none"), None)
                .unwrap_err()
                .to_string()
                .contains("there is no device")
        );
    }

    #[test]
    fn a_file_system_says_where_it_ends() {
        // Each fixture is the beginning of a file of that size after `mkfs.ext4 -b BLOCK` (e2fsprogs 1.47).
        for (size, block, beginning) in [
            (7 << 20, 1024, include_bytes!("size/ext4-7340032-1024.bin")),
            ((7 << 20) + 3072, 1024, include_bytes!("size/ext4-7343104-1024.bin")),
            ((7 << 20) + 3072, 4096, include_bytes!("size/ext4-7343104-4096.bin")),
        ] {
            // mkfs rounds the size down to a multiple of 4096 bytes.
            assert_eq!(end_by(beginning), Some(size / 4096 * 4096));
            assert_eq!(block_size_by(beginning), block);
        }
        let xfs = [&b"XFSB"[..], &4096_u32.to_be_bytes(), &5000_u64.to_be_bytes()].concat();
        assert_eq!(end_by(&xfs), Some(4096 * 5000));
        let rest = |left, beginning| without_rest(4096 * 9000, left, beginning);
        assert_eq!(rest(4096 * 6000, &xfs), 4096 * 6000);
        assert_eq!([rest(4096 * 4000, &xfs), rest(4096 * 6000, b"other")], [4096 * 9000; 2]);
        let mut wrong = vec![0xff; 2048];
        wrong[1080..1082].copy_from_slice(&[0x53, 0xef]);
        for bytes in [&[][..], b"XFSB", &[0; 4096], &wrong, &[&b"XFSB"[..], &[0; 12]].concat()] {
            assert_eq!(end_by(bytes), None);
        }
    }

    #[test]
    fn content_of_a_disk_with_small_sectors_needs_small_blocks() {
        let with = |at: usize, bytes: &[u8]| {
            let mut beginning = vec![0; 4096];
            beginning[at..at + bytes.len()].copy_from_slice(bytes);
            beginning
        };
        assert_eq!(block_size_by(&with(510, &[0x55, 0xaa])), 512, "a partition table");
        let mut xfs = with(0, b"XFSB");
        for (sector, expected) in [(512_u16, 512), (4096, 4096), (7, 4096)] {
            xfs[102..104].copy_from_slice(&sector.to_be_bytes());
            assert_eq!(block_size_by(&xfs), expected);
        }
        for bytes in [&[][..], b"XFSB", &[0; 4096]] {
            assert_eq!(block_size_by(bytes), 4096);
        }
    }
}
