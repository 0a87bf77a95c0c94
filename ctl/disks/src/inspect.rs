//! Inspects the place where a replica is to be created, before anything is written. It finds content that may still be
//! needed, another user of the disk, another volume, and a lack of space.
//!
//! The inspection changes nothing. A disk may be put to another use afterwards, so it is inspected again when its
//! replica is created.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blkrepl_api::size::bytes;
use blkrepl_core::meta::{Area, Layout, sums_file_len};
use blkrepl_core::types::{Geometry, ReplicaSlot, VolumeId};
use blkrepl_host::config::{ConfiguredPaths, NodeConfig};
use blkrepl_host::users;
use blkrepl_storage::VolumePaths;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::error::FilesError;
pub use crate::paths::is_same;
use crate::paths::{Sought, is_block_device};
use crate::place::store::is_store;
pub use crate::place::{Neighbour, Neighbours};
use crate::place::{Place, given};
use crate::signature::signatures;
use crate::{drbd, file_users};

/// Less free space than this counts as none, because a disk is never full to the last byte.
pub const ROOM_MIN: u64 = 1 << 20;

/// The result of inspecting the file or disk on which a replica is to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspection {
    /// The path of the data, if it is a block device.
    pub device: Option<PathBuf>,
    /// Describes content that may still be needed, as a sentence without its full stop.
    pub content: Option<String>,
    /// Why no replica can be created at this place, even if the operator gives up its content.
    pub refusal: Option<String>,
    /// A warning for the operator that does not prevent the creation.
    pub warning: Option<String>,
    /// The state of this DRBD side, if the disk is DRBD's.
    #[serde(default)]
    pub drbd: Option<drbd::Side>,
    /// node.toml names no place, so the replica would be a file in the node's directory.
    #[serde(default)]
    pub is_unnamed: bool,
    /// The path that node.toml names, if the command has chosen another location. The inspection is of this path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configured: Option<PathBuf>,
    /// Checksums would take more than a quarter of the space that is free beside the metadata.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_tight: bool,
    /// The bytes that will be free beside the metadata.
    #[serde(skip)]
    pub meta_room: u64,
    /// An earlier creation that may still be committed, and whose unwritten files are the reason for `refusal`.
    #[serde(skip)]
    pub earlier: Option<VolumeId>,
}

impl Inspection {
    /// Sets `is_tight`, with so many bytes `promised` to other new volumes. Returns the bytes of the checksums.
    pub fn weigh_sums(&mut self, geometry: &Geometry, promised: u64) -> u64 {
        let len = sums_file_len(geometry.blocks());
        self.is_tight = len + 4 * ROOM_MIN > self.meta_room.saturating_sub(promised) / 4;
        len
    }
}

/// Names and files of other volumes, as `blkrepl-storage` asks for them.
pub fn places(neighbours: &Neighbours) -> Vec<(String, VolumePaths)> {
    neighbours.all().iter().map(|n| (n.name.clone(), n.place.paths().clone())).collect()
}

/// Inspects a place. `others`: how many other replicas the volume has. This call blocks.
pub fn examine(place: &Place, geometry: &Geometry, others: usize, neighbours: &Neighbours) -> Inspection {
    examine_with(place, geometry, others, neighbours, |findings| {
        look_at_data(&place.paths().data, geometry, findings)
    })
}

/// Like [`examine`], with the caller's inspection of the data.
pub(crate) fn examine_with(
    place: &Place,
    geometry: &Geometry,
    others: usize,
    neighbours: &Neighbours,
    look_at_data: impl FnOnce(&mut Inspection) -> Result<(), FilesError>,
) -> Inspection {
    let mut findings = Inspection::default();
    let looked = blkrepl_reactor::probe()
        .map_err(|error| FilesError::Unfit(error.to_string()))
        .and_then(|()| check_free(place, neighbours))
        .and_then(|()| look_at_data(&mut findings))
        .and_then(|()| look_for_room(place, geometry, others, &mut findings));
    findings.refusal = looked.err().map(|error| error.to_string());
    let meta = &place.paths().meta;
    if findings.content.is_none() && meta.symlink_metadata().is_ok() {
        findings.content = Some(format!("{} exists: the metadata of a replica", meta.display()));
    }
    findings
}

/// Describes a block device's content, as a sentence without its full stop; `None` if it is blank, or no block device.
///
/// # Errors
/// The content cannot be determined.
pub(crate) fn content_of_device(path: &Path) -> Result<Option<String>, FilesError> {
    if !is_block_device(path) {
        return Ok(None);
    }
    let found = signatures(path)?;
    Ok((!found.is_empty()).then(|| format!("{} holds {found}", path.display())))
}

