//! The libvirtd of one host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::proc::{self, Proc};
use blkrepl_tests::services::{Hosts, host_of};
use blkrepl_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

pub(crate) const QEMU: &str = "qemu-system-x86_64";
/// The only driver that the daemon loads. Where it has this path, `as` knows the instructions of the guest.
pub(crate) const DRIVER: &str = "/usr/lib/x86_64-linux-gnu/libvirt/connection-driver/libvirt_driver_qemu.so";
/// On the command line of the domain's qemu.
const GUEST: &str = "guest=counter,";

fn home(dir: &Path, node: &str) -> PathBuf {
    dir.join(format!("{node}.libvirt"))
}

pub(crate) fn socket(dir: &Path, node: &str) -> PathBuf {
    home(dir, node).join("run/libvirt-sock")
}

/// The process of the domain on a host of the cluster in `dir`.
pub(crate) fn qemu(dir: &Path, node: &str) -> Option<u32> {
    let pid = fs::read_to_string(home(dir, node).join("run/qemu/counter.pid")).ok()?.trim().parse().ok()?;
    proc::pid_runs(pid, GUEST).then_some(pid)
}

/// Dropping it ends the daemon and its guest.
pub(crate) struct Libvirt {
    /// The cluster's directory.
    dir: PathBuf,
    pub(crate) node: &'static str,
    daemon: Option<Proc>,
}

impl Libvirt {
    /// Starts it, defines the domain, and restarts the node so that it sees this /run/libvirt.
    pub(crate) fn install(hosts: &mut Hosts<'_>, node: &'static str) -> Result<Self> {
        let dir = hosts.cluster.dir().to_owned();
        let home = home(&dir, node);
        fs::create_dir(&home)?;
        let mut libvirt = Self { dir: dir.clone(), node, daemon: None };
        libvirt.start(hosts)?;

        let wrapper = home.join("node.sh");
        let script = format!(
            "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind \"$0\" /run/libvirt && exec \"$@\"' \
             '{}/run' '{}/{node}.sh' \"$@\"\n",
            home.display(),
            dir.display()
        );
        // Copied by another process: a file that a thread here has open while another forks cannot be run.
        fs::write(home.join("node.txt"), script)?;
        proc::run_ok("install", &[&home.join("node.txt"), &wrapper], COMMAND_LIMIT)?;
        hosts.cluster.wait_in_sync(COMMAND_LIMIT)?;
        hosts.cluster.install(node, Some(&wrapper));
        hosts.cluster.kill(node)?;
        // One that runs a service would stay, with the old /run.
        let _idle = hosts.kill_supervisor(node);
        hosts.cluster.restart(node)?;

        let xml = include_str!("domain.xml")
            .replace("$QEMU", &proc::which(QEMU).context("no qemu")?.canonicalize()?.to_string_lossy())
            .replace("$SOCKET", "/run/blkrepl/nbd/vol0.sock")
            .replace("$DIR", &dir.to_string_lossy());
        fs::write(home.join("domain.xml"), xml)?;
        libvirt.virsh(&["define", &home.join("domain.xml").to_string_lossy()])?;
        Ok(libvirt)
    }

    /// Starts the daemon, unless it runs.
    pub(crate) fn start(&mut self, hosts: &Hosts<'_>) -> Result<()> {
        if self.daemon.is_some() {
            return Ok(());
        }
        let home = home(&self.dir, self.node);
        let host = host_of(self.node);
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-c", include_str!("libvirtd.sh"), "libvirtd.sh"]);
        command.arg(&home).arg(host.to_string()).arg(hosts.run_dir(self.node)).arg(DRIVER);
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        let spawn = || Proc::spawn("libvirtd", &mut command, &home.join("libvirtd.log"));
        self.daemon = Some(hosts.bridge.host(host).within(spawn)?);
        wait_for("libvirtd", COMMAND_LIMIT, || self.virsh(&["list"])).map(drop)
    }

    pub(crate) fn virsh(&self, words: &[&str]) -> Result<String> {
        let connect = format!("--connect=qemu:///system?socket={}", socket(&self.dir, self.node).display());
        let mut command = Command::new("virsh");
        Ok(proc::run(command.env("LC_ALL", "C").arg(connect).args(words), COMMAND_LIMIT)?.ok()?.stdout)
    }

    pub(crate) fn kill_daemon(&mut self) {
        self.daemon = None;
    }

    pub(crate) fn kill_qemu(&self) -> Result<()> {
        let pid = qemu(&self.dir, self.node).context("no qemu runs")?;
        proc::signal_pid(pid, GUEST, Signal::KILL)?;
        wait_until("the end of qemu", COMMAND_LIMIT, || !proc::pid_runs(pid, GUEST))
    }

    /// Its part of a host's death.
    pub(crate) fn power_off(&mut self) {
        self.kill_daemon();
        let _none = self.kill_qemu();
        let _gone = fs::remove_dir_all(home(&self.dir, self.node).join("run/qemu"));
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        self.power_off();
    }
}
