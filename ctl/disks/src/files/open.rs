//! Opens or creates the files of a replica of a committed volume, and starts the replica on them.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::meta::Superblock;
use blkrepl_core::replica::{Boot, Replica, SumsContext};
use blkrepl_core::types::{ConfigView, Epoch, Member, Nanos, ReplicaSlot, Written};
use blkrepl_core::wire::BaseContent;
use blkrepl_reactor::{ReactorError, ReactorOptions, VolumeHandle};
use blkrepl_storage::{
    Expected, HeldFiles, LOCK_WAIT_DEFAULT, NewReplica, NodeKnowledge, OpenVolume, Sealed, StagedMetadata,
    StoreAway, StoreBacking, StoreNeed, durable,
};

use super::check::{check_present, foreign_content};
use super::properties::DiskProperties;
use crate::drbd;
use crate::error::FilesError;
use crate::inspect;
use crate::paths::is_block_device;
use crate::place::write_count::{HooksWithWriteCount, WriteCount};
use crate::place::{Neighbours, Place};

/// The volume, node and cluster state that a replica's files are checked against when they are opened.
pub struct ReplicaContext<'a> {
    /// The committed config.
    pub view: &'a ConfigView,
    /// This node's id and incarnation.
    pub me: Member,
    /// Boot id of the operating system.
    pub os_boot: u128,
    /// The other volumes with a replica here.
    pub neighbours: Neighbours,
    /// An operator declares the disk's content to be the volume's. This counts only if no other replica is in sync.
    pub claimed: bool,
    /// How often the metadata was written, according to the cluster state [R29].
    pub noted: Option<Written>,
}

/// Files that are open and locked.
pub struct OpenReplica {
    name: String,
    volume: OpenVolume,
    /// The number of durable writes of the metadata.
    pub write_count: Arc<WriteCount>,
    /// Notes for the operator about the state in which the files were found.
    pub notes: Vec<String>,
    /// The properties of the underlying storage that are advertised to NBD clients.
    pub nature: DiskProperties,
}

impl OpenReplica {
    /// Says where the replica's snapshot space lies, and opens it.
    ///
    /// # Errors
    /// See [`OpenVolume::attach_store`].
    pub fn attach_store(
        &mut self,
        backing: Arc<dyn StoreBacking>,
        need: StoreNeed,
    ) -> Result<bool, StoreAway> {
        self.volume.attach_store(backing, need)
    }

    /// Which files are open. Call it after [`Self::attach_store`].
    pub fn held_files(&self) -> HeldFiles {
        HeldFiles::of(&self.volume.files)
    }

    fn new(
        place: &Place,
        wanted: &ReplicaContext<'_>,
        volume: OpenVolume,
        notes: Vec<String>,
        nature: DiskProperties,
    ) -> Self {
        let file = place.write_count.clone();
        let boot = wanted.me.incarnation.boot;
        let write_count = Arc::new(WriteCount::new(file, wanted.view.volume, boot, volume.files.writes()));
        Self { name: place.name.clone(), volume, write_count, notes, nature }
    }
}

/// Opens the replica's files, or creates them if neither exists. Refuses a disk that holds foreign content.
///
/// # Errors
/// [`FilesError`].
pub fn open_or_create(place: &Place, wanted: &ReplicaContext<'_>) -> Result<OpenReplica, FilesError> {
    wanted.view.slot(wanted.me.node).ok_or(FilesError::NotHere)?;
    place.check_agreed()?;
    place.check_section(&wanted.neighbours)?;
    let there = |path: &Path| path.symlink_metadata().is_ok();
    let data_is_device = is_block_device(&place.paths.data);
    if !there(&place.paths.meta) && (!there(&place.paths.data) || data_is_device) {
        check_blank(&place.paths.data, place, wanted)?;
        return create(place, wanted);
    }
    match open(place, wanted) {
        Ok(opened) => {
            let volume = &opened.volume;
            let sealed =
                blkrepl_storage::sealed(volume.files.data_path(), &place.paths, &volume.image.superblock);
            if is_anothers(&opened.volume, sealed.as_ref()) {
                check_blank(opened.volume.files.data_path(), place, wanted)?;
            }
            let opened = doubt_if_touched(opened, place, sealed)?;
            keep_drbd_off(opened, place, wanted, is_claimed(wanted))
        }
        // An empty data file without metadata is left from an interrupted creation, which writes the metadata file
        // last: create the files again. A data file with content is refused by the next arm.
        Err(blkrepl_storage::OpenError::Missing { part: blkrepl_storage::ReplicaFile::Meta, .. })
            if blkrepl_storage::holds_nothing(&place.paths.data) =>
        {
            create(place, wanted)
        }
        Err(error) => Err(error.into()),
    }
}

