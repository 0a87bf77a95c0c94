//! The files of this node's replicas: when they are opened, when they are made, when removed.
//!
//! Files are made only where none of the two exists: for a replica that is new, or whose files somebody
//! moved away. The first member of a new volume gets its files *before* the volume is committed, with its
//! membership recorded in them, so that a crash right after the commit leaves nothing that only an
//! operator could force. A file that exists is never overwritten here; [`remove`] is for files that an
//! operator gave up, [`remove_first`] for those that never belonged to a committed volume. Everything here blocks.
//!
//! A file or disk that an operator named when the volume was created is there before, and is never removed with a
//! volume that did not come to be.

pub(super) mod given;
mod newest;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blkrepl_engine::durable;
use blkrepl_engine::meta::{Image, Superblock};
use blkrepl_engine::reactor::{
    self, Expected, Known, LOCK_WAIT_DEFAULT, OpenVolume, ReactorError, ReactorOptions, Sealed, VolumeHandle,
    VolumePaths,
};
use blkrepl_engine::replica::{Boot, Replica};
use blkrepl_engine::types::{
    ClusterId, ConfigView, Epoch, Member, Nanos, NodeId, Reign, ReplicaSlot, VolumeId, Written,
};
use blkrepl_engine::wire::BaseContent;
use thiserror::Error;

use self::given::Given;
use self::newest::{Keeper, Kept, Memory};
use super::daemon::Hooks;
use super::drbd::{self, Denied};
use super::target::{self, Neighbour};
use crate::admin::{Refusal, RefusalKind};
use crate::config::NodeConfig;
use crate::node::operate::NewVolume;

