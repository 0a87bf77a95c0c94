//! Inspects a node's disks: free space, flush time, and the signatures that the system can see on a replica's block
//! device. All functions block.
//!
//! The inspection never writes to a replica. A file system is probed with an unnamed temporary file, and a block device
//! is opened read-only.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use blkrepl_api::facts::{DeviceContent, DiskFacts, Storage, micros};
use blkrepl_disks::boot_mounts;
use blkrepl_disks::signature::signatures;
use blkrepl_host::system_text;
use blkrepl_storage::VolumePaths;

/// Flushes that are timed on one disk.
const FLUSHES: usize = 5;
/// No further flush is started after this time.
const FLUSHES_TIME: Duration = Duration::from_secs(1);
/// Flushes are timed on this many block devices. A node with a logical volume for each replica may have thousands.
const TIMED_DEVICES_MAX: usize = 64;
/// `f_type` of tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Inspects the disks of the control store in `dir` and of these replicas. `tell` gets each change of the results, so
/// that they are known up to the step that hangs.
pub(super) fn look(dir: &Path, replicas: &[(String, VolumePaths)], tell: impl Fn(&dyn Fn(&mut Storage))) {
    let mut known = BTreeMap::new();
    let mut disks = 0;
    let store = dir.join("control.redb");
    let files =
        replicas.iter().flat_map(|(name, paths)| [(Some(name), &paths.data), (Some(name), &paths.meta)]);
    for (volume, file) in [(None, &store)].into_iter().chain(files) {
        tell(&|storage| storage.stuck_at = Some(file.clone()));
        let found = fs::metadata(file);
        let device =
            found.as_ref().ok().filter(|found| found.file_type().is_block_device()).map(|d| d.rdev());
        let key = found.as_ref().ok().map(|found| (device, found.dev()));
        let index = key.and_then(|key| known.get(&key).copied()).unwrap_or(disks);
        if index == disks {
            known.extend(key.map(|key| (key, index)));
            let mut disk = DiskFacts { path: file.clone(), ..DiskFacts::default() };
            let name = volume.map_or("VOLUME", |name| name);
            let looked = match (&found, device) {
                (Err(error), _) => Err(io::Error::other(error.to_string())),
                (_, Some(number)) => block_device(&mut disk, number, name, disks <= TIMED_DEVICES_MAX),
                (_, None) => file_system(&mut disk),
            };
            disk.error = looked.err().map(|error| error.to_string());
            tell(&|storage| storage.disks.push(disk.clone()));
            disks += 1;
        }
        let sparse = found.ok().filter(|found| found.is_file() && volume.is_some());
        let holes = sparse.map_or(0, |found| found.len().saturating_sub(found.blocks().saturating_mul(512)));
        tell(&|storage| {
            let disk = &mut storage.disks[index];
            disk.control_store |= volume.is_none();
            disk.volumes.extend(volume.filter(|name| disk.volumes.last() != Some(name)).cloned());
            disk.promised_bytes = disk.promised_bytes.saturating_add(holes);
        });
    }
    tell(&|storage| storage.stuck_at = None);
}

/// Inspects the file system that holds the file at `disk.path`.
fn file_system(disk: &mut DiskFacts) -> io::Result<()> {
    disk.path = fs::canonicalize(&disk.path)?;
    disk.path.pop();
    let room = rustix::fs::statvfs(&disk.path)?;
    disk.free_bytes = Some(room.f_bavail.saturating_mul(room.f_frsize));
    disk.in_memory = IN_MEMORY.contains(&(rustix::fs::statfs(&disk.path)?.f_type as u32));
    let file = tempfile::tempfile_in(&disk.path)?;
    let flush = || file.write_all_at(&[0xa5; 4096], 0).and_then(|()| file.sync_data());
    // The first flush allocates the block, so it is not timed.
    flush()?;
    disk.flush_us = Some(median(flush)?);
    Ok(())
}

fn block_device(disk: &mut DiskFacts, number: u64, volume: &str, is_timed: bool) -> io::Result<()> {
    let device = File::open(&disk.path)?;
    disk.flush_us = is_timed.then(|| median(|| device.sync_data())).transpose()?;
    let found = signatures(&disk.path).map_err(io::Error::other)?;
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    let udev = system_text::read(format!("/run/udev/data/b{major}:{minor}")).unwrap_or_default();
    disk.content = (!found.is_empty()).then(|| DeviceContent {
        signatures: found.to_string(),
        hidden: is_hidden(&udev),
        blkid_asks_udev: asks_udev(&system_text::read("/etc/blkid.conf").unwrap_or_default()),
        fstab: boot_mounts::of(&disk.path, volume),
    });
    Ok(())
}

fn median(flush: impl Fn() -> io::Result<()>) -> io::Result<u64> {
    let begun = Instant::now();
    let mut times = Vec::new();
    while times.is_empty() || times.len() < FLUSHES && begun.elapsed() < FLUSHES_TIME {
        let start = Instant::now();
        flush()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(micros(times[times.len() / 2]))
}

/// True if udev's record of a device shows that blkrepl's rule has marked it, and no other rule has probed its content.
fn is_hidden(record: &str) -> bool {
    let has = |start: &str| record.lines().any(|line| line.starts_with(start));
    has("E:BLKREPL_VOLUME=") && !has("E:ID_FS_UUID") && !has("E:ID_PART_TABLE_TYPE=")
}

/// True if this text of blkid.conf makes blkid ask only udev.
fn asks_udev(conf: &str) -> bool {
    let mut ways = conf.lines().filter_map(|line| line.trim().strip_prefix("EVALUATE=")).peekable();
    ways.peek().is_some() && ways.all(|way| way == "udev")
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn a_file_system_is_told_once_with_all_that_lies_on_it_and_stays_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, len| {
            File::create(dir.path().join(name)).unwrap().set_len(len).unwrap();
            dir.path().join(name)
        };
        file("control.redb", 1 << 20);
        let a = VolumePaths { data: file("a.data", 1 << 30), meta: file("a.meta", 0) };
        let b = VolumePaths { data: dir.path().join("gone"), meta: file("b.meta", 0) };
        let last = RefCell::default();
        look(dir.path(), &[("a".into(), a.clone()), ("b".into(), b)], |change| {
            change(&mut last.borrow_mut())
        });
        let Storage { disks, stuck_at, .. } = last.into_inner();
        let [home, gone] = &disks[..] else { panic!("{disks:?}") };
        assert!(home.control_store && home.flush_us.is_some() && stuck_at.is_none());
        assert_eq!((home.volumes.join(" "), home.promised_bytes), ("a b".into(), 1 << 30));
        assert!(gone.error.is_some() && gone.volumes == ["b"]);
        assert_eq!((fs::read_dir(dir.path()).unwrap().count(), a.data.metadata().unwrap().blocks()), (4, 0));
    }

    #[test]
    fn a_device_is_hidden_only_if_nobody_looks_into_it() {
        let records = ["E:BLKREPL_VOLUME=db\n", "", "E:BLKREPL_VOLUME=db\nE:ID_FS_UUID=1\n"];
        assert_eq!(records.map(is_hidden), [true, false, false]);
        let confs = ["EVALUATE=udev\n", "", "# EVALUATE=udev\n", "EVALUATE=udev,scan\n"];
        assert_eq!(confs.map(asks_udev), [true, false, false, false]);
    }
}