fn open(place: &Place, wanted: &ReplicaContext<'_>) -> Result<OpenReplica, blkrepl_storage::OpenError> {
    let expected = Expected {
        // Do not check the cluster id: a cluster recovery changes it but keeps the content. The lineage is checked
        // instead.
        cluster: None,
        volume: wanted.view.volume,
        node: wanted.me.node,
        geometry: wanted.view.geometry,
        other_slots: others(wanted).into_iter().map(|(slot, _)| slot).collect(),
    };
    let written = place.write_count.read(wanted.view.volume).into_iter().chain(wanted.noted).collect();
    // A file, unlike a disk, keeps its name, so it cannot be mistaken for another volume's.
    let others = if place.paths.data.is_file() { Vec::new() } else { inspect::places(&wanted.neighbours) };
    let known = NodeKnowledge { others, written };
    let volume = blkrepl_storage::open_knowing(&place.paths, &expected, &known, LOCK_WAIT_DEFAULT)?;
    // Only a changed disk path gets a note here. The core reports anomalies of the metadata itself, as events.
    let config = &place.paths.data;
    let data = volume.files.data_path();
    let moved = (config != data).then(|| {
        let config = config.display();
        let data = data.display();
        format!("the disk of this replica is {data} now; {config}, which node.toml names, is another disk")
    });
    let nature = DiskProperties::of(data);
    let notes = moved.into_iter().collect();
    Ok(OpenReplica::new(place, wanted, volume, notes, nature))
}

/// If the seal shows that another program wrote to the replica while its node was down, marks all of it for comparison.
fn doubt_if_touched(
    mut opened: OpenReplica,
    place: &Place,
    sealed: Option<Sealed>,
) -> Result<OpenReplica, FilesError> {
    let volume = &mut opened.volume;
    let nothing_known = volume.identity_changed || volume.reverted;
    if nothing_known || sealed.is_none_or(|sealed| sealed.whole) {
        return Ok(opened);
    }
    doubt(volume, place)?;
    let data = place.paths.data.display();
    let has_checksums = volume.image.superblock.sums.is_used();
    let rule = if has_checksums { "the checksums decide" } else { "the primary's content counts" };
    opened.notes.push(format!(
        "{data} was written to while the node was down, past the replication. All of it is compared, and where \
         replicas differ {rule}"
    ));
    Ok(opened)
}

fn doubt(volume: &mut OpenVolume, place: &Place) -> Result<(), FilesError> {
    blkrepl_storage::mark_for_comparison(volume)
        .map_err(|source| FilesError::Replace { path: place.paths.meta.clone(), source })
}

/// Makes sure that DRBD cannot attach the disk of a replica that is about to run. If DRBD may have written to the disk
/// meanwhile, this fails unless `claimed`. Before it fails, it marks the whole replica for comparison, so that DRBD's
/// writes are found later even if DRBD's metadata is gone by then.
fn keep_drbd_off(
    mut opened: OpenReplica,
    place: &Place,
    wanted: &ReplicaContext<'_>,
    claimed: bool,
) -> Result<OpenReplica, FilesError> {
    let volume = wanted.view.volume;
    let size = wanted.view.geometry.size();
    match drbd::keep_off(&place.drbd, volume, opened.volume.files.data_path(), size, claimed) {
        Ok(note) => {
            opened.notes.extend(note);
            Ok(opened)
        }
        Err(FilesError::Content(why)) => {
            doubt(&mut opened.volume, place)?;
            Err(FilesError::Content(why))
        }
        Err(error) => Err(error),
    }
}