/// Why a replica's files cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum FilesError {
    /// The engine refuses them; it names file, found, expected and the next step.
    #[error(transparent)]
    Engine(#[from] reactor::OpenError),
    /// Files are where none must be.
    #[error(
        "{0} exists and may hold data; add --discard-data to remove it, or --compare to keep what is equal to the \
         volume's content"
    )]
    Exists(PathBuf),
    /// There is nothing to compare.
    #[error("{0} does not exist, so there is nothing to compare; without --compare the replica is recreated")]
    Absent(PathBuf),
    /// A disk carries something that nobody has given up; or nobody can tell.
    #[error("{0}")]
    Content(String),
    /// No replica can be made there: the device is missing, or another volume's.
    #[error("{0}")]
    Unfit(String),
    /// A file cannot be removed.
    #[error("cannot remove {path}: {source}; remove it by hand and try again")]
    Remove {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// New metadata cannot take the place of the old.
    #[error("cannot replace {path}: {source}")]
    Replace {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A directory cannot be made.
    #[error("cannot make the directory {path}: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The volume is not one that this node holds.
    #[error("this node holds no replica of the volume by the committed config")]
    NotHere,
}

impl From<FilesError> for Refusal {
    fn from(error: FilesError) -> Self {
        let kind = match error {
            FilesError::Exists(_) | FilesError::Content(_) => RefusalKind::InUse,
            FilesError::Absent(_) | FilesError::NotHere => RefusalKind::NotFound,
            _ => RefusalKind::Failed,
        };
        kind.with(error.to_string())
    }
}

/// Where the files of one replica are.
#[derive(Clone, Debug)]
pub struct Place {
    /// The volume's present name.
    name: String,
    /// The name by which this node knows the replica's files.
    home: String,
    /// node.toml has a section of the present name instead.
    is_misnamed: bool,
    paths: VolumePaths,
    /// What is remembered of its metadata.
    memory: Memory,
    /// What is remembered of the DRBD that had its disk.
    drbd: drbd::Memory,
    /// Where the operator put it when the volume was created.
    given: Given,
    /// The data is the file or disk that the operator named then.
    is_given: bool,
    /// The operator named this one, and node.toml says otherwise.
    contradicted: Option<PathBuf>,
}

impl Place {
    /// The place of a volume's replica on this node: as node.toml has it, else where the operator put it when the
    /// volume was created, else in the node's directory. `home`: the name by which nodes know the volume's files.
    pub fn of(config: &NodeConfig, home: &str, id: VolumeId) -> Self {
        let given = Given::new(&config.dir, home).read(id);
        let configured = config.volumes.get(home).and_then(|paths| paths.data.as_ref());
        let is_other = |given: &PathBuf| configured.is_some_and(|data| !target::is_same(data, given));
        let contradicted = given.clone().filter(is_other);
        let mut place = Self::at(config, home, given.as_deref().filter(|_| configured.is_none()));
        (place.is_given, place.contradicted) = (given.is_some() && contradicted.is_none(), contradicted);
        place
    }

    /// The place of a volume that is about to be created, with its data there if the operator says so.
    pub fn at(config: &NodeConfig, home: &str, data: Option<&Path>) -> Self {
        let (configured, meta) = config.volume_paths(home);
        Self {
            name: home.to_string(),
            home: home.to_string(),
            is_misnamed: false,
            paths: VolumePaths { data: data.map_or(configured, Path::to_owned), meta },
            memory: Memory::new(&config.dir, home),
            drbd: drbd::Memory::new(&config.dir, home),
            given: Given::new(&config.dir, home),
            is_given: data.is_some(),
            contradicted: None,
        }
    }

    /// The same place, of a volume with this name.
    #[must_use]
    pub fn called(self, config: &NodeConfig, name: &str) -> Self {
        let has = |name: &str| config.volumes.contains_key(name);
        let is_misnamed = name != self.home && has(name) && !has(&self.home) && !self.is_given;
        Self { name: name.to_owned(), is_misnamed, ..self }
    }

    /// The files.
    pub fn paths(&self) -> &VolumePaths {
        &self.paths
    }

    /// The data is there, and the metadata is not.
    pub fn lacks_metadata(&self) -> bool {
        self.paths.data.exists() && self.paths.meta.symlink_metadata().is_err()
    }

    /// What is remembered of the DRBD that had its disk.
    pub fn drbd(&self) -> &drbd::Memory {
        &self.drbd
    }

    /// Remembers that the operator put the replica of this volume here, if that is so.
    ///
    /// # Errors
    /// The file system's.
    pub fn give_to(&self, volume: VolumeId) -> io::Result<()> {
        if self.is_given { self.given.write(volume, &self.paths.data) } else { self.given.forget() }
    }

    /// Forgets that the operator put the replica of this volume here. What is known of another one stays.
    ///
    /// # Errors
    /// The file system's.
    pub fn take_from(&self, volume: VolumeId) -> io::Result<()> {
        if self.was_given_to(volume) { self.given.forget() } else { Ok(()) }
    }

    /// The operator put a replica of this volume here, wherever that is by now.
    pub fn was_given_to(&self, volume: VolumeId) -> bool {
        self.given.read(volume).is_some()
    }

    /// Fails if there is no data here, and node.toml has a section under a name that this node knows no files by.
    ///
    /// # Errors
    /// What to write there.
    pub(super) fn check_section(&self, neighbours: &[Neighbour]) -> Result<(), String> {
        let Self { name, home, .. } = self;
        // The section may be that of another volume, which had this name when it was created.
        let is_anothers = || neighbours.iter().any(|other| other.place.home == *name);
        if !self.is_misnamed || self.paths.data.symlink_metadata().is_ok() || is_anothers() {
            return Ok(());
        }
        Err(format!(
            "there is no {}, since the files of volume {name} are named {home} on every node. Change the section \
             [volume.{name}] of node.toml to [volume.{home}], and restart the node",
            self.paths.data.display()
        ))
    }

    /// Fails if node.toml and the operator's word at the creation name different disks.
    fn check_agreed(&self) -> Result<(), FilesError> {
        let Some(given) = &self.contradicted else { return Ok(()) };
        let (name, home, data) = (&self.name, &self.home, self.paths.data.display());
        Err(FilesError::Unfit(format!(
            "node.toml puts {name} on {data}, but it was created on {}, as {} says. Remove `data` of [volume.{home}] \
             from node.toml and restart the node. To have everything copied to {data} instead, name that disk by a \
             link below /dev/disk, and type `blkrepl volume recreate {name} --discard-data`",
            given.display(),
            self.given.path().display()
        )))
    }

    /// From now on node.toml alone says where the replica is, if it says so at all.
    fn agree(&self) -> Result<(), FilesError> {
        let forgotten = if self.contradicted.is_some() { self.given.forget() } else { Ok(()) };
        forgotten.map_err(|source| FilesError::Remove { path: self.given.path().to_owned(), source })
    }

    /// Forgets how far the metadata was written: it goes, or is made anew.
    fn forget(&self) -> Result<(), FilesError> {
        let path = || self.paths.meta.clone();
        self.memory.forget().map_err(|source| FilesError::Remove { path: path(), source })
    }
}

/// What the files must belong to.
pub struct Wanted<'a> {
    /// The committed config.
    pub view: &'a ConfigView,
    /// This node and this run.
    pub me: Member,
    /// Boot id of the operating system.
    pub os_boot: u128,
    /// The other volumes with a replica here.
    pub neighbours: Vec<Neighbour>,
    /// An operator takes what a disk holds for the volume's content, if no other replica is in sync.
    pub claimed: bool,
    /// How far the metadata was written, as the cluster has noted [R29].
    pub noted: Option<Written>,
}

