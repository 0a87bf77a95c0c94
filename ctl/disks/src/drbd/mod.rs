//! Takes disks over from DRBD and gives them back, and interprets DRBD's metadata. All functions block.
//!
//! Neither system notices the other's writes, so a disk belongs to only one of them at a time. DRBD refuses a disk
//! whose metadata lacks its magic number. The magic number is removed before a volume is created on the disk, and
//! restored after the volume is deleted. Each step is recorded first, so that it can be completed after a crash.
//!
//! ```text
//! superblock  what DRBD's metadata says (pure)
//! disk        locates, reads and writes DRBD's metadata
//! record      this node's saved copy of DRBD's superblock, and the owner of the disk
//! ```

pub mod disk;
mod record;
pub mod superblock;

use std::path::Path;

use blkrepl_core::types::VolumeId;

use crate::error::FilesError;
use crate::paths::is_same;
pub use disk::{DiskMetadata, of};
pub use record::{DiskOwner, DrbdRecord, Parting, RecordFile, SavedMetadata};
use superblock::{DrbdSuperblock, MAGIC_AT, MAGIC_LEN};
pub use superblock::{Relation, Side};

/// Takes a disk over from DRBD, if it has DRBD's metadata, for a volume whose creation may still fail. `left` is the
/// result of [`left_on`]: DRBD's metadata from before an earlier, deleted volume wrote to the disk. That metadata is
/// outdated, so [`undo`] never restores it, but a later release to DRBD can reuse it.
///
/// # Errors
/// A message that says why the disk cannot be taken.
pub fn take(
    memory: &RecordFile,
    volume: VolumeId,
    data: &Path,
    left: Option<SavedMetadata>,
) -> Result<(), FilesError> {
    if let Some(DrbdRecord { volume: other, stage: DiskOwner::Taken, kept: Some(kept) }) = memory.read()?
        && other != volume
    {
        // Refuse: there is one record per volume name, so a new record would overwrite the DRBD metadata that was saved
        // for the other volume.
        return Err(FilesError::Drbd(format!(
            "{} was taken from DRBD for another volume of this name, which was never created; `blkrepl volume release \
             VOL --to-drbd` gives it back",
            kept.data.display()
        )));
    }
    match of(data)? {
        Some(found) => take_found(memory, volume, data, &found, DiskOwner::Taken),
        // If this step is repeated, keep the existing record of the disk.
        None if memory.of(volume)?.is_some() => Ok(()),
        None if left.is_some() => memory.write(&DrbdRecord { volume, stage: DiskOwner::InUse, kept: left }),
        None => memory.forget(),
    }
}

/// Finds the saved DRBD metadata of a disk that was taken from DRBD for a volume that has since been deleted. `None`
/// unless that metadata is still on the disk, with its magic number zeroed.
pub fn left_on(dir: &Path, data: &Path, exists: impl Fn(VolumeId) -> bool) -> Option<SavedMetadata> {
    let records = RecordFile::all(dir).into_iter().filter_map(|memory| memory.read().ok()?);
    let mut all = records.filter(|record| !exists(record.volume)).filter_map(|record| record.kept);
    let mut found = all.find(|kept| {
        let device = kept.device(data);
        kept.deleted.is_some()
            && (device == data || is_same(&kept.data, data))
            && as_left(kept, device).is_some()
    })?;
    found.data = data.to_owned();
    Some(found)
}

/// Records the size of a deleted volume, because its disk may become a volume again.
///
/// # Errors
/// The record cannot be read or written.
pub(crate) fn note_deleted(memory: &RecordFile, volume: VolumeId, size: u64) -> Result<(), FilesError> {
    match memory.of(volume)? {
        Some(DrbdRecord { stage, kept: Some(mut kept), .. }) => {
            kept.deleted = Some(size);
            memory.write(&DrbdRecord { volume, stage, kept: Some(kept) })
        }
        _ => Ok(()),
    }
}

