//! Makes, extends and removes the storage of replicas that a command has placed. Each step may be repeated after an
//! interruption.
//!
//! A file or logical volume in a pool is named after its volume's id and its node. A logical volume also bears both as
//! a tag, which it gets in the command that creates it. Without that tag it is never used, extended or removed.

pub mod capacity;
mod dir;
mod lvm;
mod lvm_settings;
pub mod probe;
mod store;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use blkrepl_api::size::bytes;
use blkrepl_api::storage::Room;
use blkrepl_cluster::pools::{Backing, Location};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::config::NodeConfig;
use blkrepl_storage::{content, durable};
use rustix::fs::FallocateFlags;

use crate::error::FilesError;
use crate::files::{self, NewVolume};
use crate::inspect::{self, Inspection};
use crate::paths::{is_block_device, is_same};
use crate::place::{Neighbours, Place};
use crate::{boot_mounts, file_users};
pub(crate) use dir::check as check_mounted;
use lvm::LogicalVolume;

/// How many characters of a volume's name the name of its file or logical volume repeats.
const NAME_PART_MAX: usize = 24;
/// Bytes that are zeroed between two reports of progress.
const ZERO_STEP: u64 = 32 << 20;

/// Checks that this machine has the storage for a pool, marks a directory as one, and returns the room.
///
/// # Errors
/// Says what is missing.
pub fn accept(backing: &Backing) -> Result<Room, FilesError> {
    match backing {
        Backing::Dir(path) => dir::mark(path).and_then(|()| dir::room(path)),
        Backing::Lvm { group, thin } => lvm::room(group, thin.as_deref(), &lvm::volumes(group)?),
    }
}

/// A replica of this node that a command has placed.
#[derive(Clone, Debug)]
pub struct LocatedReplica {
    /// Its volume.
    pub volume: VolumeId,
    /// This node.
    pub node: NodeId,
    /// The stem of the volume's file names.
    pub home: String,
    /// Where it was placed.
    pub location: Location,
}

/// What [`LocatedReplica::provide`] has found or done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provided {
    /// Nothing: node.toml names another place, or another volume's metadata is in the way.
    Nothing,
    /// The location is recorded. Whatever is there has to be examined.
    Recorded,
    /// A logical volume was made. It holds old bytes that belong to nobody.
    Unwritten,
    /// A thin logical volume was made, which reads as zeroes.
    Zeroes,
}

impl LocatedReplica {
    /// This node's replica of a new volume, if the command has placed it.
    pub fn of_new(new: &NewVolume, node: NodeId) -> Option<Self> {
        let location = new.locations.get(&node)?.clone();
        Some(Self { volume: new.id, node, home: new.file_stem().into(), location })
    }

    /// The name in a pool. LVM reserves several words that begin with an underscore. The udev rule knows this pattern.
    fn name(&self) -> String {
        let home: String = self.home.replace(['_', '-'], ".").chars().take(NAME_PART_MAX).collect();
        format!("blkrepl-{home}-{:08x}-{}", self.volume.0 >> 96, self.node.0)
    }

    fn tag(&self) -> String {
        format!("blkrepl.{:032x}.{}", self.volume.0, self.node.0)
    }

    /// The path of the replica's file or disk.
    pub fn path(&self) -> PathBuf {
        match &self.location {
            Location::Disk(path) => path.into(),
            Location::Pool { backing: Backing::Dir(dir), .. } => Path::new(dir).join(self.name() + ".data"),
            Location::Pool { backing: Backing::Lvm { group, .. }, .. } => {
                Path::new("/dev").join(group).join(self.name())
            }
        }
    }