/// A fingerprint of a block device's content: its signatures and partition table ids. `None` if they cannot be read, or
/// the path is not a block device.
pub(crate) fn marks_of_device(path: &Path) -> Option<String> {
    let found = is_block_device(path).then(|| signatures(path));
    let marks = found?.ok()?.marks();
    Some(format!("{marks}{}", table_ids(path).ok()?))
}

/// The disk ids in the MBR and the GPT header, which the list of signatures does not include.
fn table_ids(path: &Path) -> io::Result<String> {
    let mut beginning = Vec::new();
    File::open(path)?.take(8192).read_to_end(&mut beginning)?;
    let hex = |at: usize, len| {
        beginning.get(at..at + len).map(|id| id.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    };
    let is = |at: usize, magic: &[u8]| beginning.get(at..at + magic.len()) == Some(magic);
    let mbr = is(510, &[0x55, 0xaa]).then(|| hex(440, 4)).flatten();
    // The GPT header is in the second sector, at offset 512 or 4096.
    let gpt = [512, 4096].into_iter().filter(|at| is(*at, b"EFI PART")).filter_map(|at| hex(at + 56, 16));
    Ok(mbr.into_iter().chain(gpt).map(|id| format!(", table {id}")).collect())
}

/// Fails if the place belongs to another volume, running or not, or if node.toml configures this volume under its
/// present name instead of the name of its files.
///
/// # Errors
/// The message names the volume, and says what to do.
pub fn check_free(place: &Place, neighbours: &Neighbours) -> Result<(), FilesError> {
    place.check_section(neighbours)?;
    let paths = place.paths();
    let belongs = |path: &Path, name: &str| {
        Err(FilesError::Unfit(format!(
            "{} belongs to volume {name}; give this volume a place of its own in node.toml",
            path.display()
        )))
    };
    // First identify the disk by the other volumes' metadata, which works even if the disk's path has changed.
    if is_block_device(&paths.data)
        && let Some(name) = blkrepl_storage::volume_on(&paths.data, &places(neighbours))
    {
        return belongs(&paths.data, &name);
    }
    let data = Sought::new(&paths.data);
    let meta = Sought::new(&paths.meta);
    // The usual path of a store ends in `.store`, and takes a system call to work out.
    let may_be_store = data.exists() || paths.data.extension().is_some_and(|ending| ending == "store");
    // A file that exists may have any other path, too.
    let suspects = if may_be_store || meta.exists() {
        neighbours.all()
    } else {
        neighbours.at([&paths.data, &paths.meta])
    };
    for other in suspects {
        let Neighbour { name, place } = &*other;
        if data.is(&place.paths.data)
            || ((may_be_store || place.store.is_some()) && data.is(&place.store_path()))
        {
            return belongs(&paths.data, name);
        }
        if meta.is(&place.paths.meta) {
            return belongs(&paths.meta, name);
        }
    }
    Ok(())
}

/// The volumes that node.toml or an operator gave a place on this machine, by the names of their files.
pub fn placed(config: &NodeConfig) -> Vec<(String, VolumePaths)> {
    let paths = |volume: &str| {
        let (data, meta) = config.volume_paths(volume);
        VolumePaths { data, meta }
    };
    let mut given = given::all(&config.dir);
    given.retain(|(name, ..)| config.volumes.get(name).is_none_or(|section| section.data.is_none()));
    let configured = config.volumes.keys().filter(|name| given.iter().all(|(other, ..)| other != *name));
    let mut volumes: Vec<_> = configured.map(|name| (name.clone(), paths(name))).collect();
    volumes.extend(given.into_iter().map(|(name, _, data)| {
        let paths = VolumePaths { data, ..paths(&name) };
        (name, paths)
    }));
    volumes
}

/// The name of the volume whose replica is on `device`. The replicas' metadata decides. If a volume's metadata cannot
/// be read, for example because its file system is not mounted yet, the configured path decides. A disk with
/// snapshot space counts as the replica's, too.
///
/// # Errors
/// The disk holds no replica.
pub fn volume_on(config: &NodeConfig, device: &Path) -> Result<String, FilesError> {
    let volumes = placed(config);
    let may_be = |(_, paths): &&(String, VolumePaths)| {
        is_same(&paths.data, device) && blkrepl_storage::superblock_of(paths).is_err()
    };
    // Never match a disk that holds the root file system by its path alone: device names can change at a reboot.
    let may_be_one = !blkrepl_storage::is_below_root(device);
    let by_config =
        || if may_be_one { volumes.iter().find(may_be).map(|(name, _)| name.clone()) } else { None };
    let by_store = || {
        let names =
            |(_, paths): &(&String, &ConfiguredPaths)| paths.store.iter().any(|store| is_same(store, device));
        match config.volumes.iter().find(names) {
            Some((name, _)) if is_store(device) => Some(name.clone()),
            _ => None,
        }
    };
    blkrepl_storage::volume_on(device, &volumes).or_else(by_config).or_else(by_store).ok_or_else(|| {
        let shown = device.display();
        FilesError::Unfit(if device.is_file() {
            format!("{shown} is no disk; `blkrepl volume show VOLUME` names the files of replicas")
        } else {
            format!("{shown} holds no replica of a volume in {}", config.file.display())
        })
    })
}

pub(crate) fn look_at_data(
    path: &Path,
    geometry: &Geometry,
    findings: &mut Inspection,
) -> Result<(), FilesError> {
    let shown = path.display();
    let found = match fs::metadata(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return is_no_device(path),
        Err(error) => return Err(FilesError::Unfit(format!("{shown} cannot be examined: {error}"))),
    };
    if found.is_file() {
        if !blkrepl_storage::holds_nothing(path) {
            findings.content = Some(format!("{shown} exists and may hold data"));
        }
        return Ok(());
    }
    if !found.file_type().is_block_device() {
        return Err(FilesError::Unfit(format!(
            "{shown} is neither a file nor a block device; correct its path in node.toml"
        )));
    }
    findings.device = Some(path.to_owned());
    let mut disk = hold(path)?;
    let cannot_read = |error: io::Error| FilesError::Unfit(format!("{shown} cannot be read: {error}"));
    let size = disk.seek(SeekFrom::End(0)).map_err(cannot_read)?;
    if size < geometry.size() {
        return Err(FilesError::Unfit(format!(
            "{shown} has {size} bytes, the volume needs {}",
            geometry.size()
        )));
    }
    disk.rewind().and_then(|()| disk.read_exact(&mut [0; 4096])).map_err(cannot_read)?;
    findings.content = content_of_device(path)?;
    findings.drbd = drbd::disk::behind(path).ok().flatten().map(|found| found.superblock.side());
    Ok(())
}

/// Fails if a missing path is under /dev, because a file created there would be in memory.
///
/// # Errors
/// The path is under /dev. The message says that the device is missing, and what to do.
pub fn is_no_device(path: &Path) -> Result<(), FilesError> {
    if blkrepl_storage::names_device(path) {
        return Err(FilesError::Unfit(format!(
            "there is no device {}; connect it, or correct its path in node.toml",
            path.display()
        )));
    }
    Ok(())
}

/// Opens a disk exclusively, and fails if it has another user. The kernel refuses a disk that is mounted, used for
/// swap, or part of another device, and procfs reveals a virtual machine that writes to it.
pub fn hold(path: &Path) -> Result<File, FilesError> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(OFlags::EXCL.bits().cast_signed());
    let disk = options.open(path).map_err(|error| {
        FilesError::Unfit(match error.raw_os_error() {
            Some(libc::EBUSY) => format!("{} is in use: {}", path.display(), user_of(path)),
            _ => format!("{} cannot be opened: {error}", path.display()),
        })
    })?;
    match file_users::user_of(path) {
        Some(user) => Err(FilesError::Unfit(format!("{} is in use: {user}", path.display()))),
        None => Ok(disk),
    }
}

