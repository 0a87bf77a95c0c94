//! Who uses a device.
//!
//! Two answers: what can be seen in procfs and sysfs, in words, and whether the kernel lets somebody have the device
//! for itself, which is certain. Neither waits: not for a file system whose server is dead, nor for a primary.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

use super::device::{self, Mapped};
use super::loops;
use super::mounts::{self, Mount};

/// How long a device may take to be opened. Who opens a fresh one reads its table of partitions, and waits for a
/// primary in that.
const OPEN_LIMIT: Duration = Duration::from_secs(2);

/// What the kernel says to whoever wants a device for itself.
#[derive(Debug)]
pub enum Claim {
    /// Nobody has it. As long as this is held, nobody can mount it or build on it.
    Ours(OwnedFd),
    /// Somebody in the kernel has it: a file system, its journal or log, a target, whatever is built on it.
    Taken,
    /// Nobody has it, as far as it is known: it cannot be opened now. The kernel looks for who has it first.
    Unopened,
}

/// Asks the kernel for a device for ourselves.
pub fn claim(node: &Path) -> Claim {
    let (tell, told) = mpsc::channel();
    let node = node.to_owned();
    let open = move || {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::NONBLOCK | OFlags::CLOEXEC;
        // Nobody listens any more when it took too long; then it is closed at once.
        let _unheard = tell.send(rustix::fs::open(&node, flags, Mode::empty()));
    };
    if let Err(error) = std::thread::Builder::new().name("claim".into()).spawn(open) {
        tracing::warn!("cannot start a thread to open the device: {error}");
        return Claim::Unopened;
    }
    match told.recv_timeout(OPEN_LIMIT) {
        Ok(Ok(fd)) => Claim::Ours(fd),
        Ok(Err(rustix::io::Errno::BUSY)) => Claim::Taken,
        Ok(Err(error)) => {
            tracing::debug!("cannot open the device: {error}");
            Claim::Unopened
        }
        Err(_) => Claim::Unopened,
    }
}

/// A disk, its partitions, and what the kernel has built on them: names and device numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    names: BTreeSet<String>,
    numbers: BTreeSet<String>,
}

impl Tree {
    /// The disk, its partitions, what is built on them, and on that.
    pub fn with_holders(device: &Mapped) -> Self {
        Self::at(&device::sysfs(device.index), true)
    }

    fn at(disk: &Path, with_holders: bool) -> Self {
        let mut tree = Self::default();
        let mut places = vec![disk.to_owned()];
        while let Some(place) = places.pop() {
            let Some(name) = place.file_name().and_then(|name| name.to_str()) else { continue };
            if !tree.names.insert(name.to_owned()) {
                continue;
            }
            tree.numbers.extend(fs::read_to_string(place.join("dev")).ok().map(|n| n.trim().to_owned()));
            places.extend(entries(&place).filter(|path| path.join("partition").exists()));
            if with_holders {
                places.extend(entries(&place.join("holders")));
            }
        }
        tree
    }

    /// Whether a mount shows any of it. A btrfs has a number of its own, and names its device.
    pub fn shows(&self, mount: &Mount) -> bool {
        let named = mount.source.strip_prefix("/dev/").is_some_and(|name| self.names.contains(name));
        self.numbers.contains(&mount.number) || (named && mount.number.starts_with("0:"))
    }

    /// Whether a descriptor is of one of the devices. Looks at the file itself.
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

    /// Names of those that are swapped to.
    pub fn swaps(&self) -> Vec<PathBuf> {
        mounts::swaps().into_iter().filter(|path| self.has_name(path)).collect()
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()))
}

/// Who uses a device, in words; `None` if nobody does that can be seen.
pub fn user(device: &Mapped) -> Option<String> {
    user_of(&device::sysfs(device.index))
}

/// The same of any disk or partition, by its place in sysfs. Opens nothing, and looks at no file that may be on another
/// machine.
pub fn user_of(disk: &Path) -> Option<String> {
    let tree = Tree::at(disk, false);
    let mounts = mounts::everywhere();
    let mounted = mounts.iter().find(|mount| tree.shows(mount));
    mounted
        .map(|mount| format!("it is mounted at {}", mount.at.display()))
        .or_else(|| mounts::doubt(&mounts))
        .or_else(|| built_on(disk, &tree))
        .or_else(|| loop_device(&tree))
        .or_else(|| (!tree.swaps().is_empty()).then(|| "it is swapped to".to_owned()))
        .or_else(|| opener(&tree, &mounts))
}

/// What the kernel has built on it: device mapper, md; btrfs, whose mounts bear a number of their own.
fn built_on(disk: &Path, tree: &Tree) -> Option<String> {
    let places = entries(disk).filter(|path| path.join("partition").exists()).chain([disk.to_owned()]);
    if let Some(holder) = places.flat_map(|place| entries(&place.join("holders"))).next() {
        return Some(format!("{} is built on it", holder.file_name()?.to_string_lossy()));
    }
    let mut devices = entries(Path::new("/sys/fs/btrfs")).map(|system| system.join("devices"));
    let on_it = devices.any(|devices| tree.names.iter().any(|name| devices.join(name).exists()));
    on_it.then(|| "a mounted btrfs is on it".to_owned())
}

/// A loop device that shows it, or a partition of it: the kernel has it open then, and no process.
fn loop_device(tree: &Tree) -> Option<String> {
    let name = loops::showing(|path, found| tree.has_name(path) || found.is_some_and(|f| tree.has_node(f)))?;
    Some(format!("/dev/{name} shows it"))
}

/// A process that has it open. Device nodes are on file systems in memory, in containers, too; no other file is looked
/// at.
fn opener(tree: &Tree, mounts: &[Mount]) -> Option<String> {
    let in_memory: BTreeSet<u64> = mounts.iter().filter(|m| m.is_in_memory()).map(|m| m.id).collect();
    for (pid, process) in mounts::processes().filter(|(pid, _)| *pid != std::process::id()) {
        let mut nodes = mounts::descriptors(&process).filter(|(_, mount)| in_memory.contains(mount));
        if nodes.any(|(fd, _)| tree.is_open_as(&fd)) {
            return Some(format!("process {pid} ({}) has it open", mounts::name_of(&process)));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that looks as sysfs does: a disk with a partition, a volume group on that.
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
        let (kind, at) = ("ext4".to_owned(), PathBuf::from("/srv"));
        Mount { id: 1, number: number.to_owned(), at, kind, source: source.to_owned(), read_only: false }
    }

    #[test]
    fn a_mount_of_a_partition_or_of_what_is_built_on_it_is_one_of_the_disk() {
        let dir = sysfs();
        let disk = dir.path().join("nbd0");
        let (alone, all) = (Tree::at(&disk, false), Tree::at(&disk, true));
        for (number, source, in_alone, in_all) in [
            ("43:0", "/dev/nbd0", true, true),
            ("43:1", "/dev/anything", true, true),
            ("253:3", "/dev/mapper/vg-data", false, true),
            // A btrfs.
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
    fn a_device_that_is_not_there_is_nobodys() {
        assert!(matches!(claim(Path::new("/dev/no-such-device")), Claim::Unopened));
    }
}
