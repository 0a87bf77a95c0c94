//! The mount tables of this machine, one for each mount namespace, as procfs has them.
//!
//! Reads only procfs, and only entries that do not call into a file system: a file system whose server is dead blocks
//! every caller.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::system_text::{self, unescape};

/// A mount: proc(5), `/proc/PID/mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount id, which `/proc/PID/fdinfo` shows as `mnt_id` for each file that is open on this mount.
    pub id: u64,
    /// Device number of its file system, such as `43:0`.
    pub number: String,
    /// The mount point, as processes of its namespace see it.
    pub at: PathBuf,
    /// Kind of file system.
    pub kind: String,
    /// The mount source, as it was given to `mount`.
    pub source: String,
    /// The file system itself is read-only, not just this mount.
    pub read_only: bool,
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        // In a mountinfo line, a lone dash ends the variable number of optional fields.
        let (place, system) = line.split_once(" - ")?;
        let place: Vec<&str> = place.split(' ').collect();
        let mut system = system.split(' ');
        Some(Self {
            id: place.first()?.parse().ok()?,
            number: (*place.get(2)?).to_owned(),
            at: PathBuf::from(unescape(place.get(4)?)),
            kind: system.next()?.to_owned(),
            source: unescape(system.next()?).to_string_lossy().into_owned(),
            // Since Linux 6.15, ext4 shows `emergency_ro` when an error has made it read-only.
            read_only: system.next()?.split(',').any(|option| matches!(option, "ro" | "emergency_ro")),
        })
    }

    /// Whether the file system is in memory, so that a `stat` on it cannot hang.
    pub fn is_in_memory(&self) -> bool {
        matches!(self.kind.as_str(), "devtmpfs" | "tmpfs" | "ramfs")
    }
}

/// The mounts in a table, in the order in which they were made.
fn parse(table: &str) -> Vec<Mount> {
    table.lines().filter_map(Mount::parse).collect()
}

/// The mounts that this process sees. Empty if the table cannot be read: see [`doubt`].
pub fn own() -> Vec<Mount> {
    parse(&system_text::read("/proc/self/mountinfo").unwrap_or_default())
}

/// The reason to treat a device as possibly mounted, if this process's mount table could not be read.
pub fn doubt(own: &[Mount]) -> Option<String> {
    own.is_empty().then(|| "it may be mounted: /proc/self/mountinfo cannot be read".into())
}

/// The mounts of all other mount namespaces, each with the pid of one process in that namespace.
pub fn elsewhere() -> Vec<(u32, Mount)> {
    let mut seen = BTreeSet::from([namespace(Path::new("/proc/self"))]);
    // Skip processes in a chroot: their paths differ from those of their namespace.
    let has_whole =
        |process: &Path| fs::read_link(process.join("root")).is_ok_and(|root| root == Path::new("/"));
    let first = processes().filter(|(_, process)| has_whole(process) && seen.insert(namespace(process)));
    let table = |process: PathBuf| parse(&system_text::read(process.join("mountinfo")).unwrap_or_default());
    first.flat_map(|(pid, process)| table(process).into_iter().map(move |mount| (pid, mount))).collect()
}

/// The device numbers of the files that a process has mapped, as [`Mount::number`] has them. This blocks while the
/// process is in a page fault.
pub fn mapped_from(process: &Path) -> BTreeSet<String> {
    let number = |line: &str| {
        let (major, minor) = line.split(' ').nth(3)?.split_once(':')?;
        Some(format!("{}:{}", u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?))
    };
    system_text::read(process.join("maps")).unwrap_or_default().lines().filter_map(number).collect()
}

/// The mounts of all mount namespaces that contain a process.
pub fn everywhere() -> Vec<Mount> {
    Tables::read().0.into_values().flatten().collect()
}

/// The mounts of each namespace that has a process.
#[derive(Debug)]
pub struct Tables(BTreeMap<PathBuf, Vec<Mount>>);

impl Tables {
    /// Reads the current mount tables.
    pub fn read() -> Self {
        let mut tables = BTreeMap::from([(namespace(Path::new("/proc/self")).unwrap_or_default(), own())]);
        // A process in a chroot sees only the mounts below its root, so prefer the other processes.
        let (whole, parts): (Vec<_>, Vec<_>) = processes().map(|(_, process)| process).partition(|process| {
            fs::read_link(process.join("root")).is_ok_and(|root| root == Path::new("/"))
        });
        for process in whole.into_iter().chain(parts) {
            let Some(namespace) = namespace(&process) else { continue };
            let table = || parse(&system_text::read(process.join("mountinfo")).unwrap_or_default());
            tables.entry(namespace).or_insert_with(table);
        }
        Self(tables)
    }

    /// All mounts.
    pub fn all(&self) -> impl Iterator<Item = &Mount> {
        self.0.values().flatten()
    }

    /// The mounts that hold a process's working directory, executable and root. Paths are looked up in the process's
    /// own namespace: `/` in a container is another disk than `/` outside.
    pub fn places(&self, process: &Path) -> impl Iterator<Item = &Mount> {
        let table = namespace(process).and_then(|namespace| self.0.get(&namespace));
        let paths =
            ["cwd", "exe", "root"].into_iter().filter_map(|name| fs::read_link(process.join(name)).ok());
        paths.filter_map(move |path| at(table?, &path))
    }
}

/// The mount namespace of a process.
fn namespace(process: &Path) -> Option<PathBuf> {
    fs::read_link(process.join("ns/mnt")).ok()
}

