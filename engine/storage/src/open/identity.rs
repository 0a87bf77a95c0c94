//! Identifies the data object of a replica, and finds the device of this machine that holds it [R15].
//!
//! A file is identified by its inode, birth time and tag, a device by its persistent marks ([`super::device`]). A
//! kernel-assigned name in the node config (`/dev/sdb`) is only a hint: if it now leads to another disk, the right disk
//! is searched for and used. A persistent name is the operator's explicit choice, and is obeyed.
//!
//! Metadata of the first release identifies a device by its device number and size. A reboot may change the number, so
//! after a reboot only the size is compared. A matching size alone never selects a disk that the config does not name.
//!
//! Never does: opening a device, changing anything.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use blkrepl_core::meta::{DataIdentity, Superblock};
use rustix::fs::{AtFlags, OFlags, StatxFlags};

use super::device::{Class, Device, DeviceRecords, Likeness, follows_disk};
use super::{OpenError, VolumePaths, superblock_of};

/// Extended attribute of a data file that holds its random tag.
pub(crate) const TAG_NAME: &str = "user.blkrepl.id";
/// Length of a data file's random tag in bytes.
pub(crate) const TAG_LEN: usize = 16;

// The first byte of an identity gives its kind. A release that does not know the kind treats the data object as
// replaced.
const FILE_WITH_TAG: u8 = 1;
const FILE: u8 = 2;
const NUMBERED: u8 = 3;
const DISK: u8 = 4;
const MAPPED: u8 = 5;
const LOOP: u8 = 6;

/// Offset of the hash of the hardware address in a device's identity. The hash of the persistent identifier comes
/// before it.
const AT_PLACE: usize = 16;
/// The major numbers that the kernel assigns dynamically at each boot, from the top down.
const DYNAMIC_MAJORS: RangeInclusive<u32> = 234..=254;
/// How many minor numbers are tried per major number, to guess the device number in an identity of the first release.
const MINORS: u32 = 4096;
/// An identity of the first release hashes the device's size. For an enlarged device, earlier sizes are tried in steps
/// of this many bytes. LVM's sizes are multiples of this step.
const GROWTH_STEP: u64 = 1 << 20;
/// Most sizes that are tried when guessing the size of a device before it was enlarged. They span 4 TiB.
const GROWTH_STEPS_MAX: u64 = 1 << 22;

/// The identity of a file: a hash of its random tag (if the file system has extended attributes), inode number and
/// birth time. So neither a copy with the same tag nor a new file that reuses the inode has the same identity.
pub(super) fn of_file(file: &File) -> io::Result<DataIdentity> {
    look_at_file(file).map(|(identity, _)| identity)
}

/// Returns a file's identity, and whether that identity is weak: based only on the inode number, which may be reused.
fn look_at_file(file: &File) -> io::Result<(DataIdentity, bool)> {
    let mut hasher = blake3::Hasher::new();
    let flags = StatxFlags::INO | StatxFlags::BTIME;
    let status = rustix::fs::statx(file.as_fd(), "", AtFlags::EMPTY_PATH, flags)?;
    hasher.update(&file.metadata()?.ino().to_le_bytes());
    let has_birth = status.stx_mask & StatxFlags::BTIME.bits() != 0;
    if has_birth {
        hasher.update(&status.stx_btime.tv_sec.to_le_bytes());
        hasher.update(&status.stx_btime.tv_nsec.to_le_bytes());
    }
    let mut tag = [0_u8; TAG_LEN];
    let kind = match rustix::fs::fgetxattr(file, TAG_NAME, &mut tag[..]) {
        Ok(TAG_LEN) => {
            hasher.update(&tag);
            FILE_WITH_TAG
        }
        _ => FILE,
    };
    Ok((with_hash(kind, &hasher), kind == FILE && !has_birth))
}