/// Files that are open and locked.
pub struct Opened {
    name: String,
    volume: OpenVolume,
    memory: Memory,
    /// What people should know about how they were found.
    pub notes: Vec<String>,
    /// What clients are told of the data object.
    pub nature: Nature,
}

impl Opened {
    /// Counts the durable writes of the metadata.
    pub fn writes(&self) -> Arc<AtomicU64> {
        self.volume.files.writes()
    }
}

/// What lies under a volume's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nature {
    /// A disk that turns.
    pub rotational: bool,
    /// Something that makes holes where zeroes are written.
    pub makes_holes: bool,
}

impl Nature {
    fn of(data: &Path) -> Self {
        Self { rotational: is_rotational(data), makes_holes: reactor::makes_holes(data) }
    }
}

/// The disk under a file, or the one that it is, turns: so the kernel says, of a partition by the disk that has it. Not
/// known is no.
fn is_rotational(data: &Path) -> bool {
    let Ok(meta) = std::fs::metadata(data) else { return false };
    let device = if meta.file_type().is_block_device() { meta.rdev() } else { meta.dev() };
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    ["queue", "../queue"].iter().any(|queue| {
        let path = format!("/sys/dev/block/{major}:{minor}/{queue}/rotational");
        std::fs::read_to_string(path).is_ok_and(|text| text.trim() == "1")
    })
}

/// Opens the files; makes them if neither exists. What a disk holds is given up only if it was this replica's.
///
/// # Errors
/// [`FilesError`].
pub fn open_or_create(place: &Place, wanted: &Wanted<'_>) -> Result<Opened, FilesError> {
    wanted.view.slot(wanted.me.node).ok_or(FilesError::NotHere)?;
    place.check_agreed()?;
    place.check_section(&wanted.neighbours).map_err(FilesError::Unfit)?;
    let there = |path: &Path| path.symlink_metadata().is_ok();
    let data_is_device = is_block_device(&place.paths.data);
    if !there(&place.paths.meta) && (!there(&place.paths.data) || data_is_device) {
        check_blank(&place.paths.data, place, wanted)?;
        return create(place, wanted);
    }
    match open(place, wanted) {
        Ok(opened) => {
            let volume = &opened.volume;
            let sealed = reactor::sealed(volume.files.data_path(), &place.paths, &volume.image.superblock);
            if is_anothers(&opened.volume, sealed.as_ref()) {
                check_blank(opened.volume.files.data_path(), place, wanted)?;
            }
            let opened = doubt_if_touched(opened, place, sealed)?;
            keep_drbd_off(opened, place, wanted, is_claimed(wanted))
        }
        // A making of the files that was interrupted: the metadata file comes last, and nothing was ever
        // written to the data file. The engine refuses to take over a data file with content.
        Err(reactor::OpenError::Missing { part: reactor::Part::Meta, .. })
            if reactor::holds_nothing(&place.paths.data) =>
        {
            create(place, wanted)
        }
        Err(error) => Err(error.into()),
    }
}