/// Opens a replica with its existing data, but with new metadata that trusts none of that data. The resync then
/// compares every block with the primary's, and copies only the blocks that differ.
///
/// # Errors
/// [`FilesError`]. Either the old or the new metadata is in place then.
pub fn open_doubted(place: &Place, wanted: &ReplicaContext<'_>) -> Result<OpenReplica, FilesError> {
    check_present(place)?;
    inspect::check_free(place, &wanted.neighbours)?;
    if !is_block_device(&place.paths.data) {
        blkrepl_storage::fit_data(&place.paths.data, wanted.view.geometry.size(), LOCK_WAIT_DEFAULT)?;
    }
    let superblock = new_superblock(wanted)?;
    let staged = StagedMetadata::create(&place.paths, superblock, &others(wanted), LOCK_WAIT_DEFAULT)?;
    place.forget()?;
    place.agree()?;
    staged.install().map_err(|source| FilesError::Replace { path: place.paths.meta.clone(), source })?;
    keep_drbd_off(open(place, wanted)?, place, wanted, true)
}

/// True if the disk may hold foreign content, which is so in three cases:
/// - The disk is not the one that the metadata describes.
/// - The disk has received no data of the volume yet, and no seal shows that it is unchanged.
/// - The disk's signatures have changed since the node stopped, for example by `mkfs`.
fn is_anothers(volume: &OpenVolume, sealed: Option<&Sealed>) -> bool {
    let got_nothing = matches!(
        volume.image.superblock,
        Superblock { member: None, inconsistent: None, base: BaseContent::Unknown, .. }
    );
    match sealed {
        _ if volume.identity_changed => true,
        // A rolled-back disk holds earlier content of this volume, which is not foreign.
        _ if volume.reverted => false,
        Some(sealed) if sealed.whole => false,
        _ if got_nothing => true,
        // Compare the signatures with those in the seal: `mkfs` changes them, but a mere mount does not.
        Some(Sealed { marks: Some(left), .. }) => {
            inspect::marks_of_device(volume.files.data_path()).is_some_and(|found| found != *left)
        }
        _ => false,
    }
}

/// Seals a closed replica, so that its next start detects changes made in the meantime.
///
/// # Errors
/// As [`blkrepl_storage::seal`].
pub fn seal(place: &Place) -> io::Result<()> {
    blkrepl_storage::seal(&place.paths, inspect::marks_of_device)?;
    // The volume may have been deleted meanwhile.
    if place.paths.meta.try_exists()? { Ok(()) } else { blkrepl_storage::remove_seal(&place.paths) }
}

/// Fails if the replica's paths belong to another volume, or if the block device `data` holds content that may still be
/// needed. The content is not checked if [`is_claimed`] is true.
fn check_blank(data: &Path, place: &Place, wanted: &ReplicaContext<'_>) -> Result<(), FilesError> {
    inspect::check_free(place, &wanted.neighbours)?;
    if is_claimed(wanted) {
        return Ok(());
    }
    match foreign_content(data, place, wanted.view.volume) {
        Ok(None) => Ok(()),
        Ok(Some(content)) => Err(FilesError::Content(content)),
        Err(unknown) => Err(FilesError::Content(unknown.to_string())),
    }
}

/// True if an operator declares the disk's content to be the volume's, and no other replica is in sync.
fn is_claimed(wanted: &ReplicaContext<'_>) -> bool {
    wanted.claimed && wanted.view.in_sync.iter().all(|member| member.node == wanted.me.node)
}

/// Creates the files of a replica that is not in the in-sync set. A new data file reads as zeroes; the content of a
/// block device counts as unknown.
///
/// # Errors
/// [`FilesError`].
pub fn create(place: &Place, wanted: &ReplicaContext<'_>) -> Result<OpenReplica, FilesError> {
    make(place, wanted, false)
}

/// Like [`create`], on a block device that is known to read as zeroes.
///
/// # Errors
/// [`FilesError`].
pub fn create_on_zeroes(place: &Place, wanted: &ReplicaContext<'_>) -> Result<OpenReplica, FilesError> {
    make(place, wanted, true)
}

