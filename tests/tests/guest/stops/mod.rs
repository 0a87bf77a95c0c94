//! A service whose file system is frozen, kept busy, or has stopped. `stops.sh` runs in one machine, with a cluster of
//! one node. Skipped where no machine can be booted.

use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Kind, Vm, VmOptions, unavailable};

const NAME: &str = "vm_stops";
const LIMIT: Duration = Duration::from_secs(600);

fn run() -> Result<()> {
    let mut vm = Vm::new(VmOptions::new(Kind::Uml))?;
    vm.put_program(blkrepl()?)?;
    vm.boot()?;
    vm.run_script("", include_str!("stops.sh"), LIMIT)?.lines().for_each(|line| measured(NAME, line));
    vm.shut_down()
}

#[test]
fn a_service_stops_and_starts_again_whatever_has_become_of_its_file_system() {
    if let Some(reason) = unavailable(Kind::Uml) {
        return skipped(NAME, &reason);
    }
    if let Err(reason) = run() {
        fail(NAME, None, &format!("{reason:#}"));
    }
}