/// The identity of a loop device's backing file, as text. The text includes the path only if the identity is weak or
/// the file cannot be opened, because a file may be renamed.
pub(super) fn text_of_file(path: &Path) -> String {
    let mut options = std::fs::OpenOptions::new();
    let found = options.read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path);
    match found.and_then(|file| look_at_file(&file)) {
        Ok((identity, weak)) => {
            let hash = blake3::Hash::from(identity.0).to_hex();
            if weak { format!("{hash} at {}", path.display()) } else { hash.to_string() }
        }
        Err(_) => path.display().to_string(),
    }
}

/// The identity of a device: a hash of its persistent identifier `mark` (or of its size if it has no identifier), and a
/// hash of its hardware address `place`.
pub(super) fn of_device(class: Class, mark: &str, place: &str) -> DataIdentity {
    let mut identity = [0; 32];
    identity[0] = match class {
        Class::Disk => DISK,
        Class::Mapped => MAPPED,
        Class::Loop => LOOP,
    };
    identity[1..AT_PLACE].copy_from_slice(&blake3::hash(mark.as_bytes()).as_bytes()[..AT_PLACE - 1]);
    identity[AT_PLACE..].copy_from_slice(&blake3::hash(place.as_bytes()).as_bytes()[..32 - AT_PLACE]);
    DataIdentity(identity)
}

/// True if two device identities have the same class and the same mark (persistent identifier).
pub(super) fn have_one_mark(a: &DataIdentity, b: &DataIdentity) -> bool {
    a.0[..AT_PLACE] == b.0[..AT_PLACE]
}

/// True if two device identities have the same class and the same place (hardware address).
pub(super) fn have_one_place(a: &DataIdentity, b: &DataIdentity) -> bool {
    a.0[0] == b.0[0] && a.0[AT_PLACE..] == b.0[AT_PLACE..]
}

/// The identity of a device in the format of the first release.
pub(super) fn of_number(number: u64, size: u64) -> DataIdentity {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(&size.to_le_bytes());
    with_hash(NUMBERED, &hasher)
}

fn with_hash(kind: u8, hasher: &blake3::Hasher) -> DataIdentity {
    let mut identity = [0; 32];
    identity[0] = kind;
    identity[1..].copy_from_slice(&hasher.finalize().as_bytes()[..31]);
    DataIdentity(identity)
}

/// The device class of an identity. `None` for a file, and for the format of the first release.
fn class_of(recorded: &DataIdentity) -> Option<Class> {
    match recorded.0[0] {
        DISK => Some(Class::Disk),
        MAPPED => Some(Class::Mapped),
        LOOP => Some(Class::Loop),
        _ => None,
    }
}

/// The device that a replica is to be opened on.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ChosenDevice {
    /// The device that the metadata was written for.
    Known(Device),
    /// A replacement disk: the operator chose it by a persistent name, or it is attached where the replica's disk was.
    Another(Device),
}

/// The name of a device in the node config, and what it leads to now.
pub(super) struct DeviceName<'a> {
    pub(super) path: &'a Path,
    pub(super) device: Option<Device>,
    /// The name is persistent: it leads to the same disk whatever the device number is.
    pub(super) follows: bool,
}

impl<'a> DeviceName<'a> {
    pub(super) fn of(path: &'a Path, machine: &DeviceRecords) -> io::Result<Self> {
        Ok(Self { path, device: machine.device_at(path)?, follows: follows_disk(path) })
    }
}

/// Decides on which device a replica is opened: the device that its metadata records, or a replacement. `others` are
/// the node's other volumes. `None` if the configured name leads to no device and the recorded device is not found
/// either.
pub(super) fn choose(
    machine: &DeviceRecords,
    name: &DeviceName<'_>,
    superblock: &Superblock,
    others: &[(String, VolumePaths)],
) -> Result<Option<ChosenDevice>, OpenError> {
    let found = PathSearch { machine, name, superblock, others }.run()?;
    let Some(named) = name.device.clone() else { return Ok(found.map(ChosenDevice::Known)) };
    if found.as_ref().is_some_and(|found| found.number == named.number) {
        return Ok(Some(ChosenDevice::Known(named)));
    }
    let path = name.path.to_owned();
    let in_place = named.likeness(&superblock.identity) == Likeness::InPlace;
    match (found, volume_of(machine, &named, others)) {
        (_, None) if name.follows || in_place => Ok(Some(ChosenDevice::Another(named))),
        (Some(found), _) => Ok(Some(ChosenDevice::Known(found))),
        (None, Some(volume)) => Err(OpenError::OtherVolume { path, volume }),
        (None, None) => Err(OpenError::OtherDisk { path }),
    }
}