/// Describes the user of a busy disk, as far as that is easy to find out.
fn user_of(path: &Path) -> String {
    let number = fs::metadata(path).map(|found| found.rdev()).unwrap_or_default();
    let place = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let user = fs::canonicalize(place).ok().and_then(|place| users::user_of(&place));
    let is_drbd = user.as_ref().is_some_and(|user| user.starts_with("drbd"));
    let user = user.map(|user| if is_drbd { format!("{user}; `drbdadm down` ends that") } else { user });
    user.unwrap_or_else(|| format!("`fuser -v {}` and `lsblk` may show what uses it", path.display()))
}

/// Checks the free space. A sparse data file may be larger than the free space, but the metadata must fit at once.
fn look_for_room(
    place: &Place,
    geometry: &Geometry,
    others: usize,
    findings: &mut Inspection,
) -> Result<(), FilesError> {
    let needed = metadata_len(geometry, others) + ROOM_MIN;
    let (meta_dir, free) = room(&place.paths().meta)?;
    if free < needed {
        return Err(FilesError::Unfit(format!(
            "{} has {} free, and the volume's metadata alone needs {}; free some space",
            meta_dir.display(),
            bytes(free),
            bytes(needed)
        )));
    }
    findings.meta_room = free - needed;
    findings.weigh_sums(geometry, 0);
    if findings.device.is_none() {
        let (dir, free) = room(&place.paths().data)?;
        if free < geometry.size() {
            findings.warning = Some(format!(
                "{} has {} free, and the volume may grow to {}: see to it that the space is there in time",
                dir.display(),
                bytes(free),
                bytes(geometry.size())
            ));
        }
    }
    Ok(())
}