/// The mount that contains `path`: the one with the longest matching mount point, and among equals the last mounted.
pub fn at<'a>(table: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    table.iter().filter(|mount| path.starts_with(&mount.at)).max_by_key(|mount| mount.at.components().count())
}

/// The processes of this machine, each as its pid and its directory in procfs.
pub fn processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok);
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

/// The open descriptors of a process, each as its path in `/proc/PID/fd` and the id of the mount that its file is on.
pub fn descriptors(process: &Path) -> impl Iterator<Item = (PathBuf, u64)> {
    let fds = process.join("fd");
    let entries = fs::read_dir(process.join("fdinfo")).into_iter().flatten().filter_map(Result::ok);
    entries.filter_map(move |entry| {
        let info = system_text::read(entry.path()).ok()?;
        let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()?;
        Some((fds.join(entry.file_name()), mount))
    })
}

/// The files and devices that are swapped to.
pub fn swaps() -> Vec<PathBuf> {
    let table = system_text::read("/proc/swaps").unwrap_or_default();
    let paths = table.lines().skip(1).filter_map(|line| line.split_ascii_whitespace().next());
    paths.map(|path| unescape(path).into()).collect()
}

/// Makes this process's mount namespace outlast its other files.
///
/// The last process of a namespace unmounts its file systems as it ends, before the kernel releases its sockets, locks
/// and ublk queues. If that process has served one of these file systems, the unmount waits for a successor that those
/// files keep out. An open namespace is freed only after the files.
pub fn unmount_last() {
    let _has_no_procfs = fs::File::open("/proc/self/ns/mnt").map(std::mem::forget);
}

/// The name of a process.
pub fn name_of(process: &Path) -> String {
    system_text::read(process.join("comm")).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn a_mount_is_read_whatever_its_name() {
        let table = "25 30 0:23 / /dev rw,nosuid shared:2 - devtmpfs udev rw,size=5\n\
                     36 30 43:0 / /a\\040b\\134c rw,noatime shared:9 propagate_from:1 - ext4 /dev/nbd0 rw\n\
                     nonsense\n36 30 43:0 /\n";
        let mounts = parse(table);
        assert_eq!(mounts.len(), 2);
        assert!(mounts[0].is_in_memory() && !mounts[1].is_in_memory());
        let Mount { id, number, at, kind, source, .. } = &mounts[1];
        let seen = (*id, number.as_str(), at.to_str(), kind.as_str(), source.as_str());
        assert_eq!(seen, (36, "43:0", Some("/a b\\c"), "ext4", "/dev/nbd0"));
    }

    #[test]
    fn a_mount_point_that_is_not_utf8_hides_no_mount() {
        let table = b"1 0 8:1 / /caf\xe9 rw - ext4 /dev/sda1 rw\n2 1 43:0 / /srv rw - ext4 /dev/nbd0 rw\n";
        let mounts = parse(&system_text::escape(table));
        let places: Vec<&[u8]> = mounts.iter().map(|mount| mount.at.as_os_str().as_encoded_bytes()).collect();
        assert_eq!(places, [&b"/caf\xe9"[..], b"/srv"]);
    }

    /// If a leftover container has its root on a volume, the host's processes, whose root is also `/`, must not count
    /// as users of the volume: the supervisor would kill them.
    #[test]
    fn a_path_is_on_a_mount_of_the_namespace_of_its_process() {
        let dir = tempfile::tempdir().unwrap();
        let process = |name: &str, namespace: &str, cwd: &str| {
            let process = dir.path().join(name);
            fs::create_dir_all(process.join("ns")).unwrap();
            for (link, to) in [("ns/mnt", namespace), ("cwd", cwd), ("root", "/")] {
                std::os::unix::fs::symlink(to, process.join(link)).unwrap();
            }
            process
        };
        let host = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 43:0 / /srv rw - ext4 /dev/nbd0 rw\n\
                    3 1 0:5 / /srv/in rw - tmpfs tmpfs rw\n";
        let container = "7 6 43:0 /root / rw - ext4 /dev/nbd0 rw\n";
        let tables = [("mnt:[1]", host), ("mnt:[2]", container)];
        let tables = Tables(tables.map(|(name, table)| (PathBuf::from(name), parse(table))).into());
        let places = |process: PathBuf| tables.places(&process).map(|mount| mount.id).collect::<Vec<_>>();
        assert_eq!(places(process("node", "mnt:[1]", "/var/lib")), [1, 1]);
        assert_eq!(places(process("database", "mnt:[1]", "/srv/db")), [2, 1]);
        assert_eq!(places(process("beside", "mnt:[1]", "/srv/in/x")), [3, 1]);
        assert_eq!(places(process("contained", "mnt:[2]", "/var/lib")), [7, 7]);
        assert_eq!(places(process("gone", "mnt:[3]", "/")), Vec::<u64>::new());
    }

    #[test]
    fn an_open_file_bears_its_mount() {
        let file = tempfile::tempfile().unwrap();
        let me = Path::new("/proc/self");
        let fd = me.join("fd").join(file.as_raw_fd().to_string());
        let (_, mount) = descriptors(me).find(|(found, _)| *found == fd).expect("it is open");
        // Check only that there is an id: in a sandbox, the mount table may not list this mount.
        assert!(mount > 0);
        assert!(processes().any(|(pid, _)| pid == std::process::id()));
    }
}
