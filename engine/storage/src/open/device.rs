//! What the kernel reports about a block device: its persistent identifiers (*marks*), its *place*, and its current
//! name.
//!
//! A name like `/dev/sdb` and its device number are assigned in the order in which disks are detected, so they do not
//! identify a disk. A device's marks identify it: the UUID of a mapped device or an array, the WWID or serial number of
//! a disk, the backing file of a loop device, and for a partition the disk and the start sector. The place (the address
//! of the controller, the position on the bus) distinguishes disks that have no mark, or the same mark. A disk without
//! a mark is also identified by its size, because a replacement disk rarely has the same size.
//!
//! An identifier that a hypervisor derives from the slot is not a mark: the next disk in that slot gets the same
//! identifier.
//!
//! Nothing that a client writes is a mark: it could vanish with the next write, or when the system stops probing for
//! it.
//!
//! Reads sysfs, and udev's records for what the kernel does not report. Never opens a device.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use blkrepl_core::meta::DataIdentity;

use super::identity;

/// Most bytes that are read of a sysfs attribute. The attributes used here are shorter.
const ATTRIBUTE_LEN_MAX: u64 = 4096;
/// Most bytes that are read of a udev record, or of the mount table.
const RECORD_LEN_MAX: u64 = 64 << 10;
/// Most levels of stacked devices that are followed.
pub(super) const DEPTH_MAX: u32 = 8;
/// Most symbolic links that are followed; the kernel has the same limit.
const LINKS_MAX: u32 = 40;
/// Prefixes of persistent udev links. Such a link identifies a device for which the kernel reports no identifier.
const LINKS: [&str; 5] = ["disk/by-id/", "zvol/", "rbd/", "drbd/by-res/", "bcache/by-uuid/"];
/// Prefix of udev links that are not used to identify a device although they match [`LINKS`], because they derive from
/// content that a client wrote.
const LINK_OF_CONTENT: &str = "disk/by-id/lvm-pv-uuid-";
/// A persistent identifier whose last word has one of these prefixes names a disk slot of a virtual machine, not the
/// disk in that slot.
const SLOTS: [&str; 8] = [
    // QEMU: a SCSI disk without a serial number gets its drive's name, and an NVMe namespace a sequence number.
    "drive-",
    "eui.525400000000",
    // Google Cloud: the default name under which a disk is attached.
    "persistent-disk-",
    // NVMe namespaces without a unique id, on controllers of QEMU, Azure, Google, VMware and VirtualBox.
    "nvme.1b36-",
    "nvme.1414-",
    "nvme.1ae0-",
    "nvme.15ad-",
    "nvme.80ee-",
];
/// VMware identifies a SATA disk by its port number, followed by this suffix.
const AFTER_PORT: &str = "000000000000000001";

/// Classes of devices, each with its own kinds of persistent identifiers. A search for a device covers only that
/// device's class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// A disk, an array, or any other device.
    Disk,
    /// Made by the device mapper: LVM, dm-crypt, multipath.
    Mapped,
    /// A loop device.
    Loop,
}

impl Class {
    fn of(name: &str) -> Self {
        if name.starts_with("dm-") {
            Self::Mapped
        } else if name.starts_with("loop") {
            Self::Loop
        } else {
            Self::Disk
        }
    }
}

/// A block device as the kernel shows it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    /// The device number.
    pub(super) number: u64,
    /// The device node, under the kernel's name.
    pub(super) node: PathBuf,
    /// Size in bytes.
    pub(super) size: u64,
    /// The class of the device.
    pub(super) class: Class,
    /// Persistent identifiers, the most reliable first. Empty if the device has none.
    pub(super) marks: Vec<String>,
    /// Where the device is attached: its hardware address. A virtual device has no such address: its place is empty if
    /// it has a mark, and otherwise its device number.
    pub(super) place: String,
    /// The size of the device and of its whole disk, as text. A device without a persistent identifier is recognized by
    /// this text and `place`.
    extent: String,
}

