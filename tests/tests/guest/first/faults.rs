//! The faults of a service that need real devices, systemd and a watchdog. Each begins where the last one ended.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use blkrepl_tests::report::measured;
use blkrepl_tests::vm::text_of;
use blkrepl_tests::wait::wait_until;

use super::NAME;
use super::lab::{LIMIT, Lab};

/// The writer is only a part of the unit that the service names. It ignores SIGTERM while there is a file `stubborn`.
const UNITS: &str = r#"
cd /etc/systemd/system
printf '[Unit]\nWants=writer.service\n[Service]\nExecStart=/bin/true\nRemainAfterExit=yes\n' >busy.service
cat >writer.service <<'END'
[Unit]
PartOf=busy.service
Before=busy.service
[Service]
ExecStart=/bin/sh /root/writer
Restart=always
KillMode=mixed
TimeoutStopSec=1h
END
cat >/root/writer <<'END'
trap '[ -e /run/stubborn ] || { sleep 0.5; echo writer >>/srv/outer/stopped; exit; }' TERM
while :; do echo line >>/srv/outer/inner/lines; sync /srv/outer/inner/lines; sleep 0.5; done
END
sync -f /etc
"#;

/// Two volumes, one mounted inside the other. The inner one has small blocks, as an adopted disk may.
const SERVICE: &str = r#"
format() {
    blkrepl volume create $1 --size $2 --replicas db1,db2
    blkrepl map $1 --block-size 512 | { read -r _
        mkfs.ext4 -q -E nodiscard,assume_storage_prezeroed -b $3 /dev/blkrepl/$1
        until blkrepl unmap $1; do sleep 0.2; done; }
}
format outer 128MiB 4096 &
format inner 16MiB 1024
wait $!
cat >busy.toml <<'END'
volumes = [{ name = "outer", mount = "/srv/outer" }, { name = "inner", mount = "/srv/outer/inner" }]
address = "10.0.0.101/24"
start = ["daemon:echo busy starts >/dev/vm-log; cd /srv/outer; exec sleep 7777", "busy.service"]
stop = ["echo command >>/srv/outer/stopped"]
END
blkrepl service create busy --file busy.toml
"#;

const CUT_OFF: &str = "tc qdisc add dev eth0 root netem loss 100%";
const SUPERVISOR: &str = "$(cat /sys/fs/cgroup/blkrepl/supervisor/cgroup.procs)";
/// The time to fence does not grow with the lease, so a host that stands still can make one attempt miss it.
const ATTEMPTS: usize = 3;

pub(crate) fn run(lab: &mut Lab) -> Result<()> {
    lab.step("keeper and node are killed");
    the_database_outlives_keeper_and_node(lab)?;
    lab.step("a service with two volumes");
    lab.run_on_all(&["db1", "db2"], UNITS)?;
    // The module stays while its timer runs.
    lab.run(
        "db1",
        "if rmmod softdog; then exit 1; fi; blkrepl service stop db; rmmod softdog; modprobe softdog",
    )?;
    lab.run("db1", SERVICE)?;
    lab.step("db1 is cut off");
    a_node_that_is_cut_off_needs_no_reset(lab)?;
    lab.step("db2 shuts down");
    lab.run("db1", "rmmod softdog; modprobe softdog soft_noboot=0")?;
    a_machine_that_shuts_down_hands_over(lab)?;
    lab.step("the supervisor of db1 hangs");
    a_hung_supervisor_is_reset_first(lab)?;
    lab.step("done");
    Ok(())
}

