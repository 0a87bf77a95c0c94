//! Judges the facts of one machine. Pure.

use blkrepl_api::SLOW_FLUSH_MS;
use blkrepl_api::facts::{Config, DeviceContent, DiskFacts, Facts, Module, Process, StrayReplica};
use blkrepl_api::size::bytes;
use blkrepl_device::kernel_tls::{XFS_WARNING, release_harms_xfs};

use super::finding::{Findings, Severity, Subject, millis};

/// The oldest Linux that maps volumes and runs services. Support for replicas is judged by probing io_uring, not by the
/// version.
const KERNEL_TO_MAP: (u32, u32) = (5, 14);
/// The oldest recommended Linux version.
const KERNEL_RECOMMENDED: (u32, u32) = (6, 1);
/// A file system with fewer free bytes than this counts as full.
const ROOM_MIN: u64 = 64 << 20;

/// What a machine is used for, as far as the cluster knows.
#[derive(Default)]
pub(super) struct MachineUse {
    /// The nodes use TLS.
    pub(super) tls: bool,
    /// A volume is attached to this machine.
    pub(super) is_client: bool,
}

pub(super) fn judge(facts: &Facts, used: &MachineUse, found: &mut Findings) {
    found.of(&facts.node, |found| {
        let services = facts.config.as_ref().is_some_and(|config| config.services);
        // The severity of findings that matter only on a machine that maps volumes.
        let to_map = if services || used.is_client { Severity::Warning } else { Severity::Note };
        if facts.holds_data || services {
            kernel(facts, used, to_map, found);
        }
        if let Some(said) = &facts.process {
            process(said, facts.holds_data.then_some(to_map), found);
        }
        if let Some(said) = &facts.config {
            config(said, found);
        }
        facts.storage.disks.iter().for_each(|said| disk(facts, said, found));
        facts.storage.strays.iter().for_each(|said| stray_replica(said, found));
        for (file, device) in &facts.storage.early_mounts {
            let text =
                format!("{} mounts {device} before the network is up, which upsets the boot", file.display());
            found.warning(Subject::BootMount, text, "add the mount option `_netdev` (docs/how-to/map.md)");
        }
        if let Some(path) = &facts.storage.stuck_at {
            let text = format!("the examination of the disks ran out of time at {}", path.display());
            found.problem(
                Subject::Disk,
                text,
                "that disk hangs or is very slow; see `dmesg` and `iostat -x`",
            );
        }
    });
}

fn kernel(facts: &Facts, used: &MachineUse, to_map: Severity, found: &mut Findings) {
    let kernel = &facts.kernel;
    if let Some(why) = kernel.io_uring_refused.as_ref()
        && facts.holds_data
    {
        found.problem(
            Subject::IoUring,
            format!("no replica can run: {why}"),
            "do that, and restart the node",
        );
    }
    let release = &kernel.release;
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    let newer = "install Linux 6.1 or later";
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(version) if version < KERNEL_TO_MAP => {
            found.warning(
                Subject::Kernel,
                format!("Linux {release} cannot map volumes or run services"),
                newer,
            );
        }
        Some(version) if version < KERNEL_RECOMMENDED => {
            found.note(Subject::Kernel, format!("Linux {release} is older than recommended"), newer);
        }
        _ => {}
    }
    if used.tls && kernel.nbd != Module::Missing && release_harms_xfs(release) {
        found.note(
            Subject::Kernel,
            format!("Linux {release} harms XFS on volumes that it maps"),
            XFS_WARNING,
        );
    }
    if kernel.nbd == Module::Missing {
        let fix = "install a kernel with that module, if this machine is to use volumes";
        found.add(
            to_map,
            Subject::Modules,
            "the kernel lacks the module nbd, which `blkrepl map` needs",
            fix,
        );
    }
    let wants_tls = used.tls && facts.config.as_ref().is_some_and(|config| config.kernel_tls);
    match kernel.tls {
        Module::Missing if used.tls => {
            let text = "the kernel lacks the module tls, so `blkrepl map` encrypts itself, which is slower";
            found.note(
                Subject::Modules,
                text,
                "install a kernel with that module, or see docs/how-to/map.md",
            );
        }
        Module::Installed | Module::Unknown if wants_tls => {
            let text = "the module tls is not loaded, so the node encrypts replication itself";
            found.note(Subject::Modules, text, "`modprobe tls`; new sessions use it");
        }
        _ => {}
    }
}

fn process(process: &Process, to_map: Option<Severity>, found: &mut Findings) {
    let Process { open_files: open, open_files_wanted: wanted, .. } = *process;
    let raise = format!("start the node with LimitNOFILE={0}, or after `ulimit -n {0}`", wanted.max(131_072));
    match process.open_files_max {
        Some(max) if open >= max - max / 10 => {
            found.problem(
                Subject::OpenFiles,
                format!("{open} files are open, and the limit is {max}"),
                &raise,
            );
        }
        Some(max) if max < wanted => {
            let text =
                format!("the limit of open files is {max}; replicas, peers and all clients need {wanted}");
            found.warning(Subject::OpenFiles, text, &raise);
        }
        _ => {}
    }
    if let Some(severity) = to_map
        && !process.memory_locked
    {
        let text =
            "the node's memory is not locked: a machine that maps a volume may hang when memory is short";
        let fix = "start the node with LimitMEMLOCK=infinity, or after `ulimit -l unlimited`";
        found.add(severity, Subject::LockedMemory, text, fix);
    }
    if process.program_replaced {
        let text = "the program was replaced, and the node still runs the old one";
        found.note(Subject::Versions, text, "restart the nodes one at a time (docs/how-to/upgrading.md)");
    }
}

