//! The command that runs a machine under qemu.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::image::Image;
use super::{Drive, Files, GUEST_ADDRESS, VmOptions};
use crate::proc::run;

/// Second and third serial line of the machine; the first is its console.
pub(super) const REQUESTS: &str = "ttyS1";
pub(super) const LOG: &str = "ttyS2";
/// A machine boots with one processor, and this starts the others. An emulating qemu can abort if a second processor
/// runs while the kernel probes the memory of PCI devices: a write then reaches the wrong device.
///
/// Linux patches its own code after its first connection, so that comes first too. Before 8.1, qemu can keep the
/// breakpoint of such a patch in what another processor translates meanwhile.
pub(super) const START_PROCESSORS: &str =
    "(: </dev/tcp/127.0.0.1/1) 2>/dev/null; sleep 0.2; echo 1 | tee /sys/devices/system/cpu/cpu[1-9]*/online";
/// Without `no_timer_check`, Linux panics at boot if a busy host delays the first interrupts of an emulated timer.
const KERNEL_OPTIONS: &str = "console=ttyS0 panic=-1 mitigations=off maxcpus=1 no_timer_check";
const STEP_LIMIT: Duration = Duration::from_secs(60);

/// What qemu is to run a guest with, best first. Emulated throughout where the processor has no virtualisation of its
/// own: a /dev/kvm without it may be there and not work.
fn accelerators() -> &'static [&'static str] {
    if has_virtualisation() { &["kvm", "tcg"] } else { &["tcg"] }
}

fn has_virtualisation() -> bool {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let able =
        cpu.lines().any(|line| line.starts_with("flags") && (line.contains(" vmx") || line.contains(" svm")));
    able && fs::File::options().read(true).write(true).open("/dev/kvm").is_ok()
}

fn overlay(dir: &Path) -> PathBuf {
    dir.join("root.qcow2")
}

/// Makes the overlay over the root file system.
pub(super) fn prepare(image: &Image, dir: &Path) -> Result<()> {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).arg(image.root()).arg(overlay(dir));
    run(&mut command, STEP_LIMIT)?.ok().map(drop)
}

/// The command: the machine's commands are its standard input.
pub(super) fn command(
    image: &Image,
    options: &VmOptions,
    files: &Files,
    drives: &[Drive],
    words: &[String],
) -> Command {
    let (kernel, initrd) = options.kernel.clone().unwrap_or_else(|| image.stock());
    let mut command = Command::new("qemu-system-x86_64");
    command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-machine", "q35"]);
    if options.counts_instructions {
        // With these two features, Linux and libc copy with `rep movsb`, which qemu counts once for each byte.
        command.args(["-accel", "tcg", "-icount", "shift=0", "-cpu", "max,-erms,-fsrm"]);
    } else {
        // Emulated, a processor without AVX and `rep movsb` is twice as fast. The stock kernel is tested with both.
        let model = if options.kernel.is_some() { "Westmere" } else { "max" };
        command.args(accelerators().iter().flat_map(|part| ["-accel", part])).args(["-cpu", model]);
    }
    command.args(["-smp", &options.cpus.to_string(), "-m", &options.memory_mib.to_string()]);
    command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd);
    command.arg("-append").arg(format!("{KERNEL_OPTIONS} {}", words.join(" ")));
    for (id, path) in [("console", &files.console), ("log", &files.log)] {
        command.arg("-chardev").arg(format!("file,id={id},path={},append=on", path.display()));
    }
    command.args(["-serial", "chardev:console", "-serial", "stdio", "-serial", "chardev:log"]);
    // Linux as a program locks the root file system, which all only read, in a way that qemu takes for a writer's.
    let root = overlay(&files.dir);
    let root = format!("file={},format=qcow2,if=none,id=root,backing.file.locking=off", root.display());
    command.args(["-drive", &root, "-device", "virtio-blk-pci,drive=root"]);
    for (index, drive) in drives.iter().enumerate() {
        let node = format!("node-name=d{index},discard=unmap");
        command.arg("-blockdev").arg(match drive {
            Drive::File(path) => {
                format!("driver=raw,{node},file.driver=file,file.filename={}", path.display())
            }
            Drive::Volatile(disk) => {
                format!("driver=nbd,{node},server.type=unix,server.path={}", disk.socket().display())
            }
        });
        command.args(["-device", &format!("virtio-blk-pci,drive=d{index},write-cache=on")]);
    }
    if !options.ports.is_empty() {
        let forward = |port| format!(",hostfwd=tcp:127.0.0.1:{port}-{GUEST_ADDRESS}:{port}");
        command
            .arg("-netdev")
            .arg(format!("user,id=n0,ipv6=off{}", options.ports.iter().map(forward).collect::<String>()));
        command.args(["-device", "virtio-net-pci,netdev=n0,romfile="]);
    }
    command.args(["-device", "virtio-rng-pci", "-virtfs"]);
    command.arg(format!(
        "local,path={},mount_tag=host,security_model=none,multidevs=remap",
        files.share.display()
    ));
    command
}