fn wait_running(lab: &Lab, node: &str) -> Result<()> {
    let is_there = format!(r#".state == "running" and .node == "{node}""#);
    lab.until(node, "systemctl is-active writer")?;
    lab.until("wit", &format!("[ $(blkrepl service show busy --json | jq '{is_there}') = true ]"))?;
    lab.service("busy").map(drop)
}

fn wait_in_sync(lab: &Lab) -> Result<()> {
    lab.wait_in_sync("outer").and_then(|()| lab.wait_in_sync("inner"))
}

fn count(file: &Path, text: &str) -> usize {
    text_of(file).matches(text).count()
}

/// Only a new keeper can give the device the connection that it needs after the node's death.
fn the_database_outlives_keeper_and_node(lab: &Lab) -> Result<()> {
    let before = lab.service("db")?;
    lab.run(
        "db1",
        r#"kill -KILL $(blkrepl mapped --json | jq '.. | .keeper? | numbers')
        systemctl kill -s KILL blkrepl
        runuser -u postgres -- psql -c 'INSERT INTO orders VALUES (3)'"#,
    )?;
    lab.wait_nodes_up()?;
    let after = lab.service("db")?;
    ensure!(before["history"] == after["history"], "the database was restarted: {after}");
    Ok(())
}

fn a_node_that_is_cut_off_needs_no_reset(lab: &Lab) -> Result<()> {
    let resets = || count(lab.vm("db1").console(), "softdog: Triggered");
    for _ in 0..ATTEMPTS {
        wait_in_sync(lab)?;
        lab.run("db1", "blkrepl service move busy --to db1")?;
        let before = resets();
        // More than the primary takes in, so that the kernel is stuck in sending. The service did not start this one.
        let flood = "dd if=/dev/zero of=/srv/outer/flood bs=96M count=1 oflag=direct";
        lab.run(
            "db1",
            &format!(
                "echo kept >/srv/outer/note; sync -f /srv/outer; touch /run/stubborn; {CUT_OFF}\n{flood} &"
            ),
        )?;
        lab.until("db1", &format!(r#"[ -z "{SUPERVISOR}" ]"#))?;
        let left = lab.run(
            "db1",
            "set +e; pgrep -af 'sleep 7777|/root/writer|flood|blkrepl map'; ip -o address show to 10.0.0.101
            grep /srv/outer /proc/mounts; cat /sys/block/nbd*/backend; systemctl is-active writer | grep ^activ; true",
        )?;
        ensure!(left.is_empty(), "db1 is cut off, and has kept: {left}");
        let took =
            lab.run("db1", "journalctl -b -o cat | sed -n 's/.*ended by force.*took_ms=//p' | tail -n 1")?;
        measured(NAME, &format!("a node that is cut off ends its service in {} ms", took.trim()));
        lab.until("db2", "grep kept /srv/outer/note")?;
        lab.run("db1", "rm /run/stubborn; tc qdisc del dev eth0 root")?;
        wait_running(lab, "db2")?;
        if resets() == before {
            return Ok(());
        }
    }
    bail!("the watchdog of db1 fired in each of {ATTEMPTS} attempts")
}

/// The service goes to the node that was cut off.
fn a_machine_that_shuts_down_hands_over(lab: &mut Lab) -> Result<()> {
    wait_in_sync(lab)?;
    lab.run("db2", ": >/srv/outer/stopped")?;
    lab.shut_down("db2")?;
    lab.start("db2")?;
    wait_running(lab, "db1")?;
    // Nothing flushes these lines but the unmount.
    let stopped = lab.run("db1", "sort /srv/outer/stopped")?;
    ensure!(stopped == "command\nwriter\n", "db2 did not stop the service in order: {stopped:?}");
    ensure!(count(lab.vm("db2").console(), "JBD2: I/O error") == 0, "db2 lost a device before the unmount");
    Ok(())
}

fn a_hung_supervisor_is_reset_first(lab: &mut Lab) -> Result<()> {
    wait_in_sync(lab)?;
    let starts = || count(lab.vm("db2").log(), "busy starts");
    let is_reset = || count(lab.vm("db1").console(), "softdog: Initiating system reboot") > 0;
    ensure!(!is_reset(), "db1 was reset without a reason");
    let before = starts();
    lab.vm("db1").start(&format!("{CUT_OFF}; kill -STOP {SUPERVISOR}"), LIMIT)?;
    wait_until("the reset of db1", LIMIT, is_reset)?;
    ensure!(starts() == before, "db2 started the service before db1 was reset");
    lab.cut_power("db1")?;
    wait_running(lab, "db2")?;
    ensure!(count(lab.vm("db2").log(), "busy starts") == before + 1, "db2 did not start the service once");
    Ok(())
}