    /// The path that node.toml names for this replica, if that is another. node.toml takes precedence.
    pub fn overruled_by<'a>(&self, config: &'a NodeConfig) -> Option<&'a Path> {
        config.volumes.get(&self.home)?.data.as_deref().filter(|named| !is_same(named, &self.path()))
    }

    /// The replica's place at its location.
    pub fn place(&self, config: &NodeConfig) -> Place {
        Place::at(config, &self.home, Some(&self.path()))
    }

    /// The volume group and the thin pool, if the replica is a logical volume that this node makes.
    fn lvm(&self) -> Option<(&str, Option<&str>)> {
        match self.location.backing()? {
            Backing::Lvm { group, thin } => Some((group, thin.as_deref())),
            Backing::Dir(_) => None,
        }
    }

    /// This replica's logical volume `name` among `all`. Fails if another has that name.
    fn find<'a>(
        &self,
        all: &'a [LogicalVolume],
        name: &str,
    ) -> Result<Option<&'a LogicalVolume>, FilesError> {
        match all.iter().find(|volume| volume.lv_name == name) {
            Some(found) if !found.has_tag(&self.tag()) => Err(FilesError::Unfit(format!(
                "{} lacks the tag {}, so it was not made for this replica, and is left alone; rename it",
                self.path().with_file_name(name).display(),
                self.tag()
            ))),
            found => Ok(found),
        }
    }

    /// Inspects the location for a new replica, and changes nothing.
    pub fn examine(&self, place: &Place, new: &NewVolume, neighbours: &Neighbours) -> Inspection {
        let others = new.replicas.len().saturating_sub(1);
        let data = self.path();
        let mut findings = inspect::examine_with(place, &new.geometry, others, neighbours, |findings| {
            match self.location.backing() {
                Some(Backing::Lvm { group, thin }) => {
                    return self.examine_group(group, thin.as_deref(), new.geometry.size(), findings);
                }
                Some(Backing::Dir(dir)) => dir::check(dir)?,
                None => {
                    let user = data.is_file().then(|| file_users::user_of(&data)).flatten();
                    let user = user.map(|user| format!("{} is in use: {user}", data.display()));
                    let obstacle = user.or_else(|| boot_mounts::of(&data, &new.name));
                    obstacle.map_or(Ok(()), |why| Err(FilesError::Unfit(why)))?;
                }
            }
            inspect::look_at_data(&data, &new.geometry, findings)
        });
        // A volume never starts from what a logical volume in a pool holds.
        findings.device.take_if(|_| self.location.is_lvm());
        findings
    }

    fn examine_group(
        &self,
        group: &str,
        thin: Option<&str>,
        size: u64,
        findings: &mut Inspection,
    ) -> Result<(), FilesError> {
        let all = lvm::volumes(group)?;
        let room = lvm::room(group, thin, &all)?;
        findings.device = Some(self.path());
        if self.find(&all, &self.name())?.is_some() {
            findings.content = Some(format!("{} exists and may hold data", self.path().display()));
        } else if thin.is_none() {
            self.check_room(room, size)?;
        } else if room.unpromised() < size.into() {
            findings.warning = Some(format!(
                "its thin pool has {} free, and the volumes in it may grow by {}: extend it in time",
                bytes(room.free_bytes),
                bytes(room.promised_bytes.saturating_add(size))
            ));
        }
        Ok(())
    }

    fn check_room(&self, room: Room, needed: u64) -> Result<(), FilesError> {
        match &self.location {
            Location::Pool { name, backing } if room.free_bytes < needed => Err(FilesError::Pool(format!(
                "pool {name} has {} free, and the volume needs {}; extend {backing}",
                bytes(room.free_bytes),
                bytes(needed)
            ))),
            _ => Ok(()),
        }
    }

    /// Records the location as the replica's place, and sees to it that a logical volume exists, is active, and has
    /// `size` bytes. `overwrite`: an operator has given up whatever metadata is in the way.
    ///
    /// # Errors
    /// [`FilesError::Pool`] if a later try may succeed.
    pub fn provide(&self, config: &NodeConfig, size: u64, overwrite: bool) -> Result<Provided, FilesError> {
        if self.overruled_by(config).is_some() {
            return Ok(Provided::Nothing);
        }
        let place = self.place(config);
        let data = self.path();
        let has_metadata = !overwrite && place.paths.meta.symlink_metadata().is_ok();
        if place.given.read(self.volume).as_ref() != Some(&data) {
            if has_metadata && !files::is_of(&place, self.volume) {
                return Ok(Provided::Nothing);
            }
            let failed = |source| FilesError::Replace { path: place.given.path().into(), source };
            place.give_to(self.volume).map_err(failed)?;
        }
        if let Some(Backing::Dir(dir)) = self.location.backing()
            && !data.exists()
        {
            dir::check(dir)?;
        }
        let Some((group, thin)) = self.lvm() else { return Ok(Provided::Recorded) };
        // As a rule, the metadata knows the device, and the replica starts without LVM's commands.
        let is_known = blkrepl_storage::volume_on(&data, &[(self.home.clone(), place.paths)]).is_some();
        if is_known && self.has(size) {
            return Ok(Provided::Recorded);
        }
        let all = lvm::volumes(group)?;
        let name = self.name();
        let provided = match self.find(&all, &name)? {
            Some(found) => {
                lvm::make_ready(group, found, is_block_device(&data), size)?;
                Provided::Recorded
            }
            // The replica is lost. Opening it says so, and names the command that makes it anew.
            None if has_metadata => return Ok(Provided::Recorded),
            None => {
                lvm::create(group, thin, &all, &name, &self.tag(), size)?;
                if thin.is_some() { Provided::Zeroes } else { Provided::Unwritten }
            }
        };
        appeared(&data).map(|()| provided)
    }

    /// Whether the replica's device exists, and has at least `size` bytes.
    pub fn has(&self, size: u64) -> bool {
        has(&self.path(), size)
    }

    /// Zeroes the thick logical volume that [`Self::provide`] has made for the first replica of a new volume, durably.
    /// `goes_on` is told the bytes done so far, and returns false to give up.
    ///
    /// # Errors
    /// The device fails, or `goes_on` has given up.
    pub fn zero(&self, size: u64, goes_on: impl Fn(u64) -> bool) -> Result<(), FilesError> {
        if !matches!(self.lvm(), Some((_, None))) {
            return Ok(());
        }
        let zero = || {
            let device = File::options().write(true).open(self.path())?;
            for at in (0..size).step_by(ZERO_STEP as usize) {
                if !goes_on(at) {
                    return Err(io::Error::other("the creation was given up"));
                }
                let how = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(&device, how, at, ZERO_STEP.min(size - at))?;
            }
            device.sync_all()
        };
        zero().map_err(|error| FilesError::Pool(format!("cannot zero {}: {error}", self.path().display())))
    }

    /// Checks that the logical volume can grow to `size`, and extends it unless `only_look`. A thin pool needs the
    /// room, too, because a replica writes zeroes to its new space.
    ///
    /// # Errors
    /// The pool lacks the room, or LVM fails.
    pub fn extend(&self, size: u64, only_look: bool) -> Result<(), FilesError> {
        let Some((group, thin)) = self.lvm() else { return Ok(()) };
        let all = lvm::volumes(group)?;
        let gone = || FilesError::Pool(format!("there is no {}", self.path().display()));
        let lacking = size.saturating_sub(self.find(&all, &self.name())?.ok_or_else(gone)?.lv_size);
        self.check_room(lvm::room(group, thin, &all)?, lacking)?;
        if lacking > 0 && !only_look {
            lvm::run(&["lvextend", "--size", &format!("{size}b"), &format!("{group}/{}", self.name())])?;
        }
        Ok(())
    }

    /// Removes what this node has made for a replica that no longer exists. A file or disk that an operator named
    /// stays. Returns a text that says what was done.
    ///
    /// # Errors
    /// The metadata cannot be read, or the storage is not removed. In the second case the metadata is removed all the
    /// same, so that a new volume can have the name.
    pub fn clear(&self, config: &NodeConfig) -> Result<String, FilesError> {
        let place = self.place(config);
        let found = files::superblock_at(&place)?;
        if let Some(text) = files::goes_to_drbd(&place, self.volume, found.as_ref()) {
            self.lvm().map_or(Ok(()), |_| self.remove_store())?;
            return Ok(text);
        }
        let removed = self.remove_storage();
        if place.was_given_to(self.volume) && found.as_ref().is_none_or(|found| found.volume == self.volume) {
            files::retire(&place, self.volume, found.as_ref())?;
        } else {
            place.take_from(self.volume)?;
        }
        let end = if removed? { "is removed" } else { "stays" };
        Ok(format!("{} {end}", self.path().display()))
    }

    /// Returns false if the storage is not this replica's to remove.
    fn remove_storage(&self) -> Result<bool, FilesError> {
        match self.location.backing() {
            None => Ok(false),
            Some(Backing::Dir(dir)) => {
                for path in [self.path().with_extension("store"), self.path()] {
                    match fs::remove_file(&path) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => dir::check(dir)?,
                        removed => removed.map_err(|source| FilesError::Remove { path, source })?,
                    }
                }
                durable::sync_removal(&self.path()).map_err(FilesError::of_removal(&self.path()))?;
                Ok(true)
            }
            Some(Backing::Lvm { group, .. }) => {
                let all = lvm::volumes(group)?;
                self.remove_volume(group, &all, &self.store_name())?;
                self.remove_volume(group, &all, &self.name())
            }
        }
    }

    /// Removes the logical volume `name`. Returns false if it is not this replica's to remove.
    fn remove_volume(&self, group: &str, all: &[LogicalVolume], name: &str) -> Result<bool, FilesError> {
        let Ok(found) = self.find(all, name) else { return Ok(false) };
        if let Some(snapshot) = all.iter().find(|other| other.depends_on(name)) {
            let path = self.path().with_file_name(name);
            let snapshot = &snapshot.lv_name;
            let path = path.display();
            return Err(FilesError::Pool(format!("{path} stays as long as it has the snapshot {snapshot}")));
        }
        if found.is_some() {
            lvm::run(&["lvremove", "--yes", &format!("{group}/{name}")])?;
        }
        Ok(true)
    }
}

/// Whether a device exists, and has at least `size` bytes.
fn has(device: &Path, size: u64) -> bool {
    File::open(device).and_then(|file| content::end_of(&file)).is_ok_and(|found| found >= size)
}

/// Fails unless a logical volume that LVM has activated is there.
fn appeared(device: &Path) -> Result<(), FilesError> {
    if is_block_device(device) {
        return Ok(());
    }
    Err(FilesError::Pool(format!("{} does not appear; does udev run?", device.display())))
}