/// Access to sysfs, procfs and udev's records, of this machine or of a test's fake directory tree.
#[derive(Clone, Debug)]
pub(super) struct DeviceRecords {
    root: PathBuf,
}

impl DeviceRecords {
    /// The records of the running machine.
    pub(super) fn this() -> Self {
        Self::at("/")
    }

    /// A machine whose `/sys`, `/proc` and `/run` lie below `root`.
    pub(super) fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The block device to which a path leads now. `None` if the path does not exist or is not a block device.
    pub(super) fn device_at(&self, path: &Path) -> io::Result<Option<Device>> {
        match fs::metadata(path) {
            Ok(found) if found.file_type().is_block_device() => Ok(Some(self.device(found.rdev()))),
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Describes the device with this device number. Without sysfs, only the number is known.
    pub(super) fn device(&self, number: u64) -> Device {
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        let dir =
            fs::canonicalize(self.root.join(format!("sys/dev/block/{major}:{minor}"))).unwrap_or_default();
        let name = name_of(&dir);
        let sectors = attribute(&dir, "size").and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let marks = self.marks(&dir, number, DEPTH_MAX);
        let mut place = place(&dir);
        if place.is_empty() && marks.is_empty() {
            place = format!("number {major}:{minor}");
        }
        Device {
            number,
            // In the names of some devices the kernel writes `!` for `/`.
            node: Path::new("/dev").join(name.replace('!', "/")),
            size: sectors.saturating_mul(512),
            class: Class::of(&name_of(whole(&dir))),
            marks,
            extent: extent(&dir),
            place,
        }
    }

    /// All devices of a class whose size is not zero.
    pub(super) fn devices(&self, class: Class) -> Vec<Device> {
        let Ok(entries) = fs::read_dir(self.root.join("sys/class/block")) else { return Vec::new() };
        let mut names: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
        names.sort_unstable();
        let dirs = names.iter().filter_map(|path| fs::canonicalize(path).ok());
        dirs.filter(|dir| Class::of(&name_of(whole(dir))) == class)
            .filter(|dir| attribute(dir, "size").is_some_and(|size| size != "0"))
            .filter_map(|dir| number_in(&dir).map(|number| self.device(number)))
            .collect()
    }

    /// The devices that hold the root file system, down to the disks. None of these holds a replica.
    pub(super) fn below_root(&self) -> Vec<u64> {
        let mounts = read(&self.root.join("proc/self/mountinfo"), RECORD_LEN_MAX);
        let mounts = String::from_utf8_lossy(&mounts).into_owned();
        let mut numbers = Vec::new();
        for line in mounts.lines() {
            let (mount, source) = line.split_once(" - ").unwrap_or((line, ""));
            let fields: Vec<&str> = mount.split(' ').collect();
            let [_, _, number, _, "/", ..] = fields[..] else { continue };
            // A file system like btrfs has a device number of its own, and reports its real device only by name.
            let source = PathBuf::from(source.split(' ').nth(1).unwrap_or_default());
            let node = name_of(&fs::canonicalize(&source).unwrap_or(source));
            let dirs = [format!("sys/dev/block/{number}"), format!("sys/class/block/{node}")];
            let found = dirs.iter().find_map(|dir| {
                fs::canonicalize(self.root.join(dir)).ok().filter(|dir| dir.join("dev").exists())
            });
            if let Some(dir) = found {
                add_down_to_disks(&dir, DEPTH_MAX, &mut numbers);
            }
        }
        numbers
    }

    /// The boot id of the running system, as superblocks record it.
    pub(super) fn os_boot(&self) -> Option<u128> {
        let text = fs::read_to_string(self.root.join("proc/sys/kernel/random/boot_id")).ok()?;
        u128::from_str_radix(&text.trim().replace('-', ""), 16).ok()
    }

    /// The persistent identifiers of a device, the most reliable first.
    fn marks(&self, dir: &Path, number: u64, depth: u32) -> Vec<String> {
        if depth == 0 {
            return Vec::new();
        }
        let mut marks = Vec::new();
        let mut add = |what: &str, value: Option<String>| {
            marks.extend(value.filter(|v| !v.is_empty()).map(|value| format!("{what} {value}")));
        };
        if let Some(start) = attribute(dir, "partition").and(attribute(dir, "start")) {
            let disk = whole(dir);
            let of_disk = number_in(disk).map(|disk_number| self.marks(disk, disk_number, depth - 1));
            let of_disk = of_disk.unwrap_or_default();
            for mark in &of_disk {
                add(mark, Some(format!("from {start}")));
            }
            // A cloned disk has the same partition UUIDs, so use the UUID only if the disk has neither an identifier
            // nor a hardware address. Read the UUID from the kernel, because udev's record depends on udev's rules.
            if of_disk.is_empty() && place(dir).is_empty() {
                let uuid = property(&read(&dir.join("uevent"), ATTRIBUTE_LEN_MAX), "PARTUUID=");
                add("partition", uuid.map(|uuid| uuid.to_lowercase()));
            }
            return marks;
        }
        let mapped = attribute(dir, "dm/uuid").or_else(|| {
            // Without a UUID, a mapped device is identified by its name and its underlying devices.
            let name = attribute(dir, "dm/name")?;
            let below = self.below(dir, depth).join(" and ");
            (!below.is_empty()).then(|| format!("{name} on {below}"))
        });
        add("mapped", mapped);
        let array = attribute(dir, "md/uuid").or_else(|| self.record(number, "E:MD_UUID="));
        add("array", array.map(|uuid| uuid.replace(['-', ':'], "").to_lowercase()));
        add("wwid", attribute(dir, "wwid"));
        add("wwid", attribute(dir, "device/wwid"));
        add("serial", attribute(dir, "serial"));
        // The VPD page begins with a header of four bytes.
        let page = read(&dir.join("device/vpd_pg80"), ATTRIBUTE_LEN_MAX);
        add("serial", page.get(4..).map(|text| String::from_utf8_lossy(text).trim().to_string()));
        add("card", attribute(dir, "device/cid"));
        add("dasd", attribute(dir, "device/uid"));
        if let Some(path) = attribute(dir, "loop/backing_file") {
            let start = attribute(dir, "loop/offset").unwrap_or_default();
            add("file", Some(format!("{} from {start}", identity::text_of_file(Path::new(&path)))));
        }
        if marks.is_empty() {
            let record = String::from_utf8_lossy(&self.record_of(number)).into_owned();
            let links = record.lines().filter_map(|line| line.strip_prefix("S:"));
            let stays =
                |link: &&str| LINKS.iter().any(|l| link.starts_with(l)) && !link.starts_with(LINK_OF_CONTENT);
            let mut links: Vec<&str> = links.filter(stays).collect();
            links.sort_unstable();
            marks.extend(links.into_iter().map(|link| format!("link {link}")));
        }
        marks.retain(|mark| !names_slot(mark));
        marks
    }

    /// The most reliable persistent identifier of each underlying device; for a device that has none, its hardware
    /// address and size.
    fn below(&self, dir: &Path, depth: u32) -> Vec<String> {
        let known_by = |dir: PathBuf| {
            let mark = self.marks(&dir, number_in(&dir)?, depth - 1).into_iter().next();
            mark.or_else(|| {
                let place = Some(place(&dir)).filter(|place| !place.is_empty());
                place.map(|place| format!("{place}, {}", extent(&dir)))
            })
        };
        let mut marks: Vec<String> = dirs_below(dir).into_iter().filter_map(known_by).collect();
        marks.sort_unstable();
        marks
    }

    /// The device's entry in udev's database, `/run/udev/data`. Empty if there is none.
    fn record_of(&self, number: u64) -> Vec<u8> {
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        read(&self.root.join(format!("run/udev/data/b{major}:{minor}")), RECORD_LEN_MAX)
    }

    fn record(&self, number: u64, key: &str) -> Option<String> {
        property(&self.record_of(number), key)
    }
}

/// True if a name leads to the same disk whatever its device number is: a link below `/dev`, which udev recreates at
/// each boot, or a device mapper name. False for `/dev/sdb`, and for a link to it outside `/dev`.
pub(super) fn follows_disk(path: &Path) -> bool {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        if path.starts_with("/dev/mapper") {
            return true;
        }
        let Ok(target) = fs::read_link(&path) else { return false };
        if path.starts_with("/dev") {
            return true;
        }
        path = path.parent().unwrap_or(Path::new("/")).join(target);
    }
    false
}

/// True if `mark` identifies a disk slot of a virtual machine, so that a replacement disk would get the same mark.
fn names_slot(mark: &str) -> bool {
    let word = mark.rsplit([' ', '_']).next().unwrap_or_default();
    // QEMU's default serial number is `QM` and five digits, assigned by port.
    let port = word.strip_prefix("QM").unwrap_or_default();
    let is_port = port.len() == 5 && port.bytes().all(|byte| byte.is_ascii_digit());
    is_port || word.ends_with(AFTER_PORT) || SLOTS.iter().any(|slot| word.starts_with(slot))
}

/// For a partition's sysfs directory, the directory of its whole disk. For any other device, `dir` itself.
fn whole(dir: &Path) -> &Path {
    let disk = if dir.join("partition").exists() { dir.parent() } else { None };
    disk.unwrap_or(dir)
}

/// The sysfs directories of a device's underlying devices.
fn dirs_below(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir.join("slaves")) else { return Vec::new() };
    entries.filter_map(|entry| fs::canonicalize(entry.ok()?.path()).ok()).collect()
}

