//! Tests of finding the device that a replica's metadata records [R15]. A temporary directory stands in for sysfs.

use std::fs;
use std::path::Path;

use super::*;
use crate::fixture::{geometry, make, paths, superblock};

const GIB: u64 = 1 << 30;
const BOOT: u128 = 0x1234;

/// A fake machine: a temporary directory with the files of sysfs, procfs and udev.
struct Fake(tempfile::TempDir);

impl Fake {
    fn new() -> Self {
        let fake = Self(tempfile::tempdir().unwrap());
        fake.boot(BOOT);
        fake
    }

    fn boot(&self, id: u128) {
        self.file("proc/sys/kernel/random/boot_id", &format!("{id:032x}\n"));
    }

    fn file(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Adds a block device at the path `at` below `sys/devices`.
    fn add(&self, at: &str, number: (u32, u32), size: u64, attributes: &[(&str, &str)]) -> Device {
        let dir = format!("sys/devices/{at}");
        self.file(&format!("{dir}/size"), &format!("{}\n", size / 512));
        let (major, minor) = number;
        self.file(&format!("{dir}/dev"), &format!("{major}:{minor}\n"));
        for (name, value) in attributes {
            self.file(&format!("{dir}/{name}"), value);
        }
        let name = Path::new(at).file_name().unwrap().to_str().unwrap();
        for link in [format!("sys/dev/block/{major}:{minor}"), format!("sys/class/block/{name}")] {
            let link = self.0.path().join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(self.0.path().join(&dir), link).unwrap();
        }
        self.machine().device(rustix::fs::makedev(major, minor))
    }

    fn machine(&self) -> DeviceRecords {
        DeviceRecords::at(self.0.path())
    }

    /// Adds a virtio disk in PCI slot `slot`. `n` is its position in the order of detection, which gives its name and
    /// number.
    fn virtio(&self, slot: u32, n: u32, serial: &str, size: u64) -> Device {
        let letter = char::from(b'a' + u8::try_from(n).unwrap());
        let at = format!("pci0000:00/0000:00:{slot:02x}.0/virtio{n}/block/vd{letter}");
        self.add(&at, (254, 16 * n), size, &[("serial", serial)])
    }

    /// Calls `choose` for a volume of 1 GiB whose superblock has the identity `recorded`, and whose configured name
    /// leads to `named`. `follows`: that name is persistent.
    fn choose(
        &self,
        recorded: DataIdentity,
        named: Option<&Device>,
        follows: bool,
        others: &[(String, VolumePaths)],
    ) -> Result<Option<ChosenDevice>, OpenError> {
        let superblock = Superblock { identity: recorded, os_boot: BOOT, ..superblock(geometry(GIB)) };
        let name = DeviceName { path: Path::new("/dev/name"), device: named.cloned(), follows };
        choose(&self.machine(), &name, &superblock, others)
    }

    /// The device that is recognized as `recorded`, if the config has a kernel name such as `/dev/vdb` that leads to
    /// `named`.
    fn finds(&self, recorded: DataIdentity, named: &Device) -> Device {
        match self.choose(recorded, Some(named), false, &[]) {
            Ok(Some(ChosenDevice::Known(device))) => device,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn what_stays_with_a_device_is_read_of_every_kind() {
    let fake = Fake::new();
    let first = |device: &Device| device.marks.first().cloned().unwrap_or_default();
    let scsi = "pci0000:00/0000:00:1f.2/ata3/host2/target2:0:0/2:0:0:0/block/sda";
    fake.file("sys/devices/pci0000:00/0000:00:1f.2/ata3/ata_port/ata3/port_no", "1\n");
    let sda = fake.add(scsi, (8, 0), GIB, &[("device/wwid", "t10.ATA     DISK   WD-0001\n")]);
    assert_eq!(first(&sda), "wwid t10.ATA     DISK   WD-0001");
    assert_eq!((sda.place.as_str(), sda.size), ("0000:00:1f.2/port 1/0:0:0", GIB));
    assert_eq!(sda.node, Path::new("/dev/sda"));
    let part = fake.add(&format!("{scsi}/sda2"), (8, 2), GIB, &[("partition", "2\n"), ("start", "2048\n")]);
    assert_eq!(first(&part), "wwid t10.ATA     DISK   WD-0001 from 2048");
    assert!(part.place.ends_with("0:0:0/from 2048"), "{}", part.place);
    let page = "\0\u{0}\0\u{4}2000";
    let old = fake.add("platform/host9/9:0:0:3/block/sdb", (8, 16), GIB, &[("device/vpd_pg80", page)]);
    assert_eq!((first(&old), old.place.as_str()), ("serial 2000".into(), "0:0:3"));
    let nvme = "pci0000:00/0000:01:00.0/nvme/nvme0/nvme0n1";
    let nvme = fake.add(nvme, (259, 0), GIB, &[("wwid", "eui.0025\n"), ("nsid", "1\n")]);
    assert_eq!((first(&nvme), nvme.place.as_str()), ("wwid eui.0025".into(), "0000:01:00.0/namespace 1"));
    let virtio = fake.virtio(5, 1, "", GIB);
    assert_eq!((first(&virtio), virtio.place.as_str()), (String::new(), "0000:00:05.0"));
    let lvm =
        fake.add("virtual/block/dm-0", (253, 0), GIB, &[("dm/uuid", "LVM-abc\n"), ("dm/name", "vg-a\n")]);
    assert_eq!((first(&lvm), lvm.place.as_str()), ("mapped LVM-abc".into(), ""));
    let plain = fake.add("virtual/block/dm-1", (253, 1), GIB, &[("dm/uuid", "\n"), ("dm/name", "mine\n")]);
    assert_eq!((first(&plain), plain.place.as_str()), (String::new(), "number 253:1"));
    let slaves = fake.0.path().join("sys/devices/virtual/block/dm-1/slaves");
    fs::create_dir_all(&slaves).unwrap();
    std::os::unix::fs::symlink(fake.0.path().join("sys/devices").join(scsi), slaves.join("sda")).unwrap();
    let plain = fake.machine().device(plain.number);
    assert_eq!(first(&plain), "mapped mine on wwid t10.ATA     DISK   WD-0001");
    // Older kernels do not report the UUID of an md array. udev does, in another format.
    let array = fake.add("virtual/block/md127", (9, 127), GIB, &[]);
    assert_eq!(array.place, "number 9:127");
    fake.file("run/udev/data/b9:127", "S:disk/by-id/md-name-x\nE:MD_UUID=0A0b:0c0d\n");
    assert_eq!(first(&fake.machine().device(array.number)), "array 0a0b0c0d");
    fake.file("sys/devices/virtual/block/md127/md/uuid", "0a0b-0c0d\n");
    assert_eq!(first(&fake.machine().device(array.number)), "array 0a0b0c0d");
    fake.file("run/udev/data/b230:16", "S:disk/by-uuid/of-the-content\nS:zvol/tank/a\nE:DEVNAME=/dev/zd16\n");
    let zvol = fake.add("virtual/block/zd16", (230, 16), GIB, &[]);
    assert_eq!(first(&zvol), "link zvol/tank/a");
}

/// [R15]: each volume finds its own disk again, in whatever order the kernel detects the disks.
#[test]
fn r15_disks_that_answer_in_another_order_are_found_again() {
    for serials in [["A", "B", "C"], ["", "", ""], ["same", "same", "same"]] {
        let disks = |order: [usize; 3]| {
            let fake = Fake::new();
            let at = |n: u32, disk: usize| fake.virtio(4 + disk as u32, n, serials[disk], GIB);
            let devices = [at(1, order[0]), at(2, order[1]), at(3, order[2])];
            (fake, devices)
        };
        let (_, before) = disks([0, 1, 2]);
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (fake, now) = disks(order);
            for (n, then) in before.iter().enumerate() {
                let found = fake.finds(then.identity(), &now[n]);
                let right = order.iter().position(|disk| *disk == n).unwrap();
                assert_eq!(found.number, now[right].number, "{serials:?} {order:?}, disk {n}");
            }
        }
    }
}

#[test]
fn a_disk_that_grew_or_moved_or_tells_more_of_itself_is_the_same() {
    let fake = Fake::new();
    let disk = fake.virtio(4, 1, "A", GIB);
    let recorded = disk.identity();
    let fake = Fake::new();
    let other = Fake::new();
    assert_eq!(fake.virtio(4, 1, "A", 2 * GIB).likeness(&recorded), Likeness::Same);
    let moved = other.virtio(9, 1, "A", GIB);
    assert_eq!(moved.likeness(&recorded), Likeness::Moved);
    assert_eq!(other.finds(recorded, &moved), moved);
    // A moved disk that the config does not name is not used: it may be an unrelated disk with the same serial number.
    let stranger = other.virtio(7, 2, "B", GIB);
    for named in [Some(&stranger), None] {
        let error = other.choose(recorded, named, false, &[]).unwrap_err();
        assert!(
            matches!(&error, OpenError::Alike { devices, .. } if *devices == [moved.node.clone()]),
            "{error}"
        );
    }
    let taken = other.choose(recorded, Some(&stranger), true, &[]).unwrap();
    assert_eq!(taken, Some(ChosenDevice::Another(stranger)), "a link is the operator's word");
    let other = Fake::new();
    let more = [("serial", "A"), ("wwid", "naa.5")];
    let more = other.add("pci0000:00/0000:00:04.0/virtio1/block/vdb", (254, 16), GIB, &more);
    assert_eq!(more.likeness(&recorded), Likeness::Same);
    assert_ne!(more.identity(), recorded, "from now on it is known by the better mark");
}

/// [R15]: two disks with the same serial number cannot be told apart if neither is at the recorded place.
#[test]
fn r15_disks_that_cannot_be_told_apart_are_not_guessed() {
    let recorded = Fake::new().virtio(4, 1, "same", GIB).identity();
    let fake = Fake::new();
    let one = fake.virtio(6, 1, "same", GIB);
    let two = fake.virtio(7, 2, "same", GIB);
    let error = fake.choose(recorded, Some(&one), false, &[]).unwrap_err();
    assert!(matches!(error, OpenError::Alike { .. }));
    let text = error.to_string();
    assert!(["/dev/vdb", "/dev/vdc", "serial number", "by-path"].iter().all(|w| text.contains(w)), "{text}");
    let named = fake.choose(recorded, Some(&two), true, &[]).unwrap();
    assert_eq!(named, Some(ChosenDevice::Known(two)), "a link is the operator's word");
}

/// [R15]: if the configured name leads to another disk, that disk is used only if the name is persistent.
#[test]
fn r15_another_disk_is_taken_only_if_its_name_follows_it() {
    let recorded = Fake::new().virtio(4, 1, "A", GIB).identity();
    let fake = Fake::new();
    assert_eq!(fake.choose(recorded, None, false, &[]).unwrap(), None);
    let other = fake.virtio(5, 1, "B", GIB);
    let error = fake.choose(recorded, Some(&other), false, &[]).unwrap_err();
    assert!(matches!(error, OpenError::OtherDisk { .. }), "{error}");
    let taken = fake.choose(recorded, Some(&other), true, &[]).unwrap();
    assert_eq!(taken, Some(ChosenDevice::Another(other.clone())));
    // Even a persistent name is refused if another volume's metadata records that disk.
    let (_dir, theirs) = volume("vb", other.identity());
    let others = [theirs];
    let error = fake.choose(recorded, Some(&other), true, &others).unwrap_err();
    assert!(error.to_string().contains("/dev/name holds volume vb"), "{error}");
    // If the replica's own disk is present too, under another name, the replica uses its own disk.
    let own = fake.virtio(4, 2, "A", GIB);
    assert_eq!(
        fake.choose(recorded, Some(&other), true, &others).unwrap(),
        Some(ChosenDevice::Known(own.clone()))
    );
    assert_eq!(fake.choose(recorded, None, true, &others).unwrap(), Some(ChosenDevice::Known(own)));
}

/// Creates another volume of this node, whose superblock has the identity `recorded`.
fn volume(name: &str, recorded: DataIdentity) -> (tempfile::TempDir, (String, VolumePaths)) {
    let dir = tempfile::tempdir().unwrap();
    drop(make(&dir, 1 << 20));
    let paths = paths(&dir);
    let mut superblock = Superblock { identity: recorded, ..superblock_of(&paths).unwrap() };
    let file = fs::OpenOptions::new().write(true).open(&paths.meta).unwrap();
    for (offset, bytes) in superblock.advance() {
        std::os::unix::fs::FileExt::write_all_at(&file, &bytes, offset).unwrap();
    }
    (dir, (name.to_string(), paths))
}

/// [R15]: a disk without a mark that changes its size may be a replacement in the same slot, so it counts as another
/// disk. A device with a mark stays the same device when it grows.
#[test]
fn r15_a_disk_of_another_size_in_the_place_of_one_without_a_serial_number_is_another() {
    let partition = [("partition", "1\n"), ("start", "2048\n")];
    let devices = |size: u64| {
        let fake = Fake::new();
        let disk = fake.virtio(4, 1, "", size);
        let part = "pci0000:00/0000:00:04.0/virtio1/block/vdb/vdb1";
        let part = fake.add(part, (254, 17), GIB, &partition);
        let lvm = fake.add("virtual/block/dm-0", (253, 0), size, &[("dm/uuid", "LVM-abc\n")]);
        let file = fake.add("virtual/block/loop0", (7, 0), size, &[("loop/backing_file", "/none/image\n")]);
        (fake, [disk, part], [lvm, file])
    };
    let (_, bare, marked) = devices(2 * GIB);
    let (fake, bare_now, marked_now) = devices(4 * GIB);
    for (then, now) in bare.iter().zip(&bare_now) {
        for follows in [false, true] {
            let found = fake.choose(then.identity(), Some(now), follows, &[]).unwrap();
            assert_eq!(found, Some(ChosenDevice::Another(now.clone())), "everything is copied");
        }
    }
    let (_dir, theirs) = volume("va", bare[0].identity());
    assert_eq!(volume_of(&fake.machine(), &bare_now[0], &[theirs]).as_deref(), Some("va"), "nobody else's");
    let elsewhere = fake.virtio(9, 2, "", 4 * GIB);
    let error = fake.choose(bare[0].identity(), Some(&elsewhere), false, &[]).unwrap_err();
    assert!(matches!(error, OpenError::OtherDisk { .. }), "{error}");
    for (then, now) in marked.iter().zip(&marked_now) {
        assert_eq!(now.likeness(&then.identity()), Likeness::Same);
    }
}

/// [R15]: an identifier that a hypervisor derives from the slot does not change when the disk is replaced, so it is no
/// mark.
#[test]
fn r15_the_name_of_a_virtual_machines_slot_is_no_mark_of_the_disk_in_it() {
    let scsi = "pci0000:00/0000:00:05.0/virtio1/host2/target2:0:0/2:0:0:1/block/sdb";
    let nvme = "pci0000:00/0000:01:00.0/nvme/nvme0/nvme0n2";
    let qemu_sata = "t10.ATA     QEMU HARDDISK                           QM00003\n";
    let vmware_sata = "t10.ATA     VMware Virtual SATA Hard Drive          03000000000000000001\n";
    let vmware_nvme = "nvme.15ad-564d57617265204e564d455f30303030-564d77617265-00000002\n";
    for (at, attribute, link) in [
        (scsi, ("device/wwid", qemu_sata), "ata-QEMU_HARDDISK_QM00003"),
        (scsi, ("device/vpd_pg80", "\0\u{0}\0\u{7}QM00003"), "ata-QEMU_HARDDISK_QM00003"),
        (scsi, ("device/wwid", "\n"), "scsi-0QEMU_QEMU_HARDDISK_drive-scsi1"),
        (scsi, ("device/wwid", vmware_sata), "ata-VMware_Virtual_SATA_Hard_Drive_03000000000000000001"),
        (scsi, ("device/wwid", "\n"), "scsi-0Google_PersistentDisk_persistent-disk-1"),
        (nvme, ("wwid", vmware_nvme), "nvme-VMware_Virtual_NVMe_Disk_VMware_NVME_0000_2"),
        (nvme, ("wwid", "eui.5254000000000002\n"), "nvme-eui.5254000000000002"),
    ] {
        let disk = |size: u64| {
            let fake = Fake::new();
            fake.file("run/udev/data/b8:16", &format!("S:disk/by-id/{link}\n"));
            let disk = fake.add(at, (8, 16), size, &[attribute]);
            (fake, disk)
        };
        let (_, failed) = disk(GIB);
        let (fake, larger) = disk(2 * GIB);
        assert_eq!(disk(GIB).1.likeness(&failed.identity()), Likeness::Same, "{link}");
        let found = fake.choose(failed.identity(), Some(&larger), false, &[]).unwrap();
        assert_eq!(found, Some(ChosenDevice::Another(larger)), "{link}: everything is copied");
    }
    // An identifier that belongs to the disk itself, not to its slot, does count as a mark.
    let fake = Fake::new();
    fake.file("run/udev/data/b8:16", "S:disk/by-id/scsi-0HC_Volume_25004672\n");
    let volume = fake.add(scsi, (8, 16), GIB, &[]);
    assert_eq!(volume.marks, ["link disk/by-id/scsi-0HC_Volume_25004672"]);
}

/// [R15]: a device's identity depends neither on an LVM label, which the client writes, nor on the partition UUID in
/// udev's records, which depends on udev's rules.
#[test]
fn r15_what_a_client_wrote_and_whether_udev_looked_at_it_change_nothing() {
    let fake = Fake::new();
    let disk = fake.virtio(4, 1, "", GIB);
    let at = "pci0000:00/0000:00:04.0/virtio1/block/vdb";
    let part = fake.add(&format!("{at}/vdb1"), (254, 17), GIB, &[("partition", "1\n"), ("start", "2048\n")]);
    fake.file("run/udev/data/b254:16", "S:disk/by-id/lvm-pv-uuid-abc\nS:disk/by-path/pci-0000:00:04.0\n");
    fake.file("run/udev/data/b254:17", "S:disk/by-id/lvm-pv-uuid-def\nE:ID_PART_ENTRY_UUID=0a-01\n");
    assert_eq!(fake.machine().device(disk.number), disk);
    assert_eq!(fake.machine().device(part.number), part);
    fake.file(&format!("sys/devices/{at}/vdb1/uevent"), "PARTN=1\nPARTUUID=0a-01\n");
    assert_eq!(fake.machine().device(part.number), part, "an older kernel does not tell it");
}

/// [R15]: several disks can have the same serial number, for example in cloned virtual machines.
#[test]
fn r15_a_disk_with_the_serial_number_of_a_volumes_disk_is_not_its_disk() {
    let fake = Fake::new();
    let system = fake.virtio(3, 0, "same", GIB);
    let own = fake.virtio(4, 1, "same", GIB);
    let (_dir, a) = volume("va", own.identity());
    let (_dir, b) = volume("vb", Fake::new().virtio(9, 1, "same", GIB).identity());
    let on = |fake: &Fake, device: &Device| volume_of(&fake.machine(), device, &[b.clone(), a.clone()]);
    assert_eq!(on(&fake, &own).as_deref(), Some("va"));
    assert_eq!(volume_of(&fake.machine(), &system, std::slice::from_ref(&a)), None);
    // The disk of vb is missing. The disk of va has the same serial number, but must not be used for vb.
    fake.file("proc/self/mountinfo", "22 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n");
    let error =
        fake.choose(superblock_of(&b.1).unwrap().identity, Some(&own), false, std::slice::from_ref(&a));
    assert!(matches!(error, Err(OpenError::OtherVolume { .. })), "{error:?}");
    // No disk is at a recorded place. The moved disk is accepted, but the disk of the root file system never is.
    let fake = Fake::new();
    let system = fake.virtio(3, 0, "same", GIB);
    let moved = fake.virtio(7, 1, "same", GIB);
    fake.file("proc/self/mountinfo", "22 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n");
    assert_eq!(on(&fake, &system), None);
    assert!(on(&fake, &moved).is_some());
    assert_eq!(fake.finds(own.identity(), &moved), moved);
    assert!(fake.choose(own.identity(), Some(&system), false, &[]).is_err());
}

/// [R15]: after a reboot, metadata of the first release matches every disk of the same size. The disk of the root file
/// system is ruled out. A disk that is merely in use is not, because LVM may have claimed it for a label that the
/// client wrote.
#[test]
fn r15_the_disk_of_the_running_system_is_no_candidate() {
    let below = |fake: &Fake, upper: &str, lower: &str| {
        let devices = fake.0.path().join("sys/devices");
        fs::create_dir_all(devices.join(upper).join("slaves")).unwrap();
        std::os::unix::fs::symlink(devices.join(lower), devices.join(upper).join("slaves/below")).unwrap();
    };
    let part = "pci0000:00/0000:00:03.0/virtio0/block/vda/vda1";
    for mount in
        ["254:1 / / rw - ext4 /dev/vda1 rw", "0:31 /@ / rw - btrfs /dev/vda1 rw", "253:0 / / rw - xfs x rw"]
    {
        let fake = Fake::new();
        fake.boot(BOOT + 1);
        let system = fake.virtio(3, 0, "A", GIB);
        let own = fake.virtio(4, 1, "B", GIB);
        fake.add(part, (254, 1), GIB / 2, &[("partition", "1\n"), ("start", "2048\n")]);
        fake.add("virtual/block/dm-0", (253, 0), GIB / 4, &[("dm/uuid", "LVM-root\n")]);
        fake.add("virtual/block/dm-1", (253, 1), GIB / 4, &[("dm/uuid", "LVM-of-the-client\n")]);
        below(&fake, "virtual/block/dm-0", part);
        below(&fake, "virtual/block/dm-1", "pci0000:00/0000:00:04.0/virtio1/block/vdb");
        let old = of_number(own.number, GIB);
        assert!(matches!(fake.choose(old, Some(&own), false, &[]), Err(OpenError::Alike { .. })));
        fake.file("proc/self/mountinfo", &format!("21 20 0:5 / /dev rw - devtmpfs udev rw\n20 1 {mount}\n"));
        assert_eq!(fake.finds(old, &own), own, "{mount}");
        assert!(fake.choose(old, Some(&system), false, &[]).is_err(), "{mount}");
        // The disk of another volume is ruled out too.
        let third = fake.virtio(5, 2, "C", GIB);
        assert!(matches!(fake.choose(old, Some(&own), false, &[]), Err(OpenError::Alike { .. })));
        let (_dir, theirs) = volume("vb", third.identity());
        let found = fake.choose(old, Some(&own), false, &[theirs]).unwrap();
        assert_eq!(found, Some(ChosenDevice::Known(own)));
    }
}

/// [R15]: metadata of the first release names a device by number and size.
#[test]
fn r15_metadata_of_the_first_release_is_taken_over_as_far_as_it_can_be_known() {
    let old = |minor: u32, size: u64| of_number(rustix::fs::makedev(254, minor), size);
    let fake = Fake::new();
    let b = fake.virtio(4, 1, "B", GIB);
    let c = fake.virtio(5, 2, "C", GIB);
    // Without a reboot the device number is unchanged, so it identifies the disk, whatever the config names.
    assert_eq!(fake.finds(old(16, GIB), &b), b);
    assert_eq!(fake.finds(old(32, GIB), &b), c);
    // A disk that has been enlarged since is recognized too.
    let large = fake.virtio(6, 3, "D", 5 * GIB);
    assert_eq!(fake.finds(old(48, 3 * GIB), &large), large);
    assert!(matches!(fake.choose(old(64, GIB), Some(&b), false, &[]), Err(OpenError::OtherDisk { .. })));
    assert_eq!(
        fake.choose(old(64, GIB), Some(&b), true, &[]).unwrap(),
        Some(ChosenDevice::Another(b.clone()))
    );
    // After a reboot, two disks of the same size may have swapped their numbers, so only a persistent name decides.
    fake.boot(BOOT + 1);
    let error = fake.choose(old(16, GIB), Some(&b), false, &[]).unwrap_err();
    assert!(matches!(error, OpenError::Alike { .. }), "{error}");
    for number in [16, 32, 160] {
        let known = fake.choose(old(number, GIB), Some(&b), true, &[]).unwrap();
        assert_eq!(known, Some(ChosenDevice::Known(b.clone())), "its number was {number}");
    }
    // A disk that is the only one of its size is recognized, even if it has another number or has been enlarged.
    assert_eq!(fake.finds(old(16, 5 * GIB), &large), large);
    assert_eq!(fake.finds(old(48, 3 * GIB), &large), large);
    // The only disk of the recorded size is not used if the config does not name it: the replica's own disk may be
    // missing.
    for named in [Some(&b), None] {
        let error = fake.choose(old(16, 5 * GIB), named, false, &[]).unwrap_err();
        assert!(
            matches!(&error, OpenError::Alike { devices, .. } if *devices == [large.node.clone()]),
            "{error}"
        );
    }
    let gone = fake.choose(old(16, 7 * GIB), Some(&b), false, &[]).unwrap_err();
    assert!(matches!(gone, OpenError::OtherDisk { .. }), "{gone}");
}

#[test]
fn links_below_dev_follow_the_disk_and_links_to_kernel_names_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let link = |name: &str, to: &str| {
        let at = dir.path().join(name);
        std::os::unix::fs::symlink(to, &at).unwrap();
        at
    };
    assert!(!follows_disk(Path::new("/dev/sdb")) && !follows_disk(&dir.path().join("none")));
    assert!(!follows_disk(&link("kernel", "/dev/sdb")));
    assert!(follows_disk(&link("mapped", "/dev/mapper/vg-a")) && follows_disk(Path::new("/dev/mapper/vg-a")));
    // `/dev/stdin` stands in for a udev link, because every machine has this link below `/dev`.
    assert!(follows_disk(&link("linked", "/dev/stdin")));
    assert!(!follows_disk(&link("round", "round")));
}
