//! OCF resource agents as steps, with agents of the package resource-agents that only make files.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::services::{Hosts, SERVICE_LIMIT};
use blkrepl_tests::wait::wait_for;

use super::with_calm_hosts;

/// Each node has a /run/blkrepl of its own. The last step fails unless the first two have run before it.
const SHARE: &str = r#"
start = [
    "ocf:heartbeat:Dummy state=/run/blkrepl/dummy",
    "ocf:heartbeat:symlink link=/run/blkrepl/link target=$DIR",
    "exec:test -e /run/blkrepl/dummy -a -L /run/blkrepl/link",
]
check.every = "300ms"
"#;

/// Whether the resources of [`SHARE`] exist on a node.
fn has(hosts: &Hosts<'_>, node: &str) -> [bool; 2] {
    ["dummy", "link"].map(|name| hosts.run_dir(node).join(name).symlink_metadata().is_ok())
}

#[test]
fn r28_agents_are_started_watched_and_stopped_also_by_force() {
    let name = "services_agents";
    if !Path::new("/usr/lib/ocf/resource.d/heartbeat/Dummy").exists() {
        return skipped(name, "the package resource-agents is not installed");
    }
    with_calm_hosts(name, |hosts| {
        hosts.create("share", SHARE)?.ok()?;
        hosts.must("move share --to n2")?;
        hosts.must("move share --to n1")?;
        ensure!((has(hosts, "n1"), has(hosts, "n2")) == ([true; 2], [false; 2]), "it is not on n1 alone");

        fs::remove_file(hosts.run_dir("n1").join("dummy"))?;
        let shown =
            hosts.wait("share", |shown| shown["state"] == "running" && shown["failures"][0]["count"] == 1)?;
        let why = "ocf:heartbeat:Dummy monitor: not running (exit status: 7); No process state file found";
        ensure!(shown["history"][0]["reason"] == why && has(hosts, "n1") == [true; 2], "{shown}");

        // The next supervisor ends the run by force. No process is left to kill, so only `stop` removes the files.
        hosts.must("set share --restarts 0")?;
        hosts.kill_supervisor("n1")?;
        hosts.wait_on("share", "n2")?;
        ensure!(has(hosts, "n1") == [false; 2], "the agents were not stopped on n1");

        a_failed_stop_keeps_the_service_from_other_nodes(hosts)?;
        for (name, step, words) in [
            ("typo", "ocf:heartbeat:Dumy", "is not installed"),
            (
                "lacking",
                "ocf:heartbeat:symlink target=/",
                "not configured (exit status: 6); Mandatory parameter link",
            ),
        ] {
            refused(
                &hosts.create(name, &format!("nodes = 'n1'\nrestarts = 0\nstart = '{step}'"))?,
                &[words],
            )?;
            let shown = hosts.wait(name, |shown| shown["state"] == "failed")?;
            ensure!(shown["history"][0]["forced"].is_null(), "{shown}");
            hosts.must(&format!("stop {name}"))?;
        }
        Ok(())
    });
}

/// The agent `symlink` refuses to remove a link that points elsewhere.
fn a_failed_stop_keeps_the_service_from_other_nodes(hosts: &Hosts<'_>) -> Result<()> {
    hosts.must("reset share")?;
    hosts.must("pause share")?;
    let link = hosts.run_dir("n2").join("link");
    let orders = hosts.run_dir("n2").join("services");
    wait_for("the pause", SERVICE_LIMIT, || {
        hosts.sh("n2", &format!("grep -r 'paused\":true' {}", orders.display()))
    })?;
    hosts.sh("n2", &format!("ln -sfn /dev {}", link.display()))?;
    hosts.must("set share --on n1")?;
    hosts.must("resume share")?;
    // The fence has called both agents once the first is stopped.
    wait_for("the stop of Dummy", SERVICE_LIMIT, || {
        ensure!(has(hosts, "n2") == [false, true], "{:?}", has(hosts, "n2"));
        Ok(())
    })?;
    std::thread::sleep(std::time::Duration::from_secs(1));
    let shown = hosts.show("share")?;
    ensure!(shown["state"] == "stopping" && has(hosts, "n1") == [false; 2], "{shown}");
    fs::remove_file(link)?;
    let shown = hosts.wait_on("share", "n1")?;
    ensure!(shown["history"][0]["forced"] == true, "{shown}");
    Ok(())
}
