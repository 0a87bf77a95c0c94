//! Power cuts under load. Each data node has its whole directory on an ext4 whose disk loses any part of what was not
//! flushed. No cut raises an alarm, loses a checksum or loses a flushed write.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::mount::unmount_everywhere;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, depth, scenario};
use rustix::process::Signal;

use super::{LIMIT, scrub, sums, turn_on, wait_covered};

const NAME: &str = "checksums_power";

/// The disk of one node, and the file system on it.
struct Machine {
    node: String,
    device: Device,
    at: PathBuf,
}

impl Machine {
    fn new(dir: &Path, node: &str, seed: u64) -> Result<Self> {
        let device = Device::new(dir, node, 128 << 20, seed)?;
        let eager = "lazy_itable_init=0,lazy_journal_init=0";
        run_ok("mkfs.ext4", &["-q", "-b", "4096", "-E", eager, &device.path().to_string_lossy()], LIMIT)?;
        let machine = Self { node: node.into(), device, at: dir.join(node) };
        fs::create_dir(&machine.at)?;
        machine.mount()?;
        Ok(machine)
    }

    fn mount(&self) -> Result<()> {
        run_ok("mount", &[self.device.path(), self.at.clone()], LIMIT).map(drop)
    }

    /// Moves the directory of a node that has not started yet to this machine.
    fn house(&self, cluster: &Cluster) -> Result<()> {
        let (config, home) = (cluster.node(&self.node)?.config, self.at.join("node"));
        let dir = config.parent().context("a directory")?;
        run_ok("mv", &[dir, &home], LIMIT)?;
        std::os::unix::fs::symlink(&home, dir)?;
        run_ok("sync", &["-f".as_ref(), home.as_path()], LIMIT).map(drop)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.device.disk().set(Sickness::default());
        let _ = unmount_everywhere(&self.at);
    }
}

/// Cuts the power of these machines at one instant, and starts them again.
fn cut(cluster: &mut Cluster, machines: &[Machine], halt_load: impl FnOnce()) -> Result<()> {
    // No disk completes anything after this instant, so no node acknowledges anything that depends on it.
    let hung = Sickness { hung: true, ..Sickness::default() };
    let _heal_on_error: Vec<_> = machines.iter().map(|machine| machine.device.sicken(hung)).collect();
    halt_load();
    for machine in machines {
        cluster.kill_sentry(&machine.node)?;
        cluster.signal(&machine.node, Signal::KILL)?;
    }
    machines.iter().for_each(|machine| machine.device.disk().cut_power_and_fail());
    for machine in machines {
        cluster.wait_gone(&machine.node)?;
        wait_for("the unmount", LIMIT, || unmount_everywhere(&machine.at))?;
        machine.device.disk().set(Sickness::default());
        machine.mount()?;
        cluster.restart(&machine.node)?;
    }
    Ok(())
}

fn cut_often(cluster: &mut Cluster, machines: &[Machine]) -> Result<()> {
    machines.iter().try_for_each(|machine| machine.house(cluster))?;
    cluster.start_all()?;
    turn_on(cluster)?;
    let (mut random, pause) = (Random::new(depth::seed()), Duration::from_millis(1));
    // A cut may tear a write that was not flushed between any two sectors, so a unit is a sector.
    let sectors = VerifierOptions { unit_len: 512, request_units_max: 128, ..Default::default() };
    let area = VerifierOptions { shared_units: 0, private_units: 8192, pause, ..sectors };
    let mut verifier = Verifier::new(cluster.targets()?, area);
    let cuts = if depth::rounds(1) == 1 { 6 } else { 200 };
    for number in 0..cuts {
        let load = verifier.start();
        load.wait_progress(50 + random.below(400), LIMIT)?;
        let struck = [machines, &machines[..1], machines, machines, &machines[1..], machines][number % 6];
        cut(cluster, struck, || load.halt())?;
        load.stop()?;
        verifier.verify_flushed().with_context(|| format!("cut {number}"))?;
        wait_covered(cluster)?;
        let run = scrub(cluster)?;
        ensure!(run["repaired_bytes"] == 0, "cut {number}: {run:#}");
        for machine in machines {
            let (sums, log) = (sums(cluster, &machine.node)?, cluster.log(&machine.node));
            ensure!(sums["damaged_blocks"] == 0 && sums["bad_blocks"] == 0, "cut {number}: {sums}");
            let alarm = log.lines().find(|line| line.contains("checksum") && line.contains("damaged"));
            ensure!(alarm.is_none(), "cut {number}: {alarm:?}");
        }
    }
    let lost: u64 = machines.iter().map(|machine| machine.device.disk().counts().lost).sum();
    ensure!(lost > 0, "no cut has lost anything");
    measured(NAME, &format!("{cuts} power cuts have lost {lost} sectors, and raised no alarm"));
    cluster.compare_replicas()
}

#[test]
fn power_cuts_raise_no_alarm_and_lose_no_flushed_write() -> Result<()> {
    if let Some(reason) = disk::unavailable() {
        skipped(NAME, &reason);
        return Ok(());
    }
    let (scratch, seed) = (scratch_dir()?, depth::seed());
    let machines = [Machine::new(scratch.path(), "n1", seed)?, Machine::new(scratch.path(), "n2", !seed)?];
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(32 << 20).short_lease() };
    scenario(NAME, || Cluster::prepare(options), |cluster| cut_often(cluster, &machines));
    Ok(())
}
