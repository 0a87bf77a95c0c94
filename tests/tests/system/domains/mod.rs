//! A virtual machine as a service, with a real libvirtd on each host, through every kind of failure and live migration.
//!
//! The hosts share a kernel, which need not have NBD: qemu reaches its disk through the socket of `map = false`.

pub(crate) mod guest;
pub(crate) mod libvirt;
mod link;

use std::io::{self, Read};
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{ClusterOptions, scratch_dir};
use blkrepl_tests::disk::Tmpfs;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::services::{Hosts, SERVICE_LIMIT, host_of, with_hosts};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{netns, proc};

use libvirt::{DRIVER, Libvirt, QEMU, qemu};
use link::Link;

const NAME: &str = "domains";
const SERVICE: &str = r#"
volume = "vol0"
map = false
domain = "counter"
migrate = "qemu+unix:///system?socket=$DIR/{node}.link"
check = { tries = 1 }
restarts = 10
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KilledQemu,
    /// With its libvirtd, so the guest has to be ended without that.
    KilledNode,
    DeadHost,
    CutBothWays,
    CutOneWay,
}

/// What a look every few milliseconds has found.
#[derive(Default)]
struct Seen {
    two_qemus: bool,
    longest_silence: Duration,
}

fn watch(dir: &Path, body: impl FnOnce() -> Result<()>) -> Result<Seen> {
    let mut seen = Seen::default();
    std::thread::scope(|scope| {
        let (_going, over) = mpsc::channel::<()>();
        let seen = &mut seen;
        scope.spawn(move || {
            let mut len = 0;
            let mut since = Instant::now();
            while over.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                seen.two_qemus |= ["n1", "n2", "n1"].iter().all(|node| qemu(dir, node).is_some());
                seen.longest_silence = seen.longest_silence.max(since.elapsed());
                let now = dir.join("serial").metadata().map_or(0, |file| file.len());
                if now != len {
                    len = now;
                    since = Instant::now();
                }
            }
        });
        body()
    })?;
    Ok(seen)
}

struct Rig<'a, 'h> {
    hosts: &'a mut Hosts<'h>,
    dir: PathBuf,
    /// The host that should run the guest.
    active: Libvirt,
    standby: Libvirt,
    link: Link,
}

impl Rig<'_, '_> {
    /// Waits until the guest writes on the active host, and the other has none. Returns how often it has booted.
    fn wait_guest(&self) -> Result<u16> {
        self.hosts.wait_on("vm", self.active.node)?;
        let boots = guest::wait_write(&self.dir)?;
        ensure!(qemu(&self.dir, self.standby.node).is_none(), "{} has a qemu", self.standby.node);
        Ok(boots)
    }

    fn repair(&mut self) -> Result<()> {
        self.hosts.bridge.heal()?;
        self.standby.start(self.hosts)?;
        if !self.hosts.cluster.runs(self.standby.node)? {
            self.hosts.cluster.restart(self.standby.node)?;
        }
        self.hosts.cluster.wait_in_sync(SERVICE_LIMIT).map(drop)
    }

    /// The guest boots anew after the fault, never beside its old self, and stays where it is after the repair.
    fn suffer(&mut self, fault: Fault) -> Result<()> {
        let node = self.active.node;
        let other = self.standby.node;
        let boots = self.wait_guest()?;
        let before = self.hosts.show("vm")?;
        let seen = watch(&self.dir.clone(), || {
            match fault {
                Fault::KilledQemu => self.active.kill_qemu()?,
                Fault::KilledNode => {
                    self.active.kill_daemon();
                    self.hosts.cluster.kill(node)?;
                }
                Fault::DeadHost => {
                    self.hosts.bridge.cut(host_of(node))?;
                    self.active.power_off();
                    self.hosts.power_off(node)?;
                }
                Fault::CutBothWays => self.hosts.bridge.cut(host_of(node))?,
                Fault::CutOneWay => [host_of(other), 3]
                    .iter()
                    .try_for_each(|to| self.hosts.bridge.cut_one_way(host_of(node), *to))?,
            }
            if fault != Fault::KilledQemu {
                std::mem::swap(&mut self.active, &mut self.standby);
            }
            self.hosts.wait("vm", |vm| vm["history"] != before["history"])?;
            ensure!(self.wait_guest()? > boots, "the old guest goes on");
            self.repair()?;
            self.wait_guest().map(drop)
        })?;
        ensure!(!seen.two_qemus, "both hosts had a qemu");
        measured(NAME, &format!("{fault:?}: no write for {}", human(seen.longest_silence)));
        Ok(())
    }

    /// The guest keeps its memory through `body`, and has its volume for itself afterwards.
    fn outlive(&mut self, what: &'static str, body: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let boots = self.wait_guest()?;
        let seen = watch(&self.dir.clone(), || {
            body(self)?;
            ensure!(self.wait_guest()? == boots, "the guest has booted: {}", self.hosts.show("vm")?);
            self.repair()?;
            wait_for("the volume to be exclusive", SERVICE_LIMIT, || {
                let status = self.hosts.cluster.status_of(self.active.node)?;
                let volume = &status.volume("vol0")?.more;
                ensure!(
                    volume["sharing"] == "exclusive" && volume["attached"] == self.active.node,
                    "{volume:?}"
                );
                Ok(())
            })?;
            guest::check_others_cannot_write(self.hosts.cluster)
        });
        measured(NAME, &format!("{what}: no write for {}", human(seen.context(what)?.longest_silence)));
        Ok(())
    }

