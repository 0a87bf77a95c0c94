//! Replicas on disks that this machine's kernel may not have: the device mapper's, and SCSI disks. `disks.sh` runs
//! in a machine, two data nodes, a witness and a client together: a boot on which the disks get each other's names; one
//! that is extended, hangs, fails, is replaced by another kind, vanishes and returns. The client is a device with
//! counters on it, and is told of nothing. Skipped where no machine can be booted.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{DiskKind, Kind, Vm, VmOptions, unavailable};

const NAME: &str = "vm_disks";
const LIMIT: Duration = Duration::from_secs(300);
const DISK: u64 = 256 << 20;

/// Puts the configs of the nodes where the script finds them. Each data node has its replica on the disk that the
/// kernel finds first or second.
fn put_configs(vm: &Vm) -> Result<()> {
    let plan = |(id, port): (u64, u16)| {
        let mut plan =
            NodePlan::new(id, id < 3, format!("/root/cluster/n{id}").into(), [port, port + 1, port + 2]);
        plan.data_path = plan.data.then(|| PathBuf::from(format!("/dev/dm-{}", id - 1)));
        plan
    };
    let plans = [(1, 7000), (2, 7010), (3, 7020)].map(plan);
    for plan in &plans {
        let dir = vm.share().join("cluster").join(&plan.name);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("node.toml"), plan.config(&plans, "", "vol0"))?;
    }
    Ok(())
}

fn run() -> Result<()> {
    let mut vm = Vm::new(VmOptions::new(Kind::Uml).disk(DISK, DiskKind::File))?;
    vm.put_program(blkrepl()?)?;
    vm.put_program(Path::new(env!("CARGO_BIN_EXE_counters")))?;
    put_configs(&vm)?;
    let begun = Instant::now();
    for boot in ["first_boot", "second_boot"] {
        vm.boot()?;
        let given = format!("boot={boot} disk={}", vm.device(0));
        for line in vm.run_script(&given, include_str!("disks.sh"), LIMIT)?.lines() {
            measured(NAME, line);
        }
        vm.shut_down()?;
    }
    measured(NAME, &format!("all in {}", human(begun.elapsed())));
    Ok(())
}

#[test]
fn a_client_notices_nothing_of_what_becomes_of_the_disks() {
    if let Some(reason) = unavailable(Kind::Uml) {
        return skipped(NAME, &reason);
    }
    if let Err(reason) = run() {
        fail(NAME, None, &format!("{reason:#}"));
    }
}
