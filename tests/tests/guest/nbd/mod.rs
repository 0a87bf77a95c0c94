//! Real block devices of a kernel's NBD client on our server, in machines of their own: `blkrepl map` and, since other
//! clients have to work as well, `nbd-client` over netlink and by ioctl.
//!
//! `clients.sh` holds what blktests' group `nbd` checks and the end of a device under I/O; `traps.sh` what a
//! user may run into; `once.sh` that a request which is sent again undoes nothing; `memory.sh` that nodes and their
//! device can be on one machine. `hosts.sh` has a second host, and `ublk.sh` what only ublk does. Each is a script that
//! runs in the machine and says what is wrong. Skipped where no machine can be booted.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::depth;
use blkrepl_tests::report::{human, measured, skipped, step};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Vm, VmOptions, Way, unavailable};

/// Longest time of one script, on a machine that is busy with others.
const LIMIT: Duration = Duration::from_secs(300);

/// A script, with what it is given.
struct Script {
    name: String,
    way: Way,
    /// Its variables, as a shell sets them.
    given: String,
    text: &'static str,
    memory_mib: u32,
    limit: Duration,
}

impl Script {
    fn new(way: Way, name: &str, given: &str, text: &'static str) -> Self {
        Self {
            name: way.name(&format!("vm_nbd_{name}")),
            way,
            given: given.to_owned(),
            text,
            memory_mib: 1024,
            limit: if way == Way::Nbd { LIMIT } else { LIMIT * 2 },
        }
    }

    fn run(&self, programs: &[&Path]) -> Result<()> {
        let options = VmOptions { memory_mib: self.memory_mib, ..self.way.options()? };
        let mut vm = Vm::new(options)?;
        vm.put_program(blkrepl()?)?;
        programs.iter().try_for_each(|program| vm.put_program(program))?;
        vm.boot()?;
        let begun = Instant::now();
        for line in vm.run_script(&self.given, self.text, self.limit)?.lines() {
            measured(&self.name, line);
        }
        measured(&self.name, &format!("all in {}", human(begun.elapsed())));
        vm.shut_down()
    }

    fn test(&self, programs: &[&Path]) {
        if let Some(reason) = unavailable(self.way.kind()) {
            skipped(&self.name, &reason);
            return;
        }
        if let Err(reason) = self.run(programs) {
            fail(&self.name, None, &format!("{reason:#}"));
        }
    }
}

fn clients(way: &str) {
    Script::new(Way::Nbd, &format!("clients_{way}"), &format!("way={way}"), include_str!("clients.sh"))
        .test(&[]);
}

#[test]
fn a_mapped_device_passes_what_blktests_checks() {
    clients("map");
}

#[test]
fn nbd_client_over_netlink_passes_what_blktests_checks() {
    clients("netlink");
}

#[test]
fn nbd_client_by_ioctl_passes_what_blktests_checks() {
    clients("ioctl");
}

on_ways!(what_a_user_runs_into_ends_with_words, [nbd, ublk], |way| {
    Script::new(way, "traps", "", include_str!("traps.sh")).test(&[]);
});

on_ways!(what_is_sent_again_undoes_nothing, [nbd, ublk], |way| {
    // bash draws from 15 bits.
    let seed = depth::seed() % 32768;
    let seconds = depth::rounds(5);
    step("vm_nbd_once", &format!("seed {seed}"));
    let mut script =
        Script::new(way, "once", &format!("seed={seed} seconds={seconds}"), include_str!("once.sh"));
    script.limit += Duration::from_secs(seconds);
    script.test(&[Path::new(env!("CARGO_BIN_EXE_counters"))]);
});

on_ways!(nodes_and_their_device_share_a_machine_with_little_memory, [nbd, ublk], |way| {
    let mut script = Script::new(way, "memory", "mib=384 write_mib=600", include_str!("memory.sh"));
    script.memory_mib = 384;
    script.test(&[]);
});

on_ways!(a_host_that_is_cut_off_lands_no_late_write, [nbd, ublk], |way| {
    let text = concat!(include_str!("../tls/common.sh"), include_str!("hosts.sh"));
    Script::new(way, "hosts", "", text).test(&[Path::new(env!("CARGO_BIN_EXE_counters"))]);
});

on_ways!(a_queue_goes_where_it_is_served_and_leaves_nothing, [ublk, newest_ublk], |way| {
    let text = concat!(include_str!("../tls/common.sh"), include_str!("ublk.sh"));
    let script = Script { limit: LIMIT * 3, ..Script::new(way, "queue", "", text) };
    script.test(&[Path::new(env!("CARGO_BIN_EXE_counters"))]);
});
