//! Finds the users of a block device.
//!
//! There are two checks. A search of procfs and sysfs describes the user in words. An exclusive open asks the kernel,
//! whose answer is certain. Neither check hangs on a file system whose server is dead, or on a missing primary.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

use crate::mounts::{self, Mount};
use crate::{hanging, loops};

/// Timeout for opening a device. The first open of a new device reads its partition table, and so may wait for a
/// primary.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of opening a device exclusively.
#[derive(Debug)]
pub enum Claim {
    /// The device was free. While this descriptor is open, nothing can mount the device or build on it.
    Ours(OwnedFd),
    /// A part of the kernel holds the device: a file system, its journal or log, a storage target, or a stacked device.
    Taken,
    /// The open failed for another reason, or timed out. The device is probably free, because the kernel checks for a
    /// holder first.
    Unopened,
}

/// Opens a device exclusively (`O_EXCL`), with a timeout.
pub fn claim(node: &Path) -> Claim {
    let node = node.to_owned();
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::NONBLOCK | OFlags::CLOEXEC;
    // A descriptor that comes after the timeout is closed at once.
    match hanging::within(OPEN_TIMEOUT, move || rustix::fs::open(&node, flags, Mode::empty())) {
        Ok(Some(Ok(fd))) => Claim::Ours(fd),
        Ok(Some(Err(rustix::io::Errno::BUSY))) => Claim::Taken,
        Ok(Some(Err(error))) => {
            tracing::debug!("cannot open the device: {error}");
            Claim::Unopened
        }
        Ok(None) => Claim::Unopened,
        Err(error) => {
            tracing::warn!("cannot start a thread to open the device: {error}");
            Claim::Unopened
        }
    }
}

/// The names and device numbers of a disk, its partitions, and optionally the devices stacked on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    names: BTreeSet<String>,
    numbers: BTreeSet<String>,
    /// The names that have no number, such as those of removed partitions.
    unnumbered: BTreeSet<String>,
}

impl Tree {
    /// Collects the disk with this sysfs directory, its partitions, and all devices stacked on them, recursively.
    pub fn with_holders(disk: &Path) -> Self {
        Self::at(disk, true)
    }

    fn at(disk: &Path, with_holders: bool) -> Self {
        let mut tree = Self::default();
        let mut places = vec![disk.to_owned()];
        while let Some(place) = places.pop() {
            let Some(name) = place.file_name().and_then(|name| name.to_str()) else { continue };
            if !tree.names.insert(name.to_owned()) {
                continue;
            }
            match fs::read_to_string(place.join("dev")) {
                Ok(number) => tree.numbers.insert(number.trim().to_owned()),
                Err(_) => tree.unnumbered.insert(name.to_owned()),
            };
            places.extend(partitions(&place));
            if with_holders {
                places.extend(entries(&place.join("holders")));
            }
        }
        tree
    }

    /// Whether a mount is on one of these devices. A btrfs mount has a device number of its own, so it is matched by
    /// its source. So is the mount of a device whose number is not known.
    pub fn shows(&self, mount: &Mount) -> bool {
        let names = if mount.number.starts_with("0:") { &self.names } else { &self.unnumbered };
        let is_named = mount.source.strip_prefix("/dev/").is_some_and(|name| names.contains(name));
        self.numbers.contains(&mount.number) || is_named
    }

    /// Whether a descriptor in procfs refers to one of the devices. This calls `stat` on the open file.
    pub fn is_open_as(&self, fd: &Path) -> bool {
        fs::metadata(fd).is_ok_and(|found| self.has_node(&found))
    }

    fn has_node(&self, found: &fs::Metadata) -> bool {
        let number = format!("{}:{}", rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
        found.file_type().is_block_device() && self.numbers.contains(&number)
    }

    /// Whether a path is the kernel's name of one of the devices.
    fn has_name(&self, path: &Path) -> bool {
        path.to_str()
            .and_then(|path| path.strip_prefix("/dev/"))
            .is_some_and(|name| self.names.contains(name))
    }

    /// The paths of the devices in this tree that are used as swap.
    pub fn swaps(&self) -> Vec<PathBuf> {
        mounts::swaps().into_iter().filter(|path| self.has_name(path)).collect()
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()))
}

/// The sysfs directories of a disk's partitions.
pub fn partitions(disk: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(disk).filter(|path| path.join("partition").exists())
}

/// The sysfs directories of the devices (device mapper, md) that are stacked directly on a disk or its partitions.
pub fn holders(disk: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    partitions(disk).chain([disk.to_owned()]).flat_map(|place| entries(&place.join("holders")))
}

