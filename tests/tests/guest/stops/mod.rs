//! A service whose file system is frozen, kept busy, or has stopped. `stops.sh` runs in one machine, with a cluster of
//! one node. Skipped where no machine can be booted.

use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Vm, Way, unavailable};

const NAME: &str = "vm_stops";
const LIMIT: Duration = Duration::from_secs(600);

fn run(way: Way) -> Result<()> {
    let mut vm = Vm::new(way.options()?)?;
    vm.put_program(blkrepl()?)?;
    vm.boot()?;
    vm.run_script("", include_str!("stops.sh"), LIMIT)?.lines().for_each(|line| measured(NAME, line));
    vm.shut_down()
}

on_ways!(a_service_stops_and_starts_again_whatever_has_become_of_its_file_system, [nbd, ublk], |way| {
    if let Some(reason) = unavailable(way.kind()) {
        return skipped(&way.name(NAME), &reason);
    }
    if let Err(reason) = run(way) {
        fail(&way.name(NAME), None, &format!("{reason:#}"));
    }
});