fn open(place: &Place, wanted: &Wanted<'_>) -> Result<Opened, reactor::OpenError> {
    let expected = Expected {
        // Judged by the lineage: a forced recovery keeps the content and changes the cluster's id.
        cluster: None,
        volume: wanted.view.volume,
        node: wanted.me.node,
        geometry: wanted.view.geometry,
        other_slots: others(wanted).into_iter().map(|(slot, _)| slot).collect(),
    };
    let written = place.memory.read(wanted.view.volume).into_iter().chain(wanted.noted).collect();
    let known = Known { others: target::places(&wanted.neighbours), written };
    let volume = reactor::open_knowing(&place.paths, &expected, &known, LOCK_WAIT_DEFAULT)?;
    // What is odd about the metadata is told by the core, as events.
    let (config, data) = (&place.paths.data, volume.files.data_path());
    let moved = (config != data).then(|| {
        let (config, data) = (config.display(), data.display());
        format!("the disk of this replica is {data} now; {config}, which node.toml names, is another disk")
    });
    let nature = Nature::of(data);
    let notes = moved.into_iter().collect();
    Ok(Opened { name: place.name.clone(), volume, memory: place.memory.clone(), notes, nature })
}

/// Has all of a replica compared that somebody wrote to past blkrepl while its node was down, as after a crash amid
/// writes all over it [R3]. It stays the member that it was: where all replicas were written to, one has to go on.
fn doubt_if_touched(mut opened: Opened, place: &Place, sealed: Option<Sealed>) -> Result<Opened, FilesError> {
    let volume = &mut opened.volume;
    let nothing_known = volume.identity_changed || volume.reverted;
    if nothing_known || sealed.is_none_or(|sealed| sealed.whole) {
        return Ok(opened);
    }
    doubt(volume, place)?;
    let data = place.paths.data.display();
    opened.notes.push(format!(
        "{data} was written to while the node was down, past the replication. All of it is compared, and where \
         replicas differ the primary's content counts"
    ));
    Ok(opened)
}

fn doubt(volume: &mut OpenVolume, place: &Place) -> Result<(), FilesError> {
    // Any other member is the better choice if all have restarted [R6].
    (volume.image.superblock.clean, volume.image.superblock.os_boot) = (None, 0);
    // Durable before the next superblock, which makes the seal void.
    suspect_all(&mut volume.image, &place.paths.meta)
        .map_err(|source| FilesError::Replace { path: place.paths.meta.clone(), source })?;
    volume.files.writes().store(volume.image.writes(), Ordering::Relaxed);
    Ok(())
}

/// Sees to it that DRBD does not take the disk of a replica that is about to run. One that it has got meanwhile is
/// compared in full once somebody has given up what DRBD wrote there, whether its traces are still there then or not.
fn keep_drbd_off(
    mut opened: Opened,
    place: &Place,
    wanted: &Wanted<'_>,
    claimed: bool,
) -> Result<Opened, FilesError> {
    let (volume, size) = (wanted.view.volume, wanted.view.geometry.size());
    match drbd::keep_off(&place.drbd, volume, opened.volume.files.data_path(), size, claimed) {
        Ok(note) => {
            opened.notes.extend(note);
            Ok(opened)
        }
        Err(Denied::Unfit(why)) => Err(FilesError::Unfit(why)),
        Err(Denied::Written(why)) => {
            doubt(&mut opened.volume, place)?;
            Err(FilesError::Content(why))
        }
    }
}

/// Names every region in the intent map, durably.
fn suspect_all(image: &mut Image, meta: &Path) -> io::Result<()> {
    image.intent.set_all();
    let file = File::options().write(true).open(meta)?;
    for group in 0..image.intent.groups() {
        let (at, bytes) = image.intent.encode_group(group);
        file.write_all_at(&bytes, at)?;
    }
    file.sync_all()
}