/// Describes what uses a disk or partition, given by its sysfs directory; `None` if no user is visible. Opens nothing,
/// and looks at no file that may be on another machine.
pub fn user_of(disk: &Path) -> Option<String> {
    let tree = Tree::at(disk, false);
    // Each map unit has a mount table of its own, so reading them all is slow.
    let own = Some(mounts::own()).filter(|own| own.iter().any(|mount| tree.shows(mount)));
    let mounts = own.unwrap_or_else(mounts::everywhere);
    let mounted = mounts.iter().find(|mount| tree.shows(mount));
    mounted
        .map(|mount| format!("it is mounted at {}", mount.at.display()))
        .or_else(|| mounts::doubt(&mounts))
        .or_else(|| built_on(disk, &tree))
        .or_else(|| loop_device(&tree))
        .or_else(|| (!tree.swaps().is_empty()).then(|| "it is swapped to".to_owned()))
        .or_else(|| {
            openers(&tree, &mounts).next().map(|(pid, name)| format!("process {pid} ({name}) has it open"))
        })
}

/// Describes a device (device mapper, md) or a mounted btrfs that is stacked on the disk. btrfs is looked up in sysfs,
/// because its mounts do not show the disk's device number.
fn built_on(disk: &Path, tree: &Tree) -> Option<String> {
    if let Some(holder) = holders(disk).next() {
        return Some(format!("{} is built on it", holder.file_name()?.to_string_lossy()));
    }
    let mut devices = entries(Path::new("/sys/fs/btrfs")).map(|system| system.join("devices"));
    let on_it = devices.any(|devices| tree.names.iter().any(|name| devices.join(name).exists()));
    on_it.then(|| "a mounted btrfs is on it".to_owned())
}

/// A loop device backed by the disk or one of its partitions. The kernel then holds the device open, not a process.
fn loop_device(tree: &Tree) -> Option<String> {
    let name = loops::showing(|path, found| tree.has_name(path) || found.is_some_and(|f| tree.has_node(f)))?;
    Some(format!("/dev/{name} shows it"))
}

/// The processes that have one of the devices open, each with its name. Only files on in-memory file systems are
/// checked: device nodes are there, in containers too.
pub fn openers(tree: &Tree, mounts: &[Mount]) -> impl Iterator<Item = (u32, String)> {
    let in_memory: BTreeSet<u64> = mounts.iter().filter(|m| m.is_in_memory()).map(|m| m.id).collect();
    mounts::processes().filter(|(pid, _)| *pid != std::process::id()).filter_map(move |(pid, process)| {
        let mut nodes = mounts::descriptors(&process).filter(|(_, mount)| in_memory.contains(mount));
        nodes.any(|(fd, _)| tree.is_open_as(&fd)).then(|| (pid, mounts::name_of(&process)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake sysfs directory: a disk with one partition, and a device-mapper device on that partition.
    fn sysfs() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let make = |path: &str, dev: &str| {
            fs::create_dir_all(dir.path().join(path).join("holders")).unwrap();
            fs::write(dir.path().join(path).join("dev"), dev).unwrap();
        };
        make("nbd0", "43:0\n");
        make("nbd0/nbd0p1", "43:1\n");
        make("dm-3", "253:3\n");
        fs::write(dir.path().join("nbd0/nbd0p1/partition"), "1\n").unwrap();
        std::os::unix::fs::symlink(dir.path().join("dm-3"), dir.path().join("nbd0/nbd0p1/holders/dm-3"))
            .unwrap();
        dir
    }

    fn mount(number: &str, source: &str) -> Mount {
        let kind = "ext4".to_owned();
        let at = PathBuf::from("/srv");
        Mount { id: 1, number: number.to_owned(), at, kind, source: source.to_owned(), read_only: false }
    }

    #[test]
    fn a_mount_of_a_partition_or_of_what_is_built_on_it_is_one_of_the_disk() {
        let dir = sysfs();
        let disk = dir.path().join("nbd0");
        let alone = Tree::at(&disk, false);
        let all = Tree::at(&disk, true);
        for (number, source, in_alone, in_all) in [
            ("43:0", "/dev/nbd0", true, true),
            ("43:1", "/dev/anything", true, true),
            ("253:3", "/dev/mapper/vg-data", false, true),
            // A btrfs mount, which has a device number of its own.
            ("0:44", "/dev/nbd0p1", true, true),
            ("43:16", "/dev/nbd1", false, false),
            ("0:44", "/dev/nbd01", false, false),
            ("8:1", "nbd0", false, false),
        ] {
            let mount = mount(number, source);
            assert_eq!((alone.shows(&mount), all.shows(&mount)), (in_alone, in_all), "{number} {source}");
        }
    }

    #[test]
    fn a_mount_of_a_removed_partition_is_known_by_its_source_and_not_by_its_old_number() {
        let dir = sysfs();
        fs::remove_file(dir.path().join("nbd0/nbd0p1/dev")).unwrap();
        let tree = Tree::at(&dir.path().join("nbd0"), false);
        assert!(tree.shows(&mount("43:1", "/dev/nbd0p1")));
        assert!(!tree.shows(&mount("43:1", "/dev/nvme0n1p1")));
        assert!(!tree.shows(&mount("8:0", "/dev/nbd0")), "the disk still has its number");
    }

    #[test]
    fn a_device_that_is_not_there_is_nobodys() {
        assert!(matches!(claim(Path::new("/dev/no-such-device")), Claim::Unopened));
    }
}
