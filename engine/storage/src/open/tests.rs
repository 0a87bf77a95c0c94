//! Tests of creating, opening, locking and checking the files of a replica.

use std::os::unix::fs::{FileExt, PermissionsExt};

use blkrepl_core::meta::{Area, PagedBitmap};
use blkrepl_core::types::{Epoch, SuperblockTrust};

use super::*;
use crate::create;
use crate::fixture::{SIZE, expected, geometry, made, make, paths, reopen, superblock};

#[test]
fn only_their_owner_reads_the_files_of_a_replica_also_those_of_an_earlier_release() {
    let dir = made();
    let VolumePaths { data, meta } = paths(&dir);
    let modes = || [&data, &meta].map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes(), [0o600; 2]);
    for path in [&data, &meta] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).unwrap();
    }
    assert!(!reopen(&dir).unwrap().identity_changed);
    assert_eq!(modes(), [0o600; 2]);
}

#[test]
fn what_was_made_is_what_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let made = make(&dir, SIZE);
    let superblock = made.image.superblock.clone();
    let layout = made.image.layout();
    assert_eq!(made.image.dirty[&ReplicaSlot(1)].count(), 0, "nobody lacks anything");
    drop(made);
    assert_eq!(std::fs::metadata(paths(&dir).meta).unwrap().len(), layout.file_len());
    let opened = reopen(&dir).unwrap();
    assert!(!opened.identity_changed);
    assert_eq!(opened.image.superblock, superblock);
    assert_eq!(opened.image.trust, SuperblockTrust::Sound);
    assert_eq!((opened.image.intent.count(), opened.image.dirty[&ReplicaSlot(1)].count()), (0, 0));
    assert_eq!((opened.image.damaged_pages, opened.image.notes), (0, vec![]));
}

#[test]
fn r12_a_bitmap_for_a_slot_that_the_config_does_not_name_is_read_if_it_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let image = make(&dir, SIZE).image;
    let area = Area::Dirty(ReplicaSlot(6));
    let mut bitmap = PagedBitmap::new_clear(area, SIZE / 4096, image.superblock.volume, &image.layout());
    let meta = std::fs::OpenOptions::new().write(true).open(paths(&dir).meta).unwrap();
    for _ in 0..2 {
        let (offset, bytes) = bitmap.encode_group(0);
        meta.write_all_at(&bytes, offset).unwrap();
    }
    let opened = reopen(&dir).unwrap();
    assert_eq!(opened.image.dirty.keys().copied().collect::<Vec<_>>(), [ReplicaSlot(1), ReplicaSlot(6)]);
    assert_eq!((opened.image.dirty[&ReplicaSlot(6)].count(), opened.image.damaged_pages), (0, 0));
}

/// [R7]: a second open fails while the first holds the lock, and succeeds if the lock is released while it waits.
#[test]
fn r7_a_second_opener_is_locked_out_until_the_first_is_gone() {
    let dir = made();
    let first = reopen(&dir).unwrap();
    let error = reopen(&dir).unwrap_err();
    assert!(matches!(&error, OpenError::Locked { part: ReplicaFile::Meta, .. }), "{error}");
    assert!(error.to_string().contains("v.meta") && error.to_string().contains("fuser"), "{error}");
    let ending = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(100));
        drop(first);
    });
    open(&paths(&dir), &expected(), Duration::from_secs(10)).expect("the lock came free while waiting");
    ending.join().unwrap();
}

/// [R15]: a data file that was replaced by a copy counts as another file, even if content, size and extended attributes
/// are the same.
#[test]
fn r15_another_data_file_under_old_metadata_means_that_everything_is_copied() {
    let dir = made();
    let data = paths(&dir).data;
    let other = dir.path().join("other");
    std::fs::copy(&data, &other).unwrap();
    let tag = xattr(&data).inspect(|tag| set_xattr(&other, tag));
    std::fs::rename(&other, &data).unwrap();
    assert_eq!(xattr(&data), tag);
    let opened = reopen(&dir).unwrap();
    assert!(opened.identity_changed);
    let superblock = &opened.image.superblock;
    assert_eq!((superblock.base, superblock.member, superblock.clean), (BaseContent::Unknown, None, None));
    assert!(opened.image.notes.iter().any(|note| note.contains("v.data")), "{:?}", opened.image.notes);
    drop(opened);
    assert!(reopen(&dir).unwrap().identity_changed, "until the core has written it down");
}

