//! A plain cluster for `blkrepl-csi plugin`, with the provisioner `driver` and the hosts `a` and `b`.

use std::process::Command;

use anyhow::Result;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::kubernetes::script;
use blkrepl_tests::mount;
use blkrepl_tests::netns::{self, NetNs};
use blkrepl_tests::proc::missing;
use blkrepl_tests::remote::add;
use blkrepl_tests::report::skipped;
use blkrepl_tests::stand_in::Devices;
use blkrepl_tests::wait::wait_for;

/// The body gets the devices of host a, and a network with nothing but loopback.
pub(crate) fn with_plugin(name: &str, programs: &[&str], body: fn(&mut Fleet, &Devices) -> Result<()>) {
    if let Some(reason) = missing(programs).or_else(mount::unavailable).or_else(netns::unavailable) {
        return skipped(name, &reason);
    }
    with_fleet(name, |fleet| {
        NetNs::new()?.enter()?;
        fleet.found_empty(&["n1", "n2", "n3"])?;
        wait_for("the feature level", SYNC_LIMIT, || add(fleet, "driver", "provisioner"))?;
        add(fleet, "a", "host").and_then(|()| add(fleet, "b", "host"))?;
        let devices = Devices::start(&fleet.home("run/blkrepl"), &fleet.home("a"))?;
        body(fleet, &devices)
    });
}

/// Runs a script on host a, with mounts and processes of its own, in the fleet's directory.
pub(crate) fn on_host(fleet: &Fleet, text: &str) -> Command {
    // A copy of another test's mount would keep its device busy.
    let others = "grep -o ' /[^ ]*/blkrepl-[^ ]*' /proc/mounts | tac | xargs -r umount -lc || true";
    let text = format!(
        "{others}; mount --bind run /run; PATH={}:$PATH; DRIVER={}\n{text}",
        script("bin").display(),
        crate::DRIVER
    );
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--kill-child", "bash", "-ec", &text]).current_dir(fleet.home(""));
    command
}
