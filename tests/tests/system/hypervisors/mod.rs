//! Activation, the libvirt hook and the Proxmox plugin, on the hosts n1 and n2 with the witness n3.
//!
//! Each test is a script with the functions of shell.sh. The hosts share a kernel, so their devices are stand-ins.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::proc::{self, Proc};
use blkrepl_tests::report::skipped;
use blkrepl_tests::stand_in::Devices;

use crate::domains::guest;
use crate::domains::libvirt::{DRIVER, QEMU};

const LIMIT: Duration = Duration::from_secs(600);

/// Runs a script, and then `check` with its directory.
fn run(script: &str, check: fn(&Path) -> Result<()>) -> Result<()> {
    let absent =
        [DRIVER, "/dev/fuse", "/dev/loop-control"].into_iter().find(|path| !Path::new(path).exists());
    let reason =
        proc::missing(&["libvirtd", "virsh", QEMU, "as", "jq", "json_pp"]).or_else(netns::unavailable);
    if let Some(reason) = reason.or(absent.map(|path| format!("{path} is missing"))) {
        skipped("hypervisors", &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let bridge = Bridge::new(3)?;
    let mut bash = Command::new("bash");
    let dir = scratch.path();
    let mut hosts = Vec::new();
    let alive = File::create(dir.join("alive"))?;
    alive.lock()?;
    guest::assemble(dir)?;
    for number in 1..=3 {
        let home = dir.join(format!("n{number}"));
        hosts.push(bridge.host(number).within(|| {
            let devices = Devices::start(&home.join("run"), &home.join("lib/blkrepl/tls"))?;
            let mut wait = Command::new("flock");
            let network =
                Proc::spawn("network", wait.arg("-s").arg(dir.join("alive")).arg("true"), &home.join("log"))?;
            std::os::unix::fs::symlink(format!("/proc/{}/ns/net", network.pid()), home.join("net"))?;
            Ok((devices, network))
        })?);
    }
    bash.current_dir(workspace().join("tests/tests/system/hypervisors"));
    bash.env("DIR", dir).env("PROGRAM", blkrepl()?).env("SOURCE", workspace()).env("DRIVER", DRIVER);
    proc::run(bash.args(["-c", &format!(". ./shell.sh; {script}")]), LIMIT)?.ok()?;
    check(dir)
}

/// Runs functions of libvirt.sh. The guest must have run as one machine, and its disk must have all its writes.
fn with_guest(scenes: &str) -> Result<()> {
    run(&format!(". ./libvirt.sh; {scenes}; finish"), |dir| {
        let disk = fs::read(dir.join("disk"))?;
        guest::verify_with(dir, |at| Ok(disk[usize::try_from(at)?..][..4096].into()))
    })
}

#[test]
fn each_row_of_the_activation_table_holds() -> Result<()> {
    run(". ./activation.sh", |_| Ok(()))
}

#[test]
fn long_a_slow_holder_is_waited_for() -> Result<()> {
    run(". ./busy.sh", |_| Ok(()))
}

#[test]
fn the_plugin_passes_the_calls_of_proxmox() -> Result<()> {
    run(". ./proxmox.sh", |_| Ok(()))
}

#[test]
fn a_guest_migrates_and_starts_only_once() -> Result<()> {
    with_guest("migrations 1; second_starts")
}

#[test]
fn long_a_guest_migrates_there_and_back_twenty_times() -> Result<()> {
    with_guest("migrations 20; cut_off; saved_memory; old_memory; overlay")
}

#[test]
fn long_broken_migrations_lose_no_write() -> Result<()> {
    with_guest("broken_migrations; fifty_takeovers")
}
