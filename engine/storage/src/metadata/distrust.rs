//! Records in the metadata that the content of a data object cannot be trusted, so that all blocks are compared.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use blkrepl_core::meta::{Image, Superblock};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Epoch, ReplicaSlot};

use super::create::{create, write_image};
use crate::durable;
use crate::open::error::{OpenError, failed};
use crate::open::{OpenVolume, VolumePaths, identity_of};

/// Sets every bit of the intent map of a replica that another program has written to, so that all regions are compared,
/// as after a crash with writes in flight everywhere [R3]. The replica stays a member: if all replicas were written to,
/// one of them still has to become primary.
///
/// # Errors
/// The intent map cannot be written.
pub fn mark_for_comparison(volume: &mut OpenVolume) -> io::Result<()> {
    let OpenVolume { files, image, .. } = volume;
    // Clear the clean mark and the boot id, so that a failover prefers any other member if all members have restarted
    // [R6].
    if !mutated(Mutation::ForeignWriteStaysClean) {
        image.superblock.clean = None;
        image.superblock.os_boot = 0;
    }
    // The snapshots read from the data object what no write has changed, and the other program has copied
    // nothing [P15].
    if !mutated(Mutation::P15) {
        image.forget_store();
    }
    image.intent.set_all();
    // The intent map must be durable before the next superblock write, which invalidates the seal.
    if !mutated(Mutation::ForeignWriteForgotten) {
        write_intent_map(image, &files.meta.path)?;
    }
    files.writes.store(image.writes(), Ordering::Relaxed);
    Ok(())
}

/// Writes the whole intent map durably. Opens the file again, because the volume's descriptor may have O_DIRECT and the
/// buffers are not aligned.
fn write_intent_map(image: &mut Image, meta: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(meta)?;
    for group in 0..image.intent.groups() {
        let (at, bytes) = image.intent.encode_group(group);
        file.write_all_at(&bytes, at)?;
    }
    file.sync_all()
}

/// New metadata that treats the content of an existing data object as unknown. It lies in a temporary file beside the
/// old metadata until [`Self::install`] replaces the old metadata with it.
#[derive(Debug)]
#[must_use]
pub struct StagedMetadata {
    staged: PathBuf,
    destination: PathBuf,
}

impl StagedMetadata {
    /// Writes the new metadata to the temporary file. The arguments are those of [`create`].
    ///
    /// # Errors
    /// [`OpenError`]; the replica's data and metadata are unchanged then.
    pub fn create(
        paths: &VolumePaths,
        superblock: Superblock,
        others: &[(ReplicaSlot, Epoch)],
        lock_wait: Duration,
    ) -> Result<Self, OpenError> {
        let beside = |suffix| durable::with_suffix(&paths.meta, suffix);
        let staged = beside(".doubt");
        let stand_in = beside(".none");
        // New metadata always treats the content of a device as unknown. For a file, create the metadata for an empty
        // stand-in file. The real data file has another identity, so the next open treats its content as unknown [R15].
        let is_device = fs::metadata(&paths.data).is_ok_and(|found| found.file_type().is_block_device());
        let data = if is_device { paths.data.clone() } else { stand_in.clone() };
        remove_if_there(&staged)?;
        remove_if_there(&stand_in)?;
        let temporary = VolumePaths { data, meta: staged.clone() };
        let OpenVolume { files, mut image, .. } = create(&temporary, superblock, others, false, lock_wait)?;
        drop(files);
        if mutated(Mutation::KeptDataTrusted) {
            record_data_object(&mut image, &paths.data, &staged).map_err(failed("writing", &staged))?;
        }
        remove_if_there(&stand_in)?;
        Ok(Self { staged, destination: paths.meta.clone() })
    }

    /// Replaces the old metadata, atomically and durably.
    ///
    /// # Errors
    /// An error of the file system. Either the old or the new metadata is in place then.
    pub fn install(self) -> io::Result<()> {
        durable::rename(&self.staged, &self.destination)
    }
}

/// The deliberate fault [`Mutation::KeptDataTrusted`]: records the real data file's identity in metadata that assumes
/// an all-zero file.
fn record_data_object(image: &mut Image, data: &Path, meta: &Path) -> io::Result<()> {
    image.superblock.identity = identity_of(&File::open(data)?)?;
    write_image(&File::options().write(true).open(meta)?, image)
}

fn remove_if_there(path: &Path) -> Result<(), OpenError> {
    durable::remove(path).map_err(|source| OpenError::Remove { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use blkrepl_core::meta::CleanMark;
    use blkrepl_core::wire::BaseContent;

    use super::*;
    use crate::fixture::{SIZE, geometry, made, paths, reopen, superblock};

    #[test]
    fn r3_after_a_foreign_write_every_region_is_marked_durably() {
        let dir = made();
        let mut volume = reopen(&dir).unwrap();
        assert_eq!(volume.image.intent.count(), 0);
        mark_for_comparison(&mut volume).unwrap();
        let regions = SIZE / u64::from(geometry(SIZE).region_size());
        assert_eq!(volume.image.intent.count(), regions);
        let counted = volume.files.writes.load(Ordering::Relaxed);
        drop(volume);
        let image = reopen(&dir).unwrap().image;
        assert_eq!((image.intent.count(), image.damaged_pages), (regions, 0));
        assert_eq!(image.writes(), counted);
    }

    #[test]
    fn r6_after_a_foreign_write_a_member_is_the_last_choice() {
        let dir = made();
        let mut volume = reopen(&dir).unwrap();
        let incarnation = volume.image.superblock.current;
        volume.image.superblock.clean = Some(CleanMark { incarnation, epoch: Epoch(1) });
        volume.image.superblock.os_boot = 7;
        mark_for_comparison(&mut volume).unwrap();
        let Superblock { member, clean, os_boot, .. } = volume.image.superblock;
        assert_eq!((member, clean, os_boot), (Some(incarnation), None, 0));
    }

    #[test]
    fn r15_new_metadata_for_a_kept_data_file_knows_nothing_of_its_content() {
        let dir = made();
        let paths = paths(&dir);
        File::options().write(true).open(&paths.data).unwrap().write_all_at(b"kept", 0).unwrap();
        let others = [(ReplicaSlot(1), Epoch(0))];
        let staged = StagedMetadata::create(&paths, superblock(geometry(SIZE)), &others, Duration::ZERO);
        assert!(!reopen(&dir).unwrap().identity_changed, "the old metadata is still in place");
        staged.unwrap().install().unwrap();
        let superblock = reopen(&dir).unwrap().image.superblock;
        assert_eq!((superblock.base, superblock.member), (BaseContent::Unknown, None));
        assert!(fs::read(&paths.data).unwrap().starts_with(b"kept"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "no temporary file is left");
    }
}