fn take_found(
    memory: &RecordFile,
    volume: VolumeId,
    data: &Path,
    found: &DiskMetadata,
    stage: DiskOwner,
) -> Result<(), FilesError> {
    memory.write(&DrbdRecord { volume, stage, kept: Some(SavedMetadata::new(data, found)) })?;
    disk::take_magic(&found.device, found.at).map_err(|error| cannot_write(&found.device, &error))
}

fn cannot_write(device: &Path, error: &std::io::Error) -> FilesError {
    FilesError::Drbd(format!("DRBD's metadata on {} cannot be changed: {error}", device.display()))
}

/// Restores DRBD's metadata on a disk that was taken for a volume whose creation failed. Returns true if a disk had
/// been taken for `volume`.
///
/// # Errors
/// Why the metadata cannot be restored.
pub fn undo(memory: &RecordFile, volume: VolumeId) -> Result<bool, FilesError> {
    let Some(DrbdRecord { stage: DiskOwner::Taken, kept: Some(kept), .. }) = memory.of(volume)? else {
        return Ok(false);
    };
    undo_on(memory, &kept, &kept.data).map(|()| true)
}

/// Restores DRBD's superblock and removes the record. `data`: the disk's current path.
fn undo_on(memory: &RecordFile, kept: &SavedMetadata, data: &Path) -> Result<(), FilesError> {
    let device = kept.device(data);
    match as_left(kept, device) {
        Some(superblock) => {
            disk::put(device, kept.at, &superblock).map_err(|error| cannot_write(device, &error))?;
        }
        None if matches!(there_again(kept, data), Ok(Some(_))) => {}
        // Keep the record: the disk may be reachable under another path.
        None => {
            let device = device.display();
            let memory = memory.path().display();
            return Err(FilesError::Drbd(format!(
                "{device} is missing, or not as it was when it was taken from DRBD, whose metadata is kept in \
                 {memory}. Connect that disk; if it is not needed, remove {memory}"
            )));
        }
    }
    memory.forget()
}

/// Like [`undo`], but finds the record by the disk `data`, even if the disk had another path when it was taken.
/// `exists` tells whether a volume exists; the disk of an existing volume is not restored.
///
/// # Errors
/// Why the metadata cannot be restored.
pub fn undo_for(dir: &Path, data: &Path, exists: impl Fn(VolumeId) -> bool) -> Result<(), FilesError> {
    for memory in RecordFile::all(dir) {
        if let Some(DrbdRecord { volume, stage: DiskOwner::Taken, kept: Some(kept) }) = memory.read()?
            && !exists(volume)
            && is_on(&kept, data)
        {
            undo_on(&memory, &kept, data)?;
        }
    }
    Ok(())
}

/// The volumes for which a disk was taken from DRBD, and whose creation may have failed.
///
/// # Errors
/// A record cannot be read.
pub fn taken_for(dir: &Path, data: &Path) -> Result<Vec<VolumeId>, FilesError> {
    let mut volumes = Vec::new();
    for memory in RecordFile::all(dir) {
        if let Some(DrbdRecord { volume, stage: DiskOwner::Taken, kept: Some(kept) }) = memory.read()?
            && is_on(&kept, data)
        {
            volumes.push(volume);
        }
    }
    Ok(volumes)
}

/// True if `kept` belongs to the disk `data`, whose path may have changed.
fn is_on(kept: &SavedMetadata, data: &Path) -> bool {
    is_same(&kept.data, data) || (kept.device(data) == data && as_left(kept, data).is_some())
}

/// Returns DRBD's metadata if a valid superblock has reappeared at the offset where blkrepl zeroed the magic number.
/// External metadata must also have the saved id, because the device's path may now lead to another disk.
fn there_again(kept: &SavedMetadata, data: &Path) -> Result<Option<DiskMetadata>, FilesError> {
    let device = kept.device(data);
    let is_it = |found: &DiskMetadata| {
        device == data || kept.superblock().is_some_and(|old| old.id() == found.superblock.id())
    };
    Ok(disk::at_place(device, kept.at)?.filter(is_it))
}