fn make(place: &Place, wanted: &ReplicaContext<'_>, is_zeroed: bool) -> Result<OpenReplica, FilesError> {
    let superblock = new_superblock(wanted)?;
    inspect::check_free(place, &wanted.neighbours)?;
    make_directories(place)?;
    place.forget()?;
    place.agree()?;
    // A new replica holds no write that another replica could lack.
    let volume = if is_zeroed {
        blkrepl_storage::create_on_zeroes(&place.paths, superblock, &others(wanted), LOCK_WAIT_DEFAULT)?
    } else {
        blkrepl_storage::create(&place.paths, superblock, &others(wanted), true, LOCK_WAIT_DEFAULT)?
    };
    let mut notes = vec![format!("new files for the replica: {}", place.paths.data.display())];
    let lost = wanted.view.replica(wanted.me.node).is_some_and(|r| r.last_member.is_some());
    if lost {
        notes
            .push("this node held a replica before and its files are gone: everything is copied".to_string());
    }
    let opened = OpenReplica::new(place, wanted, volume, notes, DiskProperties::of(&place.paths.data));
    keep_drbd_off(opened, place, wanted, true)
}

fn new_superblock(wanted: &ReplicaContext<'_>) -> Result<Superblock, FilesError> {
    let ReplicaContext { view, me, os_boot, .. } = *wanted;
    let slot = view.slot(me.node).ok_or(FilesError::NotHere)?;
    let ConfigView { cluster, volume, geometry, lineage, .. } = *view;
    Ok(NewReplica { cluster, volume, geometry, lineage, slot, me, os_boot }.superblock_of_non_member())
}

/// What a starting replica gets from its node.
pub struct NodeContext {
    /// This node's id and incarnation.
    pub me: Member,
    /// Boot id of the operating system.
    pub os_boot: u128,
    /// The reason, if this replica has already failed since the node started.
    pub failed: Option<String>,
    /// After how long an idle client connection is closed.
    pub idle_max: Option<Duration>,
    /// See [`Boot::intent_keep`].
    pub intent_keep: Duration,
    /// What checksums need. [`start`] adds the replica's recent map.
    pub sums: SumsContext,
}

/// Starts the replica on the opened files, after [`OpenReplica::attach_store`].
///
/// # Errors
/// [`ReactorError`].
pub fn start(
    opened: OpenReplica,
    NodeContext { me, os_boot, failed, idle_max, intent_keep, sums }: NodeContext,
    hooks: Box<impl blkrepl_reactor::VolumeHooks + 'static>,
) -> Result<VolumeHandle, ReactorError> {
    let OpenReplica { name, mut volume, write_count, .. } = opened;
    volume.attach_sums().map_err(|source| ReactorError::Io { action: "open the checksums", source })?;
    let OpenVolume { files, image, identity_changed, reverted } = volume;
    // A rolled-back disk is trusted as little as a replaced disk.
    let data_replaced = identity_changed || reverted;
    write_count.begin();
    let hooks = Box::new(HooksWithWriteCount { hooks, count: write_count });
    let writes_through = files.data.writes_through();
    let recent = blkrepl_reactor::recent_memory(&files.meta.path, &image.superblock);
    let sums = SumsContext { recent, ..sums };
    let core = move |now: Nanos| {
        Replica::new(Boot {
            me,
            os_boot,
            image,
            data_replaced,
            failed,
            writes_through,
            intent_keep,
            sums,
            now,
        })
    };
    blkrepl_reactor::spawn(
        Box::new(core),
        files,
        hooks,
        ReactorOptions { idle_max, ..ReactorOptions::new(&name) },
    )
}

/// The slots of the other replicas, each with the epoch in which it was assigned.
fn others(wanted: &ReplicaContext<'_>) -> Vec<(ReplicaSlot, Epoch)> {
    let others = wanted.view.replicas.iter().filter(|r| r.node != wanted.me.node);
    others.map(|r| (r.slot, r.since)).collect()
}

pub(super) fn make_directories(place: &Place) -> Result<(), FilesError> {
    if !place.paths.data.exists() {
        inspect::is_no_device(&place.paths.data)?;
    }
    for path in [&place.paths.data, &place.paths.meta] {
        if let Some(parent) = path.parent() {
            let fail = |source| FilesError::Directory { path: parent.to_path_buf(), source };
            durable::create_dir_all(parent).map_err(fail)?;
        }
    }
    Ok(())
}