pub(super) fn config(config: &Config, found: &mut Findings) {
    let file = config.file.display();
    if let Some(why) = &config.refused {
        let fix = format!("correct the file before a restart; `blkrepl config check {file}` checks it");
        found.problem(Subject::Config, format!("the node would not start again: {why}"), &fix);
    }
    if config.changed {
        let text = format!("{file} has changes that the node has not applied");
        found.note(
            Subject::Config,
            text,
            "`blkrepl config reload` applies them, and names what needs a restart",
        );
    }
    for doubt in &config.doubts {
        found.warning(Subject::Config, doubt, "write the address at which clients reach that node");
    }
    match (&config.watchdog, &config.watchdog_refused) {
        (None, _) if config.services => {
            let fix = "`modprobe softdog`, and take `watchdog` out of [services]";
            found.warning(Subject::Watchdog, "the watchdog is off: a hung node may run a service twice", fix);
        }
        (Some(path), Some(why)) => {
            let text = format!("no service can start: cannot use the watchdog {}: {why}", path.display());
            let fix =
                "`modprobe softdog` makes one; name the module in /etc/modules-load.d for the next boot";
            found.problem(Subject::Watchdog, text, fix);
        }
        _ => {}
    }
}

fn disk(facts: &Facts, disk: &DiskFacts, found: &mut Findings) {
    let path = disk.path.display();
    let is_full = disk.free_bytes.is_some_and(|free| free < ROOM_MIN);
    if let Some(free) = disk.free_bytes {
        let has = format!("{path} has {} free", bytes(free));
        let fix = "free some space, or enlarge the file system";
        if is_full {
            found.problem(Subject::DiskRoom, format!("{has}: what lies there fails when it is full"), fix);
        } else if free < disk.promised_bytes {
            let text = format!("{has}, and its replicas may grow by {}", bytes(disk.promised_bytes));
            found.warning(Subject::DiskRoom, text, fix);
        }
    }
    if let Some(why) = disk.error.as_ref()
        && !is_full
    {
        let fix = "see that it exists, is mounted writable, and that the node's user (or root) asks";
        found.problem(Subject::Disk, format!("{path} cannot be examined: {why}"), fix);
    }
    if disk.in_memory {
        let text = format!("{path} lies in memory, and is lost when the machine stops");
        found.warning(Subject::Disk, text, "give the node's `dir` and its replicas a real disk");
    }
    let tried = disk.flush_us.unwrap_or(0);
    if disk.control_store {
        let time = tried.max(facts.process.as_ref().map_or(0, |process| process.store_flush_us));
        let text = format!("a flush of the cluster state in {path} takes {}", millis(time));
        let fix = "give the node's `dir` a faster disk, or one that nothing else keeps busy";
        if facts.config.as_ref().is_some_and(|config| time / 1000 >= config.election_min_ms) {
            found.problem(Subject::DiskFlush, format!("{text}, longer than an election may"), fix);
        } else if time / 1000 >= SLOW_FLUSH_MS {
            found.warning(
                Subject::DiskFlush,
                format!("{text}; elections and failovers wait for several"),
                fix,
            );
        }
    }
    if tried / 1000 >= SLOW_FLUSH_MS && !disk.volumes.is_empty() {
        let time = millis(tried);
        let volumes = disk.volumes.join(", ");
        let text = format!("a flush of {path} takes {time}; each flush of {volumes} waits for it");
        found.warning(
            Subject::DiskFlush,
            text,
            "see with `iostat -x` what keeps the disk busy, or use a faster one",
        );
    }
    if let Some(content) = &disk.content {
        raw_replica(disk, content, found);
    }
}

fn stray_replica(StrayReplica { meta, data }: &StrayReplica, found: &mut Findings) {
    let meta = meta.display();
    let data = data.display();
    let text = format!("{meta} and {data} are of a replica that this node no longer has");
    let fix =
        "the data is a raw image, and may be the only copy of a volume; delete it only if you do not need it";
    found.note(Subject::StrayReplica, text, fix);
}

fn raw_replica(disk: &DiskFacts, content: &DeviceContent, found: &mut Findings) {
    let shows = format!(
        "{}, the replica of {}, shows {}",
        disk.path.display(),
        disk.volumes.join(", "),
        content.signatures
    );
    if let Some(line) = &content.fstab {
        found.problem(Subject::RawReplica, line, "change /etc/fstab before the next boot");
    }
    if !content.hidden {
        let text =
            format!("{shows}: while the node is stopped, the system may mount it past the replication");
        let fix = "install the udev rules *-blkrepl-replicas.rules, which need systemd 252, then `udevadm trigger \
                   --subsystem-match=block` (docs/how-to/disks.md)";
        found.warning(Subject::RawReplica, text, fix);
    } else if !content.blkid_asks_udev {
        let text = format!("{shows}: udev hides it, but `mount UUID=...` searches all disks itself");
        found.note(Subject::RawReplica, text, "write EVALUATE=udev into /etc/blkid.conf");
    }
}