/// The saved superblock, if the disk still holds it unchanged except for the zeroed magic number.
fn as_left(kept: &SavedMetadata, device: &Path) -> Option<DrbdSuperblock> {
    let superblock = kept.superblock()?;
    let mut left = *superblock.bytes();
    left[MAGIC_AT..MAGIC_AT + MAGIC_LEN].fill(0);
    disk::read(device, kept.at).is_ok_and(|found| found == left).then_some(superblock)
}

/// Makes sure that DRBD cannot attach the disk of a replica that is about to run, by zeroing DRBD's magic number.
/// Metadata within the volume's `size` bytes is left alone, because the client may run DRBD inside the volume.
/// `claimed`: an operator declares the disk's content to be the volume's. Returns a note for the operator, if any.
///
/// # Errors
/// [`FilesError::Content`] if the disk has valid DRBD metadata again, so that DRBD may have written to it. Another
/// error if the disk is DRBD's, or if its owner cannot be determined.
pub(crate) fn keep_off(
    memory: &RecordFile,
    volume: VolumeId,
    data: &Path,
    size: u64,
    claimed: bool,
) -> Result<Option<String>, FilesError> {
    let record = memory.of(volume)?;
    let (kept, stage) = record.map_or((None, None), |record| (record.kept, Some(record.stage)));
    let shown = data.display();
    if let Some(DiskOwner::Returned(_)) = stage {
        return Err(FilesError::Unfit(format!("{shown} was given back to DRBD")));
    }
    let found = match &kept {
        // The volume has grown over DRBD's internal superblock. That offset now holds client data, so ignore it.
        Some(kept) if kept.device(data) == data && kept.at < size => Ok(None),
        Some(kept) => there_again(kept, data),
        None => disk::behind(data).map(|found| found.filter(|found| found.at >= size)),
    };
    let found = found.unwrap_or_else(|error| {
        // Treat unreadable or damaged DRBD metadata as absent: DRBD could not attach the disk with it either.
        tracing::debug!(%error, "no DRBD");
        None
    });
    match (found, stage) {
        (Some(_), Some(DiskOwner::InUse | DiskOwner::Leaving(_))) if !claimed => Err(FilesError::Content(
            format!("{shown} bears metadata of DRBD again, which may have written there"),
        )),
        (Some(found), _) => {
            take_found(memory, volume, data, &found, DiskOwner::InUse)?;
            Ok(Some(format!("{shown} was DRBD's, which cannot take it any more")))
        }
        (None, Some(DiskOwner::Taken)) => {
            let record = DrbdRecord { volume, stage: DiskOwner::InUse, kept };
            memory.write(&record).map(|()| None)
        }
        (None, _) => Ok(None),
    }
}

/// The saved DRBD metadata and its superblock, if they can still be restored. Internal metadata cannot be restored once
/// the volume has grown over it, or once the disk has grown, since DRBD looks for it at the disk's end.
fn returning<'a>(
    record: &'a DrbdRecord,
    data: &Path,
    size: u64,
) -> Option<(&'a SavedMetadata, DrbdSuperblock)> {
    let kept = record.kept.as_ref()?;
    let superblock = as_left(kept, kept.device(data))?;
    let (bitmap, _) = superblock.bitmap(kept.at)?;
    let is_found = || bitmap >= size && matches!(disk::place_behind(data), Ok(Some(at)) if at == kept.at);
    (!superblock.is_internal() || is_found()).then_some((kept, superblock))
}

/// True if growing the volume from `size` to `to` bytes extends it over DRBD's internal metadata.
pub fn is_outgrown(memory: &RecordFile, volume: VolumeId, size: u64, to: u64) -> bool {
    let kept = memory.of(volume).ok().flatten().and_then(|record| record.kept);
    let bitmap = kept.and_then(|kept| kept.superblock().filter(DrbdSuperblock::is_internal)?.bitmap(kept.at));
    bitmap.is_some_and(|(start, _)| (size..to).contains(&start))
}