/// Adds the numbers of a device, of its disk if it is a partition, and of all underlying devices.
fn add_down_to_disks(dir: &Path, depth: u32, numbers: &mut Vec<u64>) {
    let disk = whole(dir);
    numbers.extend([dir, disk].into_iter().filter_map(number_in));
    if depth > 0 {
        dirs_below(disk).iter().for_each(|dir| add_down_to_disks(dir, depth - 1, numbers));
    }
}

/// The numbers of the whole disks that the device with this sysfs directory lies on, below all partitions and mapped
/// devices.
pub(super) fn disks_below(dir: &Path, depth: u32) -> Vec<u64> {
    let disk = whole(dir);
    let below = if depth > 0 { dirs_below(disk) } else { Vec::new() };
    if below.is_empty() {
        return number_in(disk).into_iter().collect();
    }
    below.iter().flat_map(|dir| disks_below(dir, depth - 1)).collect()
}

/// The size of a device and of its whole disk, because another disk may have a partition of the same size.
fn extent(dir: &Path) -> String {
    let [disk, own] = [whole(dir), dir].map(|dir| attribute(dir, "size").unwrap_or_default());
    format!("{own} of {disk} sectors")
}

/// The place of a disk: the parts of its sysfs path that are hardware addresses, not enumeration counters.
fn place(dir: &Path) -> String {
    let disk = whole(dir);
    let mut parts = Vec::new();
    for at in disk.ancestors().collect::<Vec<_>>().into_iter().rev() {
        let name = name_of(at);
        let numbers = name.split(':').filter(|part| part.parse::<u32>().is_ok()).count();
        if numbers == 4 {
            // SCSI host:channel:target:LUN. Drop the host, because hosts are numbered in the order of detection.
            parts.extend(name.split_once(':').map(|(_, rest)| rest.to_string()));
        } else if name.starts_with("ata") {
            parts.extend(
                attribute(at, &format!("ata_port/{name}/port_no")).map(|port| format!("port {port}")),
            );
        } else if is_pci_address(&name) || is_uuid(&name) || name.contains("mmio") || name.starts_with("vbd-")
        {
            parts.push(name);
        } else if let Some((bus, port)) = name.split_once('-')
            && bus.parse::<u32>().is_ok()
            && port.starts_with(|c: char| c.is_ascii_digit())
        {
            parts.push(format!("usb {port}"));
        }
    }
    if name_of(disk).starts_with("nvme") {
        parts.extend(attribute(disk, "nsid").map(|id| format!("namespace {id}")));
    }
    if !parts.is_empty() && disk != dir {
        parts.extend(attribute(dir, "start").map(|start| format!("from {start}")));
    }
    parts.join("/")
}