fn xattr(path: &Path) -> Option<Vec<u8>> {
    let mut tag = [0; 16];
    let len = rustix::fs::getxattr(path, "user.blkrepl.id", &mut tag[..]).ok()?;
    Some(tag[..len].to_vec())
}

fn set_xattr(path: &Path, tag: &[u8]) {
    rustix::fs::setxattr(path, "user.blkrepl.id", tag, rustix::fs::XattrFlags::empty()).unwrap();
}

#[test]
fn a_data_file_of_another_size_is_refused_with_both_sizes() {
    let dir = made();
    let file = std::fs::OpenOptions::new().write(true).open(paths(&dir).data).unwrap();
    file.set_len(SIZE - 4096).unwrap();
    let error = reopen(&dir).unwrap_err();
    assert!(matches!(error, OpenError::Truncated { found: 1_044_480, expected: SIZE, .. }), "{error}");
    file.set_len(2 * SIZE).unwrap();
    reopen(&dir).expect("a growth that did not end leaves such a file");
    file.write_all_at(&[1], SIZE).unwrap();
    assert!(matches!(reopen(&dir).unwrap_err(), OpenError::TooLong { .. }));
}

#[test]
fn files_that_are_missing_or_belong_elsewhere_are_named() {
    let dir = made();
    let other = |change: &dyn Fn(&mut Expected)| {
        let mut expected = expected();
        change(&mut expected);
        open(&paths(&dir), &expected, Duration::ZERO).unwrap_err().to_string()
    };
    let error = other(&|e| e.volume = VolumeId(77));
    assert!(error.contains("v.meta") && error.contains("4d") && error.contains("volume"), "{error}");
    assert!(other(&|e| e.node = NodeId(4)).contains("node 4"));
    assert!(other(&|e| e.cluster = Some(ClusterId(5))).contains("cluster"));
    let regions = Geometry::new(SIZE, 4096, 1 << 22).unwrap();
    assert!(other(&|e| e.geometry = regions).contains("regions of 4194304"));
    std::fs::remove_file(paths(&dir).data).unwrap();
    let error = reopen(&dir).unwrap_err();
    assert!(matches!(error, OpenError::Missing { part: ReplicaFile::Data, .. }), "{error}");
    let device = VolumePaths { data: "/dev/blkrepl-none".into(), ..paths(&dir) };
    let error = open(&device, &expected(), Duration::ZERO).unwrap_err().to_string();
    assert!(error.contains("/dev/disk/by-id") && !error.contains("move the other file"), "{error}");
    std::fs::create_dir(paths(&dir).data).unwrap();
    assert!(matches!(reopen(&dir).unwrap_err(), OpenError::NotAFile { part: ReplicaFile::Data, .. }));
    std::fs::remove_file(paths(&dir).meta).unwrap();
    assert!(matches!(reopen(&dir).unwrap_err(), OpenError::Missing { part: ReplicaFile::Meta, .. }));
}

#[test]
fn damaged_metadata_is_judged_by_how_much_of_it_is_left() {
    let dir = made();
    let file = std::fs::OpenOptions::new().write(true).open(paths(&dir).meta).unwrap();
    file.write_all_at(&[0xFF; 100], 0).unwrap();
    let opened = reopen(&dir).unwrap();
    assert_eq!(opened.image.trust, SuperblockTrust::Doubtful);
    drop(opened);
    file.set_len(8192).unwrap();
    let opened = reopen(&dir).unwrap();
    assert_eq!(opened.image.dirty[&ReplicaSlot(1)].count(), SIZE / 4096, "what is missing reads all-set");
    assert!(opened.image.notes.iter().any(|note| note.contains("cut off")), "{:?}", opened.image.notes);
    drop(opened);
    file.write_all_at(&[0xFF; 100], 4096).unwrap();
    let error = reopen(&dir).unwrap_err();
    assert!(matches!(error, OpenError::Superblock { .. }), "{error}");
    assert!(error.to_string().contains("v.meta"));
}