/// The volume whose metadata records this device, exactly or as a moved or resized disk. Several disks may share a
/// serial number, so a disk at another place than the recorded one counts only if no matching disk is at the recorded
/// place. A device that holds the root file system belongs to no volume.
fn volume_of(machine: &DeviceRecords, device: &Device, volumes: &[(String, VolumePaths)]) -> Option<String> {
    let may_speak = |(_, paths): &&(String, VolumePaths)| {
        superblock_of(paths).is_ok_and(|found| {
            let is_there = |one: &Device| one.likeness(&found.identity) == Likeness::Same;
            match device.likeness(&found.identity) {
                Likeness::Moved => !machine.devices(device.class).iter().any(is_there),
                likeness => likeness == Likeness::InPlace,
            }
        })
    };
    if machine.below_root().contains(&device.number) {
        return None;
    }
    let found = volume_at(machine, device, volumes).or_else(|| volumes.iter().find(may_speak));
    found.map(|(name, _)| name.clone())
}

/// The volume whose metadata records exactly this device, including its hardware address. Metadata of the first release
/// records a device number instead, so it matches only if it was written since the last reboot.
fn volume_at<'a>(
    machine: &DeviceRecords,
    device: &Device,
    volumes: &'a [(String, VolumePaths)],
) -> Option<&'a (String, VolumePaths)> {
    let by_number = of_number(device.number, device.size);
    let speaks = |paths: &VolumePaths| {
        superblock_of(paths).is_ok_and(|found| {
            let is_numbered = found.identity == by_number && machine.os_boot() == Some(found.os_boot);
            is_numbered || device.likeness(&found.identity) == Likeness::Same
        })
    };
    volumes.iter().find(|(_, paths)| speaks(paths))
}

/// The volume among `volumes` (names and files) whose metadata records the block device at `path`, whatever name the
/// device had when the metadata was written.
#[must_use]
pub fn volume_on(path: &Path, volumes: &[(String, VolumePaths)]) -> Option<String> {
    let machine = DeviceRecords::this();
    let device = machine.device_at(path).ok()??;
    volume_of(&machine, &device, volumes)
}

/// True if this block device, or a part of it, holds the root file system.
#[must_use]
pub fn is_below_root(path: &Path) -> bool {
    let machine = DeviceRecords::this();
    machine.device_at(path).ok().flatten().is_some_and(|device| machine.below_root().contains(&device.number))
}

struct PathSearch<'a> {
    machine: &'a DeviceRecords,
    name: &'a DeviceName<'a>,
    superblock: &'a Superblock,
    others: &'a [(String, VolumePaths)],
}