/// Opens a replica with the data that is there, under new metadata that believes nothing of it: everything is compared
/// with the primary's, and what is equal stays.
///
/// # Errors
/// [`FilesError`]; the old metadata is still there then, or the new.
pub fn open_doubted(place: &Place, wanted: &Wanted<'_>) -> Result<Opened, FilesError> {
    check_present(place)?;
    target::check_free(place, &wanted.neighbours).map_err(FilesError::Unfit)?;
    let beside = |suffix| durable::with_suffix(&place.paths.meta, suffix);
    let (meta, stand_in) = (beside(".doubt"), beside(".none"));
    let is_device = is_block_device(&place.paths.data);
    if !is_device {
        reactor::fit_data(&place.paths.data, wanted.view.geometry.size(), LOCK_WAIT_DEFAULT)?;
    }
    // Of a device that is new to it metadata believes nothing. Metadata of a file is made for an empty one, which the
    // data file is not: so its content counts as unknown [R15], for as long as that is not on record.
    let data = if is_device { place.paths.data.clone() } else { stand_in.clone() };
    remove_if_there(&meta)?;
    remove_if_there(&stand_in)?;
    let paths = VolumePaths { data, meta: meta.clone() };
    drop(reactor::create(&paths, new_superblock(wanted)?, &others(wanted), false, LOCK_WAIT_DEFAULT)?);
    remove_if_there(&stand_in)?;
    place.forget()?;
    place.agree()?;
    durable::rename(&meta, &place.paths.meta)
        .map_err(|source| FilesError::Replace { path: place.paths.meta.clone(), source })?;
    keep_drbd_off(open(place, wanted)?, place, wanted, true)
}

/// True if what a disk holds need not be the volume's: it is another disk; or it has got nothing of the volume yet, and
/// nobody knows that it is as it was left; or something else was made on it since its node was stopped.
fn is_anothers(volume: &OpenVolume, sealed: Option<&Sealed>) -> bool {
    let got_nothing = matches!(
        volume.image.superblock,
        Superblock { member: None, inconsistent: None, base: BaseContent::Unknown, .. }
    );
    match sealed {
        _ if volume.identity_changed => true,
        // It was the volume's once, at an earlier time.
        _ if volume.reverted => false,
        Some(sealed) if sealed.whole => false,
        _ if got_nothing => true,
        // A mount changes the content, and leaves what it is known by.
        Some(Sealed { marks: Some(left), .. }) => {
            target::marks_of_device(volume.files.data_path()).is_some_and(|found| found != *left)
        }
        _ => false,
    }
}

/// Seals a replica that was closed, so that its next start finds out what was done to it meanwhile.
///
/// # Errors
/// As [`reactor::seal`].
pub fn seal(place: &Place) -> io::Result<()> {
    reactor::seal(&place.paths, target::marks_of_device)
}

/// Fails if a place is another volume's, or the block device there carries anything that somebody may need.
fn check_blank(data: &Path, place: &Place, wanted: &Wanted<'_>) -> Result<(), FilesError> {
    target::check_free(place, &wanted.neighbours).map_err(FilesError::Unfit)?;
    if is_claimed(wanted) {
        return Ok(());
    }
    match foreign_content(data, place, wanted.view.volume) {
        Ok(None) => Ok(()),
        Ok(Some(content)) | Err(content) => Err(FilesError::Content(content)),
    }
}

/// An operator takes what the disk holds for the volume's, and no other replica is in sync.
fn is_claimed(wanted: &Wanted<'_>) -> bool {
    wanted.claimed && wanted.view.in_sync.iter().all(|member| member.node == wanted.me.node)
}

/// What the disk of a place carries, as a sentence without its end; `None` if it is blank, or bears what this volume's
/// replica left there, which the volume's content takes the place of.
///
/// # Errors
/// Nobody can tell.
pub fn foreign_content(data: &Path, place: &Place, volume: VolumeId) -> Result<Option<String>, String> {
    let found = target::content_of_device(data);
    let is_own = found != Ok(None) && reactor::bears_seal(data, &place.paths, volume);
    if is_own { Ok(None) } else { found }
}

