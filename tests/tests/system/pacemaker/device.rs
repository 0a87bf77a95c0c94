//! The agent with a device, in a machine with systemd and udev. `device.sh` has the steps.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::workspace;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::report::skipped;
use blkrepl_tests::vm::{Kind, Vm, VmOptions, unavailable};

use super::AGENT;

const LIMIT: Duration = Duration::from_secs(400);

#[test]
fn the_promoted_host_has_a_device_that_outlives_its_node() -> Result<()> {
    if let Some(reason) = unavailable(Kind::Uml) {
        skipped("pacemaker_device", &reason);
        return Ok(());
    }
    let mut vm = Vm::new(VmOptions::new(Kind::Uml).systemd())?;
    dist::put(&vm)?;
    fs::copy(workspace().join(AGENT), vm.share().join("volume"))?;
    vm.boot()?;
    vm.wait_started(LIMIT)?;
    vm.run_script("", include_str!("device.sh"), LIMIT).map(drop)
}
