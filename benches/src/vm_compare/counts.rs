//! Instructions for each request, of all processes and the kernel together: on a plain disk, on DRBD and on a device of
//! `blkrepl map`.
//!
//! The machine's clock advances by one nanosecond with each instruction, so a rate in the machine is a count, whatever
//! else the host does. The time in which the machine's processor is idle is taken out. So is what a system does
//! without any load, such as heartbeats: that depends on the time, and not on the requests.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::report::step;
use blkrepl_tests::vm::{VmOptions, Way};

use super::figures::median;
use super::{Guest, NAME, Options, bars, loads};

pub(super) const GUEST: &str = include_str!("counts.sh");
/// Longest time of one step. The emulated processor is slow.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(1800);
/// The RAM disks have 256 MiB, and DRBD needs some of that.
const SIZE_MIB_MAX: u64 = 250;
const MEMORY_MIB: u32 = 3072;

/// A system: its name, its device, and the steps that start and stop it.
struct System {
    name: &'static str,
    device: &'static str,
    up: &'static str,
    down: &'static str,
}

/// The system that blkrepl is compared to.
const BASE: &str = "DRBD";
const SYSTEMS: [System; 8] = [
    System { name: "plain disk", device: "$PLAIN", up: ":", down: ":" },
    System { name: BASE, device: "/dev/drbd0", up: "drbd_up", down: "drbd_down" },
    System { name: "blkrepl, nbd", device: "$nbd", up: "local_up", down: "local_down" },
    System { name: "blkrepl, ublk", device: "$ublk", up: "nbd=$ublk local_up", down: "nbd=$ublk local_down" },
    System { name: "nbd, no cache", device: "$nbd", up: "uncached_up", down: "local_down" },
    System {
        name: "ublk, no cache",
        device: "$ublk",
        up: "nbd=$ublk uncached_up",
        down: "nbd=$ublk local_down",
    },
    System { name: "with TLS", device: "$nbd", up: "local_up false", down: "local_down" },
    System { name: "with kernel TLS", device: "$nbd", up: "local_up true", down: "local_down" },
];

/// The loads, each with the options of fio; the one without any is pgbench.
const LOADS: [(&str, Option<&str>); 8] = [
    ("lone read", Some("--rw=randread --bs=4k --ioengine=psync")),
    ("lone write", Some("--rw=randwrite --bs=4k --ioengine=psync")),
    ("write and flush", Some("--rw=randwrite --bs=4k --ioengine=psync --fdatasync=1")),
    ("read, 32 in flight", Some("--rw=randread --bs=4k --ioengine=libaio --iodepth=32")),
    ("write, 32 in flight", Some("--rw=randwrite --bs=4k --ioengine=libaio --iodepth=32")),
    ("write of 1 MiB", Some("--rw=write --bs=1M --ioengine=psync")),
    // Longer, so that the requests in flight at the start are a small part of all.
    (
        "1 MiB, 32 in flight",
        Some("--rw=write --bs=1M --ioengine=libaio --iodepth=32 --ramp_time=1 --runtime=3"),
    ),
    ("pgbench transaction", None),
];

