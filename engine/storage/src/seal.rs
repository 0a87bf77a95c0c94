//! Detects that a data object was written without blkrepl while its node was down: for example, it was mounted by the
//! UUID of the client's file system, or claimed by LVM.
//!
//! After a clean close, a hash of the beginning of the data object (the *seal*) is stored beside the metadata. The file
//! system superblocks, which every writable mount changes, lie at the beginning, or 1 MiB in if the volume is
//! partitioned. The seal names the blkrepl superblock that it belongs to, so it is void once any release has opened the
//! replica again. Writes that leave the hashed beginning unchanged are not detected; that would require reading
//! everything.
//!
//! The seal also stores identifying marks of the content, such as a file system's type and UUID, as text from the
//! caller. A mount leaves these marks unchanged, whereas reformatting the disk changes them.
//!
//! Conversely, the seal can show that an otherwise unknown disk is the replica's, because the hash still matches.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use blkrepl_core::meta::Superblock;
use blkrepl_core::types::VolumeId;
use blkrepl_core::zeroes::is_zero;

use crate::durable;
use crate::open::identity::volume_on;
use crate::open::{VolumePaths, data_path_now, superblock_of};

/// The number of bytes at the start of the data object that the seal hashes. They cover the file system superblock
/// (even that of btrfs, at 64 KiB), on the whole disk or in a first partition at 1 MiB.
const SEALED_LEN: u64 = (1 << 20) + (128 << 10);
/// Most bytes that are read of a seal file.
const TEXT_LEN_MAX: u64 = 64 << 10;

/// The result of checking the seal of a cleanly closed replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// The beginning of the data object still has the hash that was stored at the clean close.
    pub whole: bool,
    /// What identified the content at the clean close, such as a file system's type and UUID; `None` if that could not
    /// be determined.
    pub marks: Option<String>,
}

fn seal_at(paths: &VolumePaths) -> PathBuf {
    durable::with_suffix(&paths.meta, ".seal")
}

/// Stores a hash of the beginning of a closed replica's data (the *seal*), so that [`sealed`] can detect later writes
/// by other programs. A replica that was not closed cleanly gets no seal. `marks` returns the identifying marks of the
/// content at the given path, as one line.
///
/// # Errors
/// The data cannot be read, or the seal cannot be written. The replica then has no valid seal.
pub fn seal(paths: &VolumePaths, marks: impl FnOnce(&Path) -> Option<String>) -> io::Result<()> {
    let Some(superblock) = superblock_of(paths).ok().filter(|superblock| superblock.clean.is_some()) else {
        return Ok(());
    };
    // The disk's device name may have changed, and the configured name may now lead to another disk.
    let data = data_path_now(&paths.data, &superblock, &[]).map_err(io::Error::other)?;
    if !is_its_own(&data, paths) {
        return Ok(());
    }
    let marks = marks(&data).map(|marks| marks + "\n").unwrap_or_default();
    let text = text_of(&superblock, &data)? + &marks;
    durable::replace(&seal_at(paths), text.as_bytes())
}

/// Checks the data object at `data` against the replica's seal. `None` if there is no seal for this `superblock`, or
/// the data cannot be read.
#[must_use]
pub fn sealed(data: &Path, paths: &VolumePaths, superblock: &Superblock) -> Option<Sealed> {
    let text = read_seal(paths).filter(|text| text.starts_with(&name_of(superblock)))?;
    let (left, marks) = text.split_once('\n')?;
    // A read error is not reported as a broken seal. It is a disk fault, which the running replica will notice.
    let found = text_of(superblock, data).ok()?;
    Some(Sealed { whole: found.trim_end() == left, marks: marks.strip_suffix('\n').map(str::to_owned) })
}

/// True if the beginning of `data` matches the hash in the replica's seal file, and the seal names `volume`. Neither
/// the disk's identity nor the metadata is checked. The content may be out of date, so a match is no reason to trust
/// it.
#[must_use]
pub fn bears_seal(data: &Path, paths: &VolumePaths, volume: VolumeId) -> bool {
    let Some(text) = read_seal(paths).filter(|text| text.starts_with(&format!("{volume} "))) else {
        return false;
    };
    // A beginning of only zeroes proves nothing, because it matches any blank disk.
    let is_left =
        |beginning: Vec<u8>| !is_zero(&beginning) && text.contains(&format!(" {}", hash_of(&beginning)));
    beginning_of(data).is_ok_and(is_left)
}