/// Makes the files of a replica that is no member: all zeroes, or a device of which nothing is known.
///
/// # Errors
/// [`FilesError`].
pub fn create(place: &Place, wanted: &Wanted<'_>) -> Result<Opened, FilesError> {
    let superblock = new_superblock(wanted)?;
    target::check_free(place, &wanted.neighbours).map_err(FilesError::Unfit)?;
    make_directories(place)?;
    place.forget()?;
    place.agree()?;
    // It holds no write that another replica could lack.
    let volume = reactor::create(&place.paths, superblock, &others(wanted), true, LOCK_WAIT_DEFAULT)?;
    let mut notes = vec![format!("new files for the replica: {}", place.paths.data.display())];
    let lost = wanted.view.replica(wanted.me.node).is_some_and(|r| r.last_member.is_some());
    if lost {
        notes
            .push("this node held a replica before and its files are gone: everything is copied".to_string());
    }
    let (name, memory) = (place.name.clone(), place.memory.clone());
    let opened = Opened { name, volume, memory, notes, nature: Nature::of(&place.paths.data) };
    keep_drbd_off(opened, place, wanted, true)
}

/// Of a replica that is no member of anything yet.
fn new_superblock(wanted: &Wanted<'_>) -> Result<Superblock, FilesError> {
    let slot = wanted.view.slot(wanted.me.node).ok_or(FilesError::NotHere)?;
    Ok(Superblock {
        cluster: wanted.view.cluster,
        volume: wanted.view.volume,
        node: wanted.me.node,
        slot,
        geometry: wanted.view.geometry,
        grown_from: None,
        seq: 0,
        epoch: Epoch(0),
        reign: Reign(0),
        lineage: wanted.view.lineage,
        member: None,
        current: wanted.me.incarnation,
        chain: Vec::new(),
        os_boot: wanted.os_boot,
        inconsistent: None,
        base: BaseContent::Zero,
        identity: Default::default(),
        clean: None,
    })
}

/// Makes the files of a volume that is about to be created, with `me` as its first member, and closes them
/// again.
///
/// # Errors
/// [`FilesError`].
pub fn create_first(
    place: &Place,
    new: &NewVolume,
    cluster: ClusterId,
    me: Member,
    os_boot: u128,
) -> Result<(), FilesError> {
    // Slots as the creation gives them out: in the order of the nodes.
    if new.adopted && !place.is_given {
        let name = &place.name;
        return Err(FilesError::Unfit(format!("another volume {name} is being created here; try again")));
    }
    let slots = (0u8..).map(ReplicaSlot).zip(&new.replicas);
    let slot = slots.clone().find(|(_, n)| **n == me.node).ok_or(FilesError::NotHere)?.0;
    let others = slots.filter(|(_, n)| **n != me.node);
    let others: Vec<_> = others.map(|(slot, _)| (slot, Epoch(0))).collect();
    let superblock = Superblock {
        cluster,
        volume: new.id,
        node: me.node,
        slot,
        geometry: new.geometry,
        grown_from: None,
        seq: 0,
        epoch: Epoch(1),
        reign: Reign(1),
        lineage: new.lineage,
        member: Some(me.incarnation),
        current: me.incarnation,
        chain: Vec::new(),
        os_boot,
        inconsistent: None,
        base: BaseContent::Zero,
        identity: Default::default(),
        clean: None,
    };
    make_directories(place)?;
    if place.is_given {
        reactor::adopt(&place.paths, superblock, &others, LOCK_WAIT_DEFAULT)?;
    } else {
        reactor::create(&place.paths, superblock, &others, true, LOCK_WAIT_DEFAULT)?;
    }
    Ok(())
}

/// Removes all that this node keeps of a replica whose volume is gone, but for its data.
///
/// # Errors
/// [`FilesError::Remove`].
pub fn remove_all_but_data(place: &Place) -> Result<(), FilesError> {
    let failed = |source| FilesError::Remove { path: place.paths.meta.clone(), source };
    reactor::remove_seal(&place.paths).map_err(failed)?;
    place.forget()?;
    remove_if_there(&place.paths.meta)?;
    place.given.forget().map_err(failed)
}

/// Removes what this node has of a replica that is its volume's no more, and says what it did. A file or disk that an
/// operator named stays: its content may be older than the volume. So does what DRBD had on a disk: nothing else knows
/// that, and the disk may become a volume again.
///
/// # Errors
/// [`FilesError::Remove`].
pub fn retire(place: &Place, volume: VolumeId) -> Result<&'static str, FilesError> {
    if let Ok(found) = reactor::superblock_of(&place.paths)
        && let Err(why) = drbd::note_deleted(&place.drbd, volume, found.geometry.size())
    {
        tracing::warn!(volume = place.name, "{why}");
    }
    if place.is_given {
        remove_all_but_data(place).map(|()| "its metadata is removed, and its data stays")
    } else {
        remove(place).map(|()| "its files are removed")
    }
}