/// Thousands of instructions: by load, the figure of each system that was measured.
pub(super) struct Counts {
    pub(super) systems: Vec<&'static str>,
    pub(super) loads: Vec<(&'static str, Vec<f64>)>,
}

impl Counts {
    /// As Markdown. Each system after DRBD also has its ratio to DRBD.
    fn table(&self) -> String {
        let base = self.systems.iter().position(|name| *name == BASE);
        let row = |(load, counts): &(&str, Vec<f64>)| {
            let cell = |(at, count): (usize, &f64)| match base.filter(|base| *base < at) {
                Some(base) => format!("{count:.0} ({:.2})", count / counts[base]),
                None => format!("{count:.0}"),
            };
            format!("| {load} | {} |\n", counts.iter().enumerate().map(cell).collect::<Vec<_>>().join(" | "))
        };
        let names = self.systems.join(" | ");
        let rule = "---|".repeat(self.systems.len());
        let rows: String = self.loads.iter().map(row).collect();
        format!("| thousands of instructions | {names} |\n|---|{rule}\n{rows}")
    }
}

/// The machine that counts. Downloads its kernel the first time.
pub(super) fn machine(options: &Options) -> Result<VmOptions> {
    ensure!(options.size_mib <= SIZE_MIB_MAX, "with --count, --size takes at most {SIZE_MIB_MAX}");
    let names = SYSTEMS.map(|system| system.name);
    ensure!(names.iter().any(|name| options.wants_system(name)), "--only matches none of {names:?}");
    Ok(VmOptions {
        counts_instructions: true,
        cpus: 1,
        words: Vec::new(),
        memory_mib: MEMORY_MIB,
        ..Way::Ublk.options()?
    })
}

/// Counts for each system in turn, and draws the picture if one is asked for; the table of the medians.
pub(super) fn measure(guest: &Guest) -> Result<String> {
    step(NAME, guest.steps("echo Linux $(uname -r), $(blkrepl --version)")?.trim());
    let mut counts = Counts { systems: Vec::new(), loads: LOADS.map(|(name, _)| (name, Vec::new())).into() };
    for system in SYSTEMS.iter().filter(|system| guest.options.wants_system(system.name)) {
        guest.steps(&format!("{}\nfill {}", system.up, system.device))?;
        let at_rest = busy(&guest.steps("count_rest")?)?;
        step(NAME, &format!("{}: {:.1} million instructions a second at rest", system.name, at_rest * 1e3));
        for ((name, fio), (_, row)) in LOADS.iter().zip(&mut counts.loads) {
            let rounds = (0..guest.options.rounds).map(|_| count(guest, system.device, *fio, at_rest));
            let rounds: Vec<f64> =
                rounds.collect::<Result<_>>().with_context(|| format!("{}: {name}", system.name))?;
            step(NAME, &format!("{}: {name}: {rounds:.1?}", system.name));
            row.push(median(&rounds));
        }
        if system.name.starts_with("blkrepl") {
            let pauses = guest.steps(&format!("count_moves {}", system.device))?;
            step(NAME, &format!("{}: milliseconds that a move pauses a writer: {pauses}", system.name));
        }
        guest.steps(system.down)?;
        counts.systems.push(system.name);
    }
    if let Some(path) = &guest.options.picture {
        let drawn = std::fs::write(path, bars::svg(&counts));
        drawn.with_context(|| format!("{}write {}", counts.table(), path.display()))?;
    }
    Ok(counts.table())
}

/// Thousands of instructions for each operation of one load.
fn count(guest: &Guest, device: &str, fio: Option<&str>, at_rest: f64) -> Result<f64> {
    let said = guest.steps(&match fio {
        Some(options) => format!("count_fio {device} {options}"),
        None => format!("count_pgbench {device}"),
    })?;
    let rate = if fio.is_some() { loads::rate(&said, false) } else { transactions(&said) };
    Ok((busy(&said)? - at_rest) * 1e6 / rate.with_context(|| format!("the report: {said}"))?)
}

/// The rate in a report of pgbench.
fn transactions(report: &str) -> Result<f64> {
    let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate.context("no rate")?.parse()?)
}

/// The share of a time in which the processor worked. `said` begins with the clock and the idle time, before and after.
fn busy(said: &str) -> Result<f64> {
    let clocks: Vec<f64> = said.split_whitespace().map_while(|word| word.parse().ok()).collect();
    let [begun, idle_before, ended, idle_after] = clocks[..] else { bail!("no clocks in: {said}") };
    Ok(1.0 - (idle_after - idle_before) / (ended - begun))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_no_instruction() {
        let said =
            "1000 500\n3000 1000\npgbench (15.8)\ntps = 500.000000 (without initial connection time)\n";
        assert_eq!((busy(said).unwrap(), transactions(said).unwrap()), (0.75, 500.0));
        assert!(busy("1000 500\npgbench").is_err());
        assert!(transactions("pgbench: error").is_err());
    }

    #[test]
    fn what_follows_drbd_is_compared_to_it() {
        let loads = vec![("write", vec![10.0, 120.0, 90.0])];
        let mut counts = Counts { systems: vec!["plain disk", BASE, "blkrepl"], loads };
        assert!(counts.table().ends_with("| write | 10 | 120 | 90 (0.75) |\n"), "{}", counts.table());
        counts.systems[1] = "other";
        assert!(counts.table().ends_with("| write | 10 | 120 | 90 |\n"), "{}", counts.table());
    }
}