#[test]
fn create_overwrites_nothing_that_was_ever_written() {
    let again = |dir: &tempfile::TempDir| {
        let others = [(ReplicaSlot(1), Epoch(0))];
        create(&paths(dir), superblock(geometry(SIZE)), &others, false, Duration::ZERO)
    };
    let dir = made();
    assert!(matches!(again(&dir).unwrap_err(), OpenError::Exists { part: ReplicaFile::Meta, .. }));
    // A create that was interrupted after making the data file can be repeated.
    std::fs::remove_file(paths(&dir).meta).unwrap();
    std::fs::write(dir.path().join("v.meta.new"), b"half-made").unwrap();
    let made = again(&dir).unwrap();
    assert_eq!(made.image.dirty[&ReplicaSlot(1)].count(), SIZE / 4096, "others lack everything");
    drop(made);
    assert!(!dir.path().join("v.meta.new").exists());
    assert!(!reopen(&dir).unwrap().identity_changed);
    std::fs::remove_file(paths(&dir).meta).unwrap();
    std::fs::write(paths(&dir).data, b"precious").unwrap();
    assert!(matches!(again(&dir).unwrap_err(), OpenError::Exists { part: ReplicaFile::Data, .. }));
    assert_eq!(std::fs::read(paths(&dir).data).unwrap(), b"precious");
    // A file with a block count of zero may still have content, like a small file inlined by ext4. `/proc/version` is
    // such a file.
    let elsewhere = VolumePaths { data: "/proc/version".into(), meta: dir.path().join("other.meta") };
    let made = create(&elsewhere, superblock(geometry(SIZE)), &[], false, Duration::ZERO);
    assert!(matches!(made, Err(OpenError::Exists { part: ReplicaFile::Data, .. })), "{made:?}");
}

#[test]
fn o_direct_is_used_where_the_file_system_takes_it() {
    let dir = made();
    let files = reopen(&dir).unwrap().files;
    let is_set =
        |file: &OpenFile| rustix::fs::fcntl_getfl(&file.fd).unwrap().contains(rustix::fs::OFlags::DIRECT);
    assert_eq!(is_set(&files.data), files.is_direct());
    assert_eq!(is_set(&files.meta), files.meta.direct);
}

#[test]
fn a_read_keeps_no_time_of_access() {
    let files = reopen(&made()).unwrap().files;
    assert!(rustix::fs::fcntl_getfl(&files.data.fd).unwrap().contains(rustix::fs::OFlags::NOATIME));
}

#[test]
fn a_file_that_refuses_o_direct_is_used_without_it() {
    let fd = OwnedFd::from(File::open("/proc/self/status").unwrap());
    assert!(!file::try_direct(&fd).unwrap());
    assert!(!rustix::fs::fcntl_getfl(&fd).unwrap().contains(rustix::fs::OFlags::DIRECT));
}

/// [R7]: of several concurrent calls that create the same replica, one succeeds, and the others do not write to its
/// files.
#[test]
fn r7_of_several_creators_one_makes_the_files_and_the_others_leave_them_alone() {
    for _ in 0..20 {
        let dir = tempfile::tempdir().unwrap();
        let creators: Vec<_> = (0..4_u64)
            .map(|n| {
                let paths = paths(&dir);
                std::thread::spawn(move || {
                    let superblock =
                        Superblock { volume: VolumeId(100 + u128::from(n)), ..superblock(geometry(SIZE)) };
                    let others = [(ReplicaSlot(1), Epoch(0))];
                    let made = create(&paths, superblock, &others, true, Duration::from_secs(5));
                    made.map(|made| made.image.superblock.volume)
                })
            })
            .collect();
        let made: Vec<_> = creators.into_iter().filter_map(|c| c.join().unwrap().ok()).collect();
        let [winner] = made[..] else { panic!("{made:?}") };
        let opened = open(&paths(&dir), &Expected { volume: winner, ..expected() }, Duration::ZERO).unwrap();
        assert_eq!(opened.image.superblock.volume, winner);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing else is left");
    }
}

/// A device node lies on devtmpfs, but the device must not be treated as a file on tmpfs.
#[test]
fn a_device_is_no_file_in_memory() {
    let device = OwnedFd::from(File::open("/dev/zero").unwrap());
    assert!(!file::run_in_place(&device).unwrap());
    assert!(!rustix::fs::fcntl_getfl(&device).unwrap().contains(rustix::fs::OFlags::NONBLOCK));
}

#[test]
fn a_partition_has_the_cache_of_its_disk() {
    let disk = tempfile::tempdir().unwrap();
    let [queue, partition] = ["queue", "sda1"].map(|name| disk.path().join(name));
    [&queue, &partition].into_iter().try_for_each(std::fs::create_dir).unwrap();
    assert!(!file::lacks_cache(disk.path()), "nothing is known");
    for (mode, lacks_cache) in [("write back\n", false), ("write through\n", true)] {
        std::fs::write(queue.join("write_cache"), mode).unwrap();
        assert_eq!([disk.path(), &partition].map(file::lacks_cache), [lacks_cache; 2]);
    }
}