/// True if `name` ends with a PCI address, such as `0000:00:1f.2`.
fn is_pci_address(name: &str) -> bool {
    let shape = name.bytes().map(|byte| if byte.is_ascii_hexdigit() { b'x' } else { byte });
    let shape: Vec<u8> = shape.collect();
    shape.ends_with(b"xxxx:xx:xx.x")
}

/// True for a UUID, which is how Hyper-V names its disk controllers.
fn is_uuid(name: &str) -> bool {
    let lengths: Vec<usize> = name.split('-').map(str::len).collect();
    lengths == [8, 4, 4, 4, 12] && name.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

fn name_of(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The device number of the device whose sysfs directory is `dir`.
fn number_in(dir: &Path) -> Option<u64> {
    let text = attribute(dir, "dev")?;
    let (major, minor) = text.split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// The text of a sysfs attribute. `None` if the attribute is missing, unreadable or empty.
fn attribute(dir: &Path, name: &str) -> Option<String> {
    let bytes = read(&dir.join(name), ATTRIBUTE_LEN_MAX);
    let text = String::from_utf8_lossy(&bytes).trim_matches(['\0', ' ', '\n']).to_string();
    (!text.is_empty()).then_some(text)
}

fn property(record: &[u8], key: &str) -> Option<String> {
    let text = String::from_utf8_lossy(record);
    text.lines().find_map(|line| line.strip_prefix(key)).map(|value| value.trim().to_string())
}

/// Reads up to `len_max` bytes of a kernel or udev file. Empty on any error.
fn read(path: &Path, len_max: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let result = File::open(path).and_then(|file| file.take(len_max).read_to_end(&mut bytes));
    if result.is_ok() { bytes } else { Vec::new() }
}

/// How a device compares with the identity that the metadata records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Likeness {
    /// The device is the recorded device.
    Same,
    /// The device has the recorded persistent identifier, but another hardware address.
    Moved,
    /// The device has no persistent identifier. It has the recorded hardware address but another size: the disk was
    /// enlarged, or replaced.
    InPlace,
    /// The device is not the recorded device.
    Other,
}

impl Device {
    /// The identity to record in the superblock.
    pub(super) fn identity(&self) -> DataIdentity {
        self.known_by(self.marks.first().map(String::as_str))
    }

    fn known_by(&self, mark: Option<&str>) -> DataIdentity {
        identity::of_device(self.class, mark.unwrap_or(&self.extent), &self.place)
    }

    /// Compares the device with the identity in a superblock. Any of the device's persistent identifiers may match,
    /// because this kernel may report more of them than the kernel under which the identity was recorded.
    pub(super) fn likeness(&self, recorded: &DataIdentity) -> Likeness {
        let marks = self.marks.iter().map(|mark| Some(mark.as_str())).chain([None]);
        let as_marked: Vec<DataIdentity> = marks.map(|mark| self.known_by(mark)).collect();
        if as_marked.contains(recorded) {
            return Likeness::Same;
        }
        match as_marked.split_last() {
            Some((_, marked)) if marked.iter().any(|one| identity::have_one_mark(one, recorded)) => {
                Likeness::Moved
            }
            Some((bare, [])) if identity::have_one_place(bare, recorded) => Likeness::InPlace,
            _ => Likeness::Other,
        }
    }
}