fn read_seal(paths: &VolumePaths) -> Option<String> {
    let mut text = String::new();
    File::open(seal_at(paths)).ok()?.take(TEXT_LEN_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// True if `data` is a file, or the disk that the replica's metadata records.
fn is_its_own(data: &Path, paths: &VolumePaths) -> bool {
    let is_device = fs::metadata(data).is_ok_and(|found| found.file_type().is_block_device());
    !is_device || volume_on(data, &[(String::new(), paths.clone())]).is_some()
}

/// A text that identifies one clean close of a replica.
fn name_of(superblock: &Superblock) -> String {
    format!("{} {} {} ", superblock.volume, superblock.current, superblock.seq)
}

fn text_of(superblock: &Superblock, data: &Path) -> io::Result<String> {
    Ok(format!("{}{}", name_of(superblock), hash_of(&beginning_of(data)?)))
}

fn beginning_of(data: &Path) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    File::open(data)?.take(SEALED_LEN).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// The hash that ends the first line of a seal.
fn hash_of(beginning: &[u8]) -> String {
    format!("{}\n", blake3::hash(beginning).to_hex())
}

/// Removes the seal, if there is one.
///
/// # Errors
/// The file cannot be removed.
pub fn remove_seal(paths: &VolumePaths) -> io::Result<()> {
    durable::remove(&seal_at(paths))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use blkrepl_core::meta::CleanMark;
    use blkrepl_core::types::Epoch;

    use super::*;
    use crate::fixture::{make, paths};

    /// Applies `change` to the superblock on disk, and returns the new superblock.
    fn rewrite(paths: &VolumePaths, change: impl FnOnce(&mut Superblock)) -> Superblock {
        let mut superblock = superblock_of(paths).unwrap();
        change(&mut superblock);
        let meta = File::options().write(true).open(&paths.meta).unwrap();
        superblock.advance().iter().for_each(|(at, bytes)| meta.write_all_at(bytes, *at).unwrap());
        superblock_of(paths).unwrap()
    }

    #[test]
    fn a_seal_is_broken_by_a_write_where_superblocks_lie_and_void_once_the_replica_was_opened() {
        let dir = tempfile::tempdir().unwrap();
        drop(make(&dir, 4 << 20));
        let paths = paths(&dir);
        let marks = |_: &Path| Some("ext4 1-2".to_owned());
        let sealed = |superblock: &Superblock| sealed(&paths.data, &paths, superblock);
        let whole = |superblock: &Superblock| sealed(superblock).map(|sealed| sealed.whole);
        seal(&paths, marks).unwrap();
        assert!(!seal_at(&paths).exists(), "it was not closed cleanly");
        let clean =
            rewrite(&paths, |sb| sb.clean = Some(CleanMark { incarnation: sb.current, epoch: Epoch(1) }));
        seal(&paths, marks).unwrap();
        assert_eq!(sealed(&clean), Some(Sealed { whole: true, marks: marks(&paths.data) }));
        seal(&paths, |_| None).unwrap();
        assert_eq!(sealed(&clean), Some(Sealed { whole: true, marks: None }));
        let data = File::options().write(true).open(&paths.data).unwrap();
        data.write_all_at(&[1], SEALED_LEN).unwrap();
        assert_eq!(whole(&clean), Some(true));
        for at in [1080, (1 << 20) + 1080, (1 << 20) + (64 << 10)] {
            data.write_all_at(&[1], at).unwrap();
            assert_eq!(whole(&clean), Some(false), "{at}");
            data.write_all_at(&[0], at).unwrap();
            assert_eq!(whole(&clean), Some(true), "{at}");
        }
        data.write_all_at(&[1], 0).unwrap();
        let later = rewrite(&paths, |_| {});
        let told = whole(&later);
        assert_eq!(told, None, "whoever wrote the superblock since may have written content, too");
        remove_seal(&paths).unwrap();
        remove_seal(&paths).unwrap();
        assert_eq!(whole(&clean), None);
    }

    #[test]
    fn a_disk_that_nobody_knows_is_the_replicas_if_it_bears_what_was_left_on_it() {
        let dir = tempfile::tempdir().unwrap();
        drop(make(&dir, 4 << 20));
        let paths = paths(&dir);
        let close = || {
            let clean = |sb: &mut Superblock| {
                sb.clean = Some(CleanMark { incarnation: sb.current, epoch: Epoch(1) });
            };
            let volume = rewrite(&paths, clean).volume;
            seal(&paths, |_| None).unwrap();
            volume
        };
        let volume = close();
        assert!(!bears_seal(&paths.data, &paths, volume), "any blank disk is like that");
        let data = File::options().write(true).open(&paths.data).unwrap();
        data.write_all_at(&[1], 1080).unwrap();
        assert!(!bears_seal(&paths.data, &paths, volume));
        close();
        assert!(
            bears_seal(&paths.data, &paths, volume)
                && !bears_seal(&paths.data, &paths, VolumeId(volume.0 + 1))
        );
        fs::copy(&paths.data, dir.path().join("other")).unwrap();
        fs::remove_file(&paths.meta).unwrap();
        let elsewhere = dir.path().join("other");
        assert!(bears_seal(&elsewhere, &paths, volume));
        data.write_all_at(&[2], 1080).unwrap();
        assert!(!bears_seal(&paths.data, &paths, volume));
        remove_seal(&paths).unwrap();
        assert!(!bears_seal(&elsewhere, &paths, volume));
    }
}
