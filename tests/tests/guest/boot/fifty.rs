//! Fifty mounted volumes on one machine, through a kill of the node and all keepers, and through a shut-down.

use std::time::Instant;

use anyhow::Result;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Vm, VmOptions, Way, unavailable};

use super::{LIMIT, documented};

fn run(way: Way, name: &str) -> Result<()> {
    let mut vm = Vm::new(VmOptions { memory_mib: 4096, ..way.options()?.systemd() })?;
    dist::put(&vm)?;
    vm.boot()?;
    vm.wait_started(LIMIT)?;
    vm.ok(&format!("set -e\n{}", dist::in_machine(&documented()?.0)))?;
    let scene = |vm: &Vm, scene: &str| {
        let begun = Instant::now();
        vm.run_script(&format!("scene={scene}"), include_str!("fifty.sh"), 3 * LIMIT)
            .map(|_| measured(name, &format!("{scene} in {}", human(begun.elapsed()))))
    };
    scene(&vm, "set_up")?;
    scene(&vm, "kill_all")?;
    vm.start("journalctl --follow -t blkrepl -t nsenter >/dev/vm-log 2>&1", 4 * LIMIT)?;
    let begun = Instant::now();
    vm.shut_down_within(4 * LIMIT)?;
    measured(name, &format!("off in {}", human(begun.elapsed())));
    vm.boot()?;
    vm.wait_started(LIMIT)?;
    scene(&vm, "check")
}

on_ways!(all_outlive_a_kill_and_a_shut_down, [ublk], |way| {
    let name = &way.name("vm_fifty");
    if let Some(reason) = unavailable(way.kind()) {
        return skipped(name, &reason);
    }
    if let Err(reason) = run(way, name) {
        fail(name, None, &format!("{reason:#}"));
    }
});