/// The disk space in bytes that new metadata needs from the start.
fn metadata_len(geometry: &Geometry, others: usize) -> u64 {
    let layout = Layout::new(geometry);
    let intent = layout.area(Area::Intent);
    let dirty = layout.area(Area::Dirty(ReplicaSlot(0)));
    intent.offset() + intent.byte_len() + dirty.byte_len() * others as u64
}

/// The nearest existing directory above `file`, and the free bytes on that directory's file system.
pub fn room(file: &Path) -> Result<(PathBuf, u64), FilesError> {
    let dir = file.ancestors().skip(1).find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));
    let free = rustix::fs::statvfs(dir)
        .map_err(|e| FilesError::Unfit(format!("{} cannot be examined: {e}", dir.display())))?;
    Ok((dir.to_owned(), free.f_bavail.saturating_mul(free.f_frsize)))
}

#[cfg(test)]
mod tests {
    use crate::files::NewVolume;
    use blkrepl_core::types::{ClusterId, Incarnation, LineageId, Member, NodeId, VolumeId};
    use blkrepl_host::config;

    use super::*;
    use crate::files::create_first;

    #[test]
    fn as_long_as_there_is_no_metadata_a_disk_may_hold_what_the_config_says() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, link, other] = ["disk", "link", "other"].map(|name| dir.path().join(name));
        File::create(&disk).unwrap();
        File::create(&other).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let own = "id = 1\nname = \"n1\"\nkind = \"data\"\n";
        let at = "control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        let text =
            format!("[node]\n{own}[listen]\n{at}[[cluster]]\n{own}{at}[volume.vol0]\ndata = \"link\"\n");
        let config = config::parse(&dir.path().join("node.toml"), &text).unwrap();
        assert_eq!(volume_on(&config, &disk).unwrap(), "vol0");
        assert!(volume_on(&config, &other).is_err());
        let new = NewVolume {
            id: VolumeId(7),
            name: "vol0".into(),
            geometry: Geometry::new(1 << 20, 4096, 1 << 20).unwrap(),
            replicas: vec![NodeId(1)],
            lineage: LineageId(9),
            adopted: false,
            home: None,
            locations: Default::default(),
            known: None,
        };
        let me = Member { node: NodeId(1), incarnation: Incarnation { boot: 1, nonce: 1 } };
        create_first(&Place::of(&config, "vol0", new.id), &new, ClusterId(5), me, 0).unwrap();
        assert!(volume_on(&config, &disk).is_err(), "the metadata knows better: it is of a file");
    }

    #[test]
    fn a_neighbours_path_is_taken_whether_or_not_its_file_exists() {
        let dir = tempfile::tempdir().unwrap();
        let own = "id = 1\nname = \"n1\"\nkind = \"data\"\n";
        let at = "control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        let text = format!("[node]\n{own}[listen]\n{at}[[cluster]]\n{own}{at}");
        let config = config::parse(&dir.path().join("node.toml"), &text).unwrap();
        let db = Neighbours::from(Neighbour { name: "db".into(), place: Place::at(&config, "db", None) });
        let is_free =
            |data| check_free(&Place::at(&config, "wal", Some(&dir.path().join(data))), &db).is_ok();
        std::os::unix::fs::symlink("db.store", dir.path().join("link")).unwrap();
        assert_eq!(["db.data", "db.store", "wal.data", "link"].map(is_free), [false, false, true, true]);
        for file in ["db.data", "db.store", "wal.data"] {
            File::create(dir.path().join(file)).unwrap();
        }
        assert_eq!(["db.data", "db.store", "wal.data", "link"].map(is_free), [false, false, true, false]);
    }

    #[test]
    fn another_partition_table_makes_another_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        let ids = |guid: u8, sector: usize| {
            let mut bytes = vec![0; 9000];
            bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
            bytes[sector..sector + 8].copy_from_slice(b"EFI PART");
            bytes[sector + 56] = guid;
            fs::write(&disk, bytes).unwrap();
            table_ids(&disk).unwrap()
        };
        assert_eq!(ids(7, 512), ids(7, 512));
        assert_ne!(ids(7, 512), ids(8, 512));
        assert_ne!(ids(7, 4096), ids(8, 4096));
        fs::write(&disk, "short").unwrap();
        assert_eq!(table_ids(&disk).unwrap(), "");
    }

    #[test]
    fn a_file_with_content_is_told_of_although_it_has_no_blocks() {
        let geometry = Geometry::new(1 << 20, 4096, 1 << 20).unwrap();
        let mut findings = Inspection::default();
        look_at_data(Path::new("/proc/version"), &geometry, &mut findings).unwrap();
        assert!(findings.content.is_some());
    }
}
