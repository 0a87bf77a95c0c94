//! Finds other users of a file, or of a disk that is not opened exclusively, as far as they are visible. The kernel
//! does not prevent a second open, and a virtual machine opens its disk like any file.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use blkrepl_host::{loops, mounts, system_text};

use crate::paths::is_same_object;

/// Describes a user of a file or disk other than this process, if there is one.
pub fn user_of(path: &Path) -> Option<String> {
    let found = fs::metadata(path).ok()?;
    let path = fs::canonicalize(path).ok()?;
    loops::showing(|shown, there| shown == path || there.is_some_and(|there| is_same_object(there, &found)))
        .map(|name| format!("/dev/{name} shows it; `losetup --detach /dev/{name}` ends that"))
        .or_else(|| mounts::swaps().contains(&path).then(|| "it is swapped to".to_owned()))
        .or_else(|| match found.file_type().is_block_device() {
            true => writer(&found),
            false => opener(&path, &found),
        })
}

/// Describes a process that has the file open. Files on other file systems are not examined, because that may hang.
fn opener(path: &Path, found: &Metadata) -> Option<String> {
    let number = format!("{}:{}", rustix::fs::major(found.dev()), rustix::fs::minor(found.dev()));
    let own = mounts::own();
    if let Some(doubt) = mounts::doubt(&own) {
        return Some(doubt);
    }
    // Also match by the mount that contains `path`: on btrfs, a file's device number differs from its mount's.
    let around = mounts::at(&own, path);
    // Collect the file system's mount ids from all mount namespaces: the ids differ in each namespace, and a sandboxed
    // node does not share its namespace with the processes to be found.
    let shows =
        |mount: &&mounts::Mount| mount.number == number || around.is_some_and(|a| a.number == mount.number);
    let ids: BTreeSet<u64> = mounts::everywhere().iter().filter(shows).map(|mount| mount.id).collect();
    let is_it = |fd: &Path| fs::metadata(fd).is_ok_and(|open| is_same_object(&open, found));
    process_with(&ids, is_it)
}

/// Describes a process that has a disk open for writing, under any name. Readers are ignored, because they are common
/// and harmless: udev probes each disk that was written.
fn writer(found: &Metadata) -> Option<String> {
    // Skip file systems without a device (major 0), unless they are in memory: they may be network file systems, on
    // which `stat` can hang.
    let is_local = |mount: &mounts::Mount| mount.is_in_memory() || !mount.number.starts_with("0:");
    let ids = mounts::everywhere().iter().filter(|mount| is_local(mount)).map(|mount| mount.id).collect();
    let is_it = |fd: &Path| {
        fs::metadata(fd).is_ok_and(|open| is_same_object(&open, found))
            && info_of(fd).is_some_and(|info| may_write(&info))
    };
    process_with(&ids, is_it)
}

/// What procfs says of an open descriptor, `/proc/PID/fd/N`.
fn info_of(fd: &Path) -> Option<String> {
    system_text::read(fd.parent()?.with_file_name("fdinfo").join(fd.file_name()?)).ok()
}

fn may_write(info: &str) -> bool {
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok());
    flags.is_none_or(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
}

/// Describes another process with a descriptor that is on one of the mounts `ids` and satisfies `is_it`.
fn process_with(ids: &BTreeSet<u64>, is_it: impl Fn(&Path) -> bool) -> Option<String> {
    let mut others = mounts::processes().filter(|(pid, _)| *pid != std::process::id());
    let (pid, process) = others.find(|(_, process)| {
        mounts::descriptors(process).any(|(fd, mount)| ids.contains(&mount) && is_it(&fd))
    })?;
    Some(format!("process {pid} ({}) has it open", mounts::name_of(&process)))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn who_only_reads_a_disk_is_no_user() {
        use std::os::fd::AsRawFd;
        let file = tempfile::NamedTempFile::new().unwrap();
        let reader = fs::File::open(file.path()).unwrap();
        let writes = |fd: i32| may_write(&info_of(&Path::new("/proc/self/fd").join(fd.to_string())).unwrap());
        assert_eq!([writes(file.as_raw_fd()), writes(reader.as_raw_fd())], [true, false]);
    }

    #[test]
    fn a_process_that_has_a_file_open_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(user_of(file.path()), None, "this process does not count");
        let mut sleeper = Command::new("sleep");
        let stdin = Stdio::from(file.reopen().unwrap());
        let mut sleeper = sleeper.arg("60").stdin(stdin).spawn().unwrap();
        let user = user_of(file.path());
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        let expected = format!("process {} (sleep) has it open", sleeper.id());
        assert_eq!(user, Some(expected));
        assert_eq!(user_of(Path::new("/no/such/file")), None);
    }
}
