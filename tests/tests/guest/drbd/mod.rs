//! A pair of the real DRBD, both sides in one machine, is taken over with a file system on it, written to, and given
//! back: `drbd.sh`. Skipped where no machine can be booted.

use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{DiskKind, Kind, Vm, VmOptions, unavailable};

const NAME: &str = "vm_drbd";
const LIMIT: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;
/// The two sides of the pair, a disk that is no whole number of blocks, and one for its metadata.
const DISKS: [(&str, u64); 4] =
    [("a", 96 * MIB), ("b", 96 * MIB), ("odd", 32 * MIB + 7 * 512), ("elsewhere", 8 * MIB)];

fn run() -> Result<()> {
    let options = DISKS.iter().fold(VmOptions::new(Kind::Uml), |o, (_, len)| o.disk(*len, DiskKind::File));
    let mut vm = Vm::new(options)?;
    vm.put_program(blkrepl()?)?;
    let begun = Instant::now();
    vm.boot()?;
    let given = (0..).zip(DISKS).map(|(n, (name, _))| format!("{name}={}", vm.device(n)));
    let given = given.collect::<Vec<_>>().join(" ");
    for line in vm.run_script(&given, include_str!("drbd.sh"), LIMIT)?.lines() {
        measured(NAME, line);
    }
    measured(NAME, &format!("all in {}", human(begun.elapsed())));
    vm.shut_down().map(drop)
}

#[test]
fn a_pair_of_drbd_changes_hands_and_goes_back() {
    if let Some(reason) = unavailable(Kind::Uml) {
        return skipped(NAME, &reason);
    }
    if let Err(reason) = run() {
        fail(NAME, None, &format!("{reason:#}"));
    }
}
