//! Pools on real LVM, for nodes that run in the sandbox of their units, before and after a boot.

use anyhow::Result;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{DiskKind, Init, Kind, Vm, VmOptions, unavailable};

use super::{ASK_N1, DISK, LIMIT, install};

const NAME: &str = "vm_pools";
const GROUP: u64 = 128 << 20;

fn run() -> Result<()> {
    let options = VmOptions::new(Kind::Uml).disk(DISK, DiskKind::File);
    let mut vm = Vm::new(options.disk(GROUP, DiskKind::File).disk(GROUP, DiskKind::File))?;
    dist::put(&vm)?;
    vm.boot()?;
    install(&vm)?;
    // This test needs no mapped volume at boot.
    vm.ok("rm /etc/systemd/system/multi-user.target.wants/blkrepl-map@vol0.service && sed -i /vol0/d /etc/fstab")?;
    for boot in ["first_boot", "second_boot"] {
        vm.shut_down()?;
        vm.set_init(Init::Systemd)?;
        vm.boot()?;
        vm.wait_started(LIMIT)?;
        let given = format!("{ASK_N1}\nboot={boot} disks=({} {})", vm.device(1), vm.device(2));
        vm.run_script(&given, include_str!("pools.sh"), 6 * LIMIT)?;
    }
    Ok(())
}

#[test]
fn confined_nodes_make_extend_and_remove_their_logical_volumes_and_no_others() {
    if let Some(reason) = unavailable(Kind::Uml) {
        return skipped(NAME, &reason);
    }
    if let Err(reason) = run() {
        fail(NAME, None, &format!("{reason:#}"));
    }
}