    fn migrate(&mut self) -> Result<()> {
        std::mem::swap(&mut self.active, &mut self.standby);
        self.hosts.must(&format!("move vm --to {}", self.active.node))
    }

    fn migrate_to_nobody(&mut self) -> Result<()> {
        let link = self.dir.join(format!("{}.link", self.standby.node));
        let away = self.dir.join("away");
        std::fs::rename(&link, &away)?;
        let moved = self.hosts.service(&format!("move vm --to {}", self.standby.node))?;
        proc::refused(&moved, &["no live migration", ".link"])?;
        Ok(std::fs::rename(&away, &link)?)
    }

    /// Migrates until both hosts have the whole guest. Then the target dies, or only the connection does.
    fn migrate_nearly(&mut self, target_dies: bool) -> Result<()> {
        let lost = self.link.lose_last_answer();
        self.hosts.must(&format!("move vm --to {} --no-wait", self.standby.node))?;
        let connection = lost.recv_timeout(SERVICE_LIMIT).context("the migration does not finish")?;
        let state = self.standby.virsh(&["domstate", "counter"])?;
        ensure!(state.trim() == "paused", "the source may yet go on, and the target is {state}");
        if target_dies {
            self.hosts.power_off(self.standby.node)?;
            self.standby.power_off();
        } else {
            connection.shutdown(Shutdown::Both)?;
        }
        self.wait_guest().map(drop)
    }

    /// `room` holds the replica of n1.
    fn fill_disk(&self, room: &Tmpfs) -> Result<()> {
        // Piece by piece: one allocation of all that is left fails if the guest writes meanwhile.
        let filler = room.path().join("zeroes");
        let filled = io::copy(&mut io::repeat(0).take(1 << 30), &mut std::fs::File::create(&filler)?);
        ensure!(
            filled.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull),
            "the disk is not full"
        );
        self.hosts.cluster.wait_removed("n2", &["vol0"], "n1", SERVICE_LIMIT)?;
        self.wait_guest()?;
        Ok(std::fs::remove_file(filler)?)
    }
}

/// Starts the guest on n1, runs `body`, stops the guest, and verifies its disk.
fn run(hosts: &mut Hosts<'_>, body: impl FnOnce(&mut Rig<'_, '_>) -> Result<()>) -> Result<()> {
    let dir = hosts.cluster.dir().to_owned();
    let link = Link::default();
    let active = Libvirt::install(hosts, "n1")?;
    let standby = Libvirt::install(hosts, "n2")?;
    ["n1", "n2"].iter().try_for_each(|node| link.listen(&dir, node))?;
    hosts.cluster.wait_in_sync(SERVICE_LIMIT)?;
    guest::install(hosts.cluster)?;
    hosts.create("vm", SERVICE)?.ok()?;
    let mut rig = Rig { hosts, dir, active, standby, link };
    rig.hosts.must("move vm --to n1")?;
    body(&mut rig)?;
    rig.hosts.must("stop vm")?;
    for host in [&rig.active, &rig.standby] {
        let state = host.virsh(&["domstate", "counter"])?;
        ensure!(state.trim() == "shut off", "the domain on {} is {state}", host.node);
    }
    guest::verify(rig.hosts.cluster)
}

fn with_guest(name: &str, body: impl FnOnce(&mut Rig<'_, '_>, &Tmpfs) -> Result<()>) -> Result<()> {
    let reason = proc::missing(&["libvirtd", "virsh", QEMU, "as", "objcopy"])
        .or_else(|| (!Path::new(DRIVER).exists()).then(|| format!("{DRIVER} is not installed")))
        .or_else(netns::unavailable);
    if let Some(reason) = reason {
        skipped(name, &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let room = Tmpfs::mount(&scratch.path().join("room"))?;
    let data_paths = [("n1".to_owned(), room.path().join("vol0.data"))].into();
    let options = ClusterOptions { data_paths, ..ClusterOptions::sized(guest::DISK_BYTES) };
    with_hosts(name, options, |hosts| run(hosts, |rig| body(rig, &room)));
    Ok(())
}

#[test]
fn r28_a_guest_keeps_its_memory_through_a_full_disk_and_migrations() -> Result<()> {
    with_guest("domains_migration", |rig, room| {
        rig.outlive("full disk", |rig| rig.fill_disk(room))?;
        rig.outlive("migration", Rig::migrate)?;
        rig.outlive("migration without a connection", Rig::migrate_to_nobody)?;
        rig.outlive("migration that loses its connection", |rig| rig.migrate_nearly(false))?;
        rig.outlive("migration that loses its target", |rig| rig.migrate_nearly(true))?;
        rig.outlive("migration back", Rig::migrate)?;
        // So the stop that follows succeeds only if it asks twice.
        ensure!(rig.wait_guest()? == 1, "the guest is not in its first boot");
        Ok(())
    })
}

#[test]
fn r28_a_guest_runs_once_and_loses_no_write() -> Result<()> {
    use Fault::*;
    with_guest("domains_failover", |rig, _| {
        let faults = [KilledQemu, KilledNode, DeadHost, CutBothWays, CutOneWay];
        faults.into_iter().try_for_each(|fault| rig.suffer(fault).context(format!("{fault:?}")))
    })
}
