//! The Debian package on a machine with systemd and udev that never had it: from the installation to the purge, and an
//! upgrade from a package of each released program. Skipped where machines cannot be booted.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::proc::missing;
use blkrepl_tests::released::Release;
use blkrepl_tests::report::skipped;
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Kind, Vm, VmOptions, unavailable};

const LIMIT: Duration = Duration::from_secs(800);

/// Runs a script in a new machine. The package is `/host/blkrepl.deb`, that of `old` is `/host/old/blkrepl.deb`.
fn in_machine(name: &str, old: Option<&Path>, script: &str) {
    if let Some(reason) = unavailable(Kind::Uml).or_else(|| missing(&["dpkg-deb", "dpkg-shlibdeps"])) {
        return skipped(name, &reason);
    }
    let mut journal = String::new();
    let result = (|| -> Result<()> {
        let mut vm = Vm::new(VmOptions::new(Kind::Uml).systemd())?;
        dist::package(blkrepl()?, vm.share())?;
        old.map(|old| dist::package(old, &vm.share().join("old"))).transpose()?;
        vm.boot()?;
        vm.wait_started(LIMIT)?;
        let result = vm.run_script("", &[include_str!("common.sh"), script].concat(), LIMIT);
        if result.is_err() {
            journal = vm.ok("journalctl -b --no-pager | tail -n 60").unwrap_or_default();
        }
        result.map(drop)
    })();
    if let Err(reason) = result {
        fail(name, None, &format!("{reason:#}\n{journal}"));
    }
}

#[test]
fn after_use_and_purge_nothing_is_left_but_the_data() {
    in_machine("vm_package", None, include_str!("life.sh"));
}

fn an_upgrade_from_the_release_restarts_nothing_and_keeps_the_data(release: Release) {
    match release.packed() {
        Ok(old) => in_machine("vm_package_upgrade", Some(&old), include_str!("upgrade.sh")),
        Err(reason) => skipped("vm_package_upgrade", &reason),
    }
}

blkrepl_tests::test_each_release!(an_upgrade_from_the_release_restarts_nothing_and_keeps_the_data,);