impl PathSearch<'_> {
    fn named(&self) -> Option<&Device> {
        self.name.device.as_ref()
    }

    fn run(&self) -> Result<Option<Device>, OpenError> {
        let recorded = &self.superblock.identity;
        match class_of(recorded) {
            Some(class) => self.by_mark(recorded, class),
            None if recorded.0[0] == NUMBERED => self.by_number(recorded),
            None => Ok(None),
        }
    }

    fn by_mark(&self, recorded: &DataIdentity, class: Class) -> Result<Option<Device>, OpenError> {
        // In the usual case no other device is examined, so that a hung device cannot hold up this replica.
        if let Some(named) = self.named().filter(|device| device.likeness(recorded) == Likeness::Same) {
            return Ok(Some(named.clone()));
        }
        let devices = self.machine.devices(class);
        let like = |likeness| devices.iter().filter(move |device| device.likeness(recorded) == likeness);
        match like(Likeness::Same).next() {
            Some(same) => Ok(Some(same.clone())),
            None => {
                let why = "its serial number fits, and it sits elsewhere than the replica's disk did";
                self.named_among(like(Likeness::Moved).collect(), why)
            }
        }
    }

    /// Finds the device for metadata of the first release, whose identity is a hash of device number and size.
    fn by_number(&self, recorded: &DataIdentity) -> Result<Option<Device>, OpenError> {
        let is = |device: &Device, size: u64| *recorded == of_number(device.number, size);
        let same_boot = self.machine.os_boot() == Some(self.superblock.os_boot);
        // In the usual case the configured name leads to the recorded device, and no other device is examined.
        if same_boot && let Some(named) = self.named().filter(|named| is(named, named.size)) {
            return Ok(Some(named.clone()));
        }
        let least = self.superblock.geometry.size();
        let has_grown = |device: &&Device| sizes_before(device.size, least).any(|size| is(device, size));
        let classes = [Class::Disk, Class::Mapped, Class::Loop];
        let devices: Vec<Device> = classes.into_iter().flat_map(|c| self.machine.devices(c)).collect();
        if same_boot {
            // Without a reboot, device numbers are unchanged, so each device is compared under its current number.
            let as_it_was = devices.iter().find(|device| is(device, device.size));
            return Ok(as_it_was.or(self.named().filter(has_grown)).cloned());
        }
        // After a reboot the device number may differ, so only the size can match. Find the size that, together with
        // some possible device number, gives the recorded hash.
        let numbers = numbers_before(&devices);
        let mut sizes: Vec<u64> = devices.iter().map(|device| device.size).collect();
        sizes.sort_unstable();
        sizes.dedup();
        let was = |size: &u64| numbers.iter().any(|number| *recorded == of_number(*number, *size));
        let size = sizes.into_iter().filter(|size| *size >= least).find(was);
        let size = size.or_else(|| self.named().filter(has_grown).map(|device| device.size));
        let candidates: Vec<&Device> = devices.iter().filter(|device| Some(device.size) == size).collect();
        self.named_among(candidates, "its size fits, and the metadata of an older release knows no more")
    }

    /// Returns the candidate to which the configured name leads. The evidence for a candidate is weak, so a candidate
    /// that the config does not name may be a foreign disk, and the error asks the operator to name it. Among several
    /// candidates only a persistent link decides. The disks of the root file system and of other volumes are not
    /// candidates. A disk that is merely in use stays a candidate: LVM and others claim a replica's disk because of
    /// signatures that the client wrote to the volume.
    fn named_among(
        &self,
        mut candidates: Vec<&Device>,
        why: &'static str,
    ) -> Result<Option<Device>, OpenError> {
        let below_root = self.machine.below_root();
        candidates.retain(|device| {
            !below_root.contains(&device.number) && volume_at(self.machine, device, self.others).is_none()
        });
        let named = self.named().filter(|named| candidates.contains(named));
        if candidates.is_empty() || self.name.follows || (candidates.len() == 1 && named.is_some()) {
            return Ok(named.cloned());
        }
        let devices = candidates.iter().map(|device| device.node.clone()).collect();
        Err(OpenError::Alike { path: self.name.path.to_owned(), devices, why })
    }
}

/// The sizes that a device of `now` bytes may have had before it was enlarged, given that it held a volume of `least`
/// bytes.
fn sizes_before(now: u64, least: u64) -> impl Iterator<Item = u64> {
    let first = least.div_ceil(GROWTH_STEP);
    let steps = (now / GROWTH_STEP).saturating_sub(first).min(GROWTH_STEPS_MAX);
    [least]
        .into_iter()
        .chain((first..=first + steps).map(|step| step * GROWTH_STEP))
        .filter(move |size| *size < now)
}

/// The device numbers that any of `devices` may have had before the last reboot.
fn numbers_before(devices: &[Device]) -> Vec<u64> {
    let mut majors: Vec<u32> = devices.iter().map(|device| rustix::fs::major(device.number)).collect();
    majors.extend(DYNAMIC_MAJORS);
    majors.sort_unstable();
    majors.dedup();
    let minors = |major: u32| (0..MINORS).map(move |minor| rustix::fs::makedev(major, minor));
    majors.into_iter().flat_map(minors).collect()
}

#[cfg(test)]
mod tests;