/// True if the disk of a replica whose volume is deleted goes back to DRBD, or has.
pub fn goes_to_drbd(place: &Place, volume: VolumeId) -> bool {
    let found = reactor::superblock_of(&place.paths).ok().filter(|found| found.volume == volume);
    place.drbd.is_leaving(volume, found.map(|found| found.reign))
}

/// True if the metadata at a place is that of a replica of `volume`.
pub fn is_of(place: &Place, volume: VolumeId) -> bool {
    reactor::superblock_of(&place.paths).is_ok_and(|found| found.volume == volume)
}

/// Removes the files. A block device is left as it is; without metadata nothing is known of it.
///
/// # Errors
/// [`FilesError::Remove`].
pub fn remove(place: &Place) -> Result<(), FilesError> {
    let mut doomed = vec![&place.paths.meta];
    if !is_block_device(&place.paths.data) {
        doomed.push(&place.paths.data);
    }
    reactor::remove_seal(&place.paths)
        .map_err(|source| FilesError::Remove { path: place.paths.meta.clone(), source })?;
    place.forget()?;
    doomed.into_iter().try_for_each(|path| remove_if_there(path))
}

fn remove_if_there(path: &Path) -> Result<(), FilesError> {
    match std::fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(FilesError::Remove { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// Removes the files that [`create_first`] made for a volume that will never exist. Files of another volume
/// stay: one of the same name may have been created meanwhile.
///
/// # Errors
/// [`FilesError`].
pub fn remove_first(place: &Place, new: &NewVolume, me: NodeId) -> Result<(), FilesError> {
    let slots = (0u8..).map(ReplicaSlot).zip(&new.replicas);
    let expected = Expected {
        cluster: None,
        volume: new.id,
        node: me,
        geometry: new.geometry,
        other_slots: slots.filter(|(_, n)| **n != me).map(|(s, _)| s).collect(),
    };
    remove_made(place, &expected)
}

/// Removes the files of a replica that is no member of anything.
///
/// # Errors
/// They are not those that are expected, somebody has them open, or they cannot be removed.
pub(super) fn remove_made(place: &Place, expected: &Expected) -> Result<(), FilesError> {
    let open = reactor::open(&place.paths, expected, LOCK_WAIT_DEFAULT)?;
    if open.identity_changed {
        // The metadata is as expected, and this is not what it was written for.
        return Err(FilesError::Exists(place.paths.data.clone()));
    }
    // The metadata goes last: as long as it is there, nobody else makes files at this place.
    if !is_block_device(&place.paths.data) && !place.is_given {
        remove_file(&place.paths.data)?;
    }
    place.forget()?;
    remove_file(&place.paths.meta)?;
    drop(open);
    Ok(())
}

fn remove_file(path: &Path) -> Result<(), FilesError> {
    std::fs::remove_file(path).map_err(|source| FilesError::Remove { path: path.to_owned(), source })
}

/// Fails if a file is there.
///
/// # Errors
/// [`FilesError::Exists`].
pub fn check_absent(place: &Place) -> Result<(), FilesError> {
    for path in [&place.paths.data, &place.paths.meta] {
        if path.symlink_metadata().is_ok() && !is_block_device(path) {
            return Err(FilesError::Exists(path.clone()));
        }
    }
    Ok(())
}

/// Fails if what lies at a place is not this replica's to give up: another volume's, or the disk of somebody who got
/// the name that this replica's had.
///
/// # Errors
/// [`FilesError::Unfit`].
pub fn check_own(place: &Place, volume: VolumeId, neighbours: &[Neighbour]) -> Result<(), FilesError> {
    target::check_free(place, neighbours).map_err(FilesError::Unfit)?;
    let data = &place.paths.data;
    // Without its metadata nobody knows. The name of a file leads to no other one after a restart.
    let own = reactor::superblock_of(&place.paths).ok().filter(|found| found.volume == volume);
    let Some(superblock) = own.filter(|_| !data.is_file()) else { return Ok(()) };
    let now = reactor::data_path_now(data, &superblock, &target::places(neighbours));
    let now = now.map_err(|error| FilesError::Unfit(error.to_string()))?;
    if now == *data {
        return Ok(());
    }
    Err(FilesError::Unfit(format!(
        "the disk of this replica is {} now; {}, which node.toml names, is another disk. Nothing was changed. Correct \
         the path in node.toml, restart the node and try again",
        now.display(),
        data.display()
    )))
}

/// Fails if there is no data.
///
/// # Errors
/// [`FilesError::Absent`].
pub fn check_present(place: &Place) -> Result<(), FilesError> {
    let data = &place.paths.data;
    if data.exists() { Ok(()) } else { Err(FilesError::Absent(data.clone())) }
}

/// Starts the reactor. `failed`: why this copy failed when it was open before in this run.
///
/// # Errors
/// [`ReactorError`].
pub fn start(
    opened: Opened,
    me: Member,
    os_boot: u128,
    failed: Option<String>,
    idle_max: Option<Duration>,
    hooks: Box<Hooks>,
) -> Result<VolumeHandle, ReactorError> {
    let Opened { name, volume, memory, .. } = opened;
    let OpenVolume { files, image, identity_changed, reverted } = volume;
    // What an earlier state of a disk holds is as little known as what another disk does.
    let data_replaced = identity_changed || reverted;
    let (of, boot) = (image.superblock.volume, me.incarnation.boot);
    let keeper = Keeper::start(memory, of, boot, files.writes())
        .map_err(|source| ReactorError::Io { action: "starting a thread", source })?;
    let hooks = Box::new(Kept { hooks, _keeper: keeper });
    let core = move |now: Nanos| Replica::new(Boot { me, os_boot, image, data_replaced, failed, now });
    reactor::spawn(core, files, hooks, ReactorOptions { idle_max, ..ReactorOptions::new(&name) })
}

/// The slots of the other replicas, and since when they have them.
fn others(wanted: &Wanted<'_>) -> Vec<(ReplicaSlot, Epoch)> {
    let others = wanted.view.replicas.iter().filter(|r| r.node != wanted.me.node);
    others.map(|r| (r.slot, r.since)).collect()
}

fn make_directories(place: &Place) -> Result<(), FilesError> {
    if !place.paths.data.exists() {
        target::is_no_device(&place.paths.data).map_err(FilesError::Unfit)?;
    }
    for path in [&place.paths.data, &place.paths.meta] {
        if let Some(parent) = path.parent() {
            let fail = |source| FilesError::Directory { path: parent.to_path_buf(), source };
            durable::create_dir_all(parent).map_err(fail)?;
        }
    }
    Ok(())
}

pub(super) fn is_block_device(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|m| m.file_type().is_block_device())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    #[test]
    fn the_files_of_a_renamed_volume_stay_and_node_toml_has_to_know_their_name() {
        let dir = tempfile::tempdir().unwrap();
        let own = "id = 1\nname = \"n1\"\nkind = \"data\"\n";
        let at = "control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        let text =
            format!("[node]\n{own}[listen]\n{at}[[cluster]]\n{own}{at}[volume.shop]\ndata = \"disk\"\n");
        let config = config::parse(&dir.path().join("node.toml"), &text).unwrap();
        let place = |home: &str, name: &str| Place::of(&config, home, VolumeId(7)).called(&config, name);
        let data = dir.path().join("db.data");
        assert_eq!(place("db", "shop").paths().data, data);
        let why = place("db", "shop").check_section(&[]).unwrap_err();
        assert!(why.contains("[volume.shop] of node.toml to [volume.db]"), "{why}");
        assert_eq!(place("db", "db").check_section(&[]), Ok(()));
        assert_eq!(place("shop", "db").check_section(&[]), Ok(()), "it was created with that name");
        let other = Neighbour { name: "db".into(), place: place("shop", "db") };
        assert_eq!(place("db", "shop").check_section(&[other]), Ok(()), "the section is the other's");
        File::create(data).unwrap();
        assert_eq!(place("db", "shop").check_section(&[]), Ok(()), "it is not needed");
    }
}