/// Records that the disk of a replica of `size` bytes goes to DRBD as soon as its volume is deleted.
///
/// # Errors
/// The record cannot be read or written.
pub fn leave(
    memory: &RecordFile,
    volume: VolumeId,
    data: &Path,
    size: u64,
    parting: Parting,
) -> Result<(), FilesError> {
    let record = memory.of(volume)?;
    let kept = record.as_ref().and_then(|record| returning(record, data, size)).map(|(kept, _)| kept.clone());
    memory.write(&DrbdRecord { volume, stage: DiskOwner::Leaving(parting), kept })
}

/// Restores DRBD's metadata on the disk of a replica whose volume is deleted, so that DRBD finds all sides equal.
/// Returns false if there is no metadata to restore, so that DRBD needs new metadata. May be repeated.
///
/// # Errors
/// The disk or the record cannot be read or written.
pub fn give_back(
    memory: &RecordFile,
    volume: VolumeId,
    parting: &Parting,
    data: &Path,
    size: u64,
) -> Result<bool, FilesError> {
    let record = memory.of(volume)?;
    let back = match record.as_ref().and_then(|record| record.kept.as_ref()) {
        None => None,
        // An earlier, interrupted call has restored the metadata already.
        Some(kept) if there_again(kept, data)?.is_some() => Some(kept),
        Some(_) => record
            .as_ref()
            .and_then(|record| returning(record, data, size))
            .map(|(kept, old)| {
                let device = kept.device(data);
                let new = old.made_equal(parting.generation, size);
                // Write the superblock last: its magic number lets DRBD attach the disk.
                disk::clear_bitmap(device, kept.at, &new, size)
                    .and_then(|()| disk::put(device, kept.at, &new))
                    .map_err(|error| cannot_write(device, &error))
                    .map(|()| kept)
            })
            .transpose()?,
    };
    let kept = back.cloned();
    let returns = kept.is_some();
    memory.write(&DrbdRecord { volume, stage: DiskOwner::Returned(parting.clone()), kept }).map(|()| returns)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;

    use blkrepl_core::types::{NodeId, Reign};

    use super::superblock::tests::{used, with_id};
    use super::*;

    const LEN: u64 = 64 << 20;
    const AT: u64 = LEN - 4096;
    const SIZE: u64 = 32 << 20;
    const VOLUME: VolumeId = VolumeId(7);

    /// Creates a file that stands in for a disk with internal DRBD metadata. Also returns that metadata, because [`of`]
    /// searches only block devices.
    fn disk(dir: &Path) -> (PathBuf, DiskMetadata) {
        let device = dir.join("disk");
        let superblock = used(8, 0x21, 0x10, 0);
        let file = File::create(&device).unwrap();
        file.set_len(LEN).unwrap();
        file.write_all_at(superblock.bytes(), AT).unwrap();
        // Mark some blocks as out of sync in DRBD's bitmap.
        file.write_all_at(&[0xff; 16], superblock.bitmap(AT).unwrap().0).unwrap();
        (device.clone(), DiskMetadata { device, at: AT, superblock })
    }

    fn can_return(memory: &RecordFile, volume: VolumeId, data: &Path, size: u64) -> Result<bool, FilesError> {
        Ok(memory.of(volume)?.is_some_and(|record| returning(&record, data, size).is_some()))
    }

    fn magic(device: &Path) -> Option<DrbdSuperblock> {
        disk::at_place(device, AT).unwrap().map(|found| found.superblock)
    }

    #[test]
    fn a_disk_that_was_taken_for_nothing_is_given_back_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        assert!(!undo(&memory, VOLUME).unwrap());
        take_found(&memory, VOLUME, &device, &found, DiskOwner::Taken).unwrap();
        assert_eq!(magic(&device), None);
        undo_for(dir.path(), &dir.path().join("other"), |_| false).unwrap();
        undo_for(dir.path(), &device, |volume| volume == VOLUME).unwrap();
        assert_eq!(magic(&device), None);
        undo_for(dir.path(), &device, |_| false).unwrap();
        assert_eq!(magic(&device), Some(found.superblock.clone()));
        assert_eq!(memory.read().unwrap(), None);
        take_found(&memory, VOLUME, &device, &found, DiskOwner::InUse).unwrap();
        assert!(!undo(&memory, VOLUME).unwrap(), "the volume wrote to it");
        assert_eq!(magic(&device), None);
    }

    #[test]
    fn what_drbd_had_on_a_disk_is_not_forgotten_for_another_one() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        take_found(&memory, VOLUME, &device, &found, DiskOwner::Taken).unwrap();
        let other = VolumeId(8);
        assert!(take(&memory, other, &device, None).unwrap_err().to_string().contains("--to-drbd"));
        assert!(!undo(&memory, other).unwrap());
        // The disk gets another path, and a different disk appears at the old path.
        let away = dir.path().join("away");
        std::fs::rename(&device, &away).unwrap();
        File::create(&device).unwrap().set_len(LEN).unwrap();
        assert!(undo(&memory, VOLUME).unwrap_err().to_string().contains("vol0.drbd"));
        // The disk is given back when it is named by its new path.
        assert_eq!(taken_for(dir.path(), &away).unwrap(), vec![VOLUME]);
        undo_for(dir.path(), &away, |_| false).unwrap();
        assert_eq!((magic(&away), memory.read().unwrap()), (Some(found.superblock), None));
    }

    #[test]
    fn metadata_of_others_on_a_disk_that_got_the_name_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        let data = dir.path().join("data");
        File::create(&data).unwrap().set_len(SIZE).unwrap();
        take_found(&memory, VOLUME, &data, &found, DiskOwner::InUse).unwrap();
        let others = with_id(found.superblock.clone(), 0x2d);
        disk::put(&device, AT, &others).unwrap();
        for claimed in [false, true] {
            assert_eq!(keep_off(&memory, VOLUME, &data, SIZE, claimed).unwrap(), None);
        }
        assert_eq!(magic(&device), Some(others));
        disk::put(&device, AT, &found.superblock).unwrap();
        assert!(matches!(keep_off(&memory, VOLUME, &data, SIZE, false), Err(FilesError::Content(_))));
    }

    #[test]
    fn a_disk_of_a_deleted_volume_is_adopted_with_what_drbd_had_there() {
        let dir = tempfile::tempdir().unwrap();
        let [memory, next] = ["vol0", "vol1"].map(|name| RecordFile::new(dir.path(), name));
        let (device, found) = disk(dir.path());
        take_found(&memory, VOLUME, &device, &found, DiskOwner::InUse).unwrap();
        assert_eq!(left_on(dir.path(), &device, |_| false), None, "it was not deleted here");
        note_deleted(&memory, VOLUME, SIZE).unwrap();
        assert_eq!(left_on(dir.path(), &device, |_| true), None);
        let left = left_on(dir.path(), &device, |_| false);
        assert_eq!(left.as_ref().and_then(|left| left.deleted), Some(SIZE));
        let volume = VolumeId(8);
        take(&next, volume, &device, left).unwrap();
        assert!(!undo(&next, volume).unwrap(), "DRBD would take it for what it was");
        assert!(can_return(&next, volume, &device, SIZE).unwrap());
        disk::put(&device, AT, &found.superblock).unwrap();
        assert_eq!(left_on(dir.path(), &device, |_| false), None, "it is DRBD's");
    }

    #[test]
    fn a_disk_that_drbd_has_got_meanwhile_is_refused_until_somebody_claims_it() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        let keep_off = |claimed| keep_off(&memory, VOLUME, &device, SIZE, claimed);
        take_found(&memory, VOLUME, &device, &found, DiskOwner::Taken).unwrap();
        assert_eq!(keep_off(false).unwrap(), None);
        assert_eq!(memory.read().unwrap().unwrap().stage, DiskOwner::InUse);
        assert_eq!(keep_off(false).unwrap(), None);
        disk::put(&device, AT, &found.superblock).unwrap();
        for _ in 0..2 {
            assert!(
                matches!(keep_off(false), Err(FilesError::Content(why)) if why.contains("of DRBD again"))
            );
        }
        assert!(keep_off(true).unwrap().is_some_and(|note| note.contains("was DRBD's")));
        assert_eq!((magic(&device), keep_off(false).unwrap()), (None, None));
    }

    #[test]
    fn what_a_client_runs_in_its_volume_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        take_found(&memory, VOLUME, &device, &found, DiskOwner::Taken).unwrap();
        // The volume is as large as the disk, and its client has made DRBD's metadata at its end.
        disk::put(&device, AT, &found.superblock).unwrap();
        for claimed in [false, true] {
            assert_eq!(keep_off(&memory, VOLUME, &device, LEN, claimed).unwrap(), None);
        }
        assert_eq!(magic(&device), Some(found.superblock));
        assert_eq!(memory.read().unwrap().unwrap().stage, DiskOwner::InUse);
    }

    #[test]
    fn both_sides_go_back_equal_and_with_nothing_marked() {
        let parting = Parting { generation: 0x300, reign: Reign(4), nodes: vec![NodeId(1), NodeId(2)] };
        let sides = [0x21, 0x10].map(|current| {
            let dir = tempfile::tempdir().unwrap();
            let memory = RecordFile::new(dir.path(), "vol0");
            let (device, found) = disk(dir.path());
            let found = DiskMetadata { superblock: used(8, current, 0, 0), ..found };
            disk::put(&device, AT, &found.superblock).unwrap();
            take_found(&memory, VOLUME, &device, &found, DiskOwner::InUse).unwrap();
            assert!(can_return(&memory, VOLUME, &device, SIZE).unwrap());
            assert!(!can_return(&memory, VOLUME, &device, AT - 4096).unwrap(), "it has grown");
            let outgrown = |to| is_outgrown(&memory, VOLUME, SIZE, to);
            assert_eq!([outgrown(SIZE + 4096), outgrown(AT)], [false, true]);
            let disk = File::options().write(true).open(&device).unwrap();
            disk.set_len(LEN + 8192).unwrap();
            assert!(!can_return(&memory, VOLUME, &device, SIZE).unwrap(), "DRBD looks at the end");
            disk.set_len(LEN).unwrap();
            leave(&memory, VOLUME, &device, SIZE, parting.clone()).unwrap();
            assert_eq!(magic(&device), None, "the volume may still be served");
            let goes = |reign| memory.is_leaving(VOLUME, Some(Reign(reign)));
            assert_eq!([goes(4), goes(5)], [true, false], "it was served again");
            for _ in 0..2 {
                assert!(give_back(&memory, VOLUME, &parting, &device, SIZE).unwrap());
            }
            assert!(memory.is_leaving(VOLUME, None));
            let back = magic(&device).unwrap();
            let mut bitmap = [1; 4096];
            File::open(&device).unwrap().read_exact_at(&mut bitmap, back.bitmap(AT).unwrap().0).unwrap();
            assert_eq!(bitmap, [0; 4096]);
            assert_eq!(back.content_len(AT), Ok(Some(SIZE)));
            let denied = keep_off(&memory, VOLUME, &device, SIZE, true);
            assert!(matches!(denied, Err(FilesError::Unfit(_))), "it is DRBD's");
            back.side()
        });
        assert_eq!(sides[0].relation_of(&sides[1]), Relation::Equal);
        assert_eq!(sides[0].current, Some(0x300));
    }

    #[test]
    fn metadata_that_was_overwritten_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let memory = RecordFile::new(dir.path(), "vol0");
        let (device, found) = disk(dir.path());
        take_found(&memory, VOLUME, &device, &found, DiskOwner::InUse).unwrap();
        let parting = Parting { generation: 0x300, reign: Reign(4), nodes: vec![NodeId(1)] };
        leave(&memory, VOLUME, &device, SIZE, parting.clone()).unwrap();
        File::options().write(true).open(&device).unwrap().write_all_at(&[1], AT).unwrap();
        assert!(!give_back(&memory, VOLUME, &parting, &device, SIZE).unwrap(), "DRBD needs new metadata");
        assert_eq!(memory.read().unwrap().unwrap().kept, None);
        assert_eq!(magic(&device), None);
        std::fs::write(dir.path().join("vol0.drbd"), "{").unwrap();
        assert!(memory.read().unwrap_err().to_string().contains("vol0.drbd cannot be read"));
    }
}
