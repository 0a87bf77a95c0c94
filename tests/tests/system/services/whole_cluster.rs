//! What concerns the services of all nodes: a service that runs on every node, and maintenance mode.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::proc::refused;
use blkrepl_tests::services::{Hosts, SERVICE_LIMIT};
use blkrepl_tests::wait::wait_for;
use serde_json::{Value, json};

use super::{NOTING, get, noted, with_calm_hosts};

/// Fails its check on a node for which a file `sick` exists.
const WATCHER: &str = r#"
every_node = true
restarts = 0
start = 'daemon:echo $BLKREPL_SERVICE >$DIR/$BLKREPL_NODE.ran; exec sleep 600'
check = { exec = "! test -e $DIR/$BLKREPL_NODE.sick", every = "200ms", timeout = 30 }
"#;

/// Waits until the instances of `watcher` are in these states, such as `n1 running, n2 failed`.
fn instances(hosts: &Hosts<'_>, wanted: &str) -> Result<Value> {
    let text = |one: &Value| format!("{} {}", one["node"], one["state"]).replace('"', "");
    hosts.wait("watcher", |shown| {
        shown["instances"].as_array().into_iter().flatten().map(text).collect::<Vec<_>>().join(", ") == wanted
    })
}

fn looked_up(hosts: &Hosts<'_>, host: u8, path: &str, words: &str) -> Result<()> {
    wait_for(path, SERVICE_LIMIT, || {
        let answer = get(hosts, host, path)?;
        ensure!(answer.contains(words) && !answer.contains("sleep"), "{answer}");
        Ok(())
    })
}

#[test]
fn a_service_runs_on_every_node_and_maintenance_leaves_all_alone() {
    with_calm_hosts("services_whole_cluster", |hosts| {
        on_every_node(hosts)?;
        in_maintenance(hosts)?;
        hosts.must("stop job")?;
        hosts.cluster.cli("n3", &["node", "drain", "n1"])?.ok()?;
        instances(hosts, "n1 running, n2 running")?;
        hosts.cluster.cli("n3", &["node", "replace", "n1", "--by", "n2"])?.ok()?;
        instances(hosts, "n2 running")?;
        hosts.cluster.wait_gone("n1")?;
        hosts.must("stop watcher")?;
        let exported = hosts.cluster.cli("n3", &["export"])?.ok()?.stdout;
        let table = exported.split("[service.").find(|table| table.starts_with("watcher]"));
        ensure!(table.is_some_and(|table| table.contains("stopped = true")), "{exported}");
        hosts.must("delete watcher")
    });
}

fn on_every_node(hosts: &Hosts<'_>) -> Result<()> {
    let dir = hosts.cluster.dir();
    hosts.create("watcher", &format!("nodes = 'n1'{WATCHER}"))?.ok()?;
    instances(hosts, "n1 running")?;
    hosts.must("set watcher --on n1,n2")?;
    let shown = instances(hosts, "n1 running, n2 running")?;
    ensure!(shown["instances"][1]["node_address"] == "10.83.0.2", "{shown}");
    wait_for("the program on n2", SERVICE_LIMIT, || {
        ensure!(fs::read_to_string(dir.join("n2.ran"))? == "watcher\n", "it has another name");
        Ok(())
    })?;
    let restarted = hosts.service("restart watcher")?.ok()?.stdout;
    ensure!(restarted.contains("runs on n1, n2"), "{restarted}");
    let health = hosts.cluster.cli("n3", &["health"])?.stdout;
    ensure!(!health.contains("watcher"), "{health}");
    let exported = hosts.cluster.cli("n3", &["export"])?.ok()?.stdout;
    ensure!(exported.contains("every_node = true") && !exported.contains("watcher@"), "{exported}");
    refused(&hosts.service("move watcher --to n1")?, &["runs on every node"])?;
    refused(&hosts.service("stop watcher@n1")?, &["is a part of service watcher"])?;

    fs::write(dir.join("n2.sick"), "")?;
    let shown = instances(hosts, "n1 running, n2 failed")?;
    ensure!(shown["state"] == "running" && shown["reason"].to_string().contains("not on n2"), "{shown}");
    let health = hosts.cluster.cli("n3", &["check"])?.stdout;
    ensure!(health.contains("service given up: watcher@n2"), "{health}");
    looked_up(hosts, 1, "/services/watcher/here", "\n200")?;
    looked_up(hosts, 2, "/services/watcher/here", "\n503")?;
    fs::remove_file(dir.join("n2.sick"))?;
    hosts.must("reset watcher --on n1")?;
    ensure!(hosts.show("watcher")?["failures"][0]["node"] == "n2", "the reset for n1 has reset n2");
    refused(&hosts.service("reset watcher --on n9")?, &["n9"])?;
    hosts.must("reset watcher@n2")?;
    ensure!(instances(hosts, "n1 running, n2 running")?["failures"] == json!([]), "failures are left");
    Ok(())
}

fn in_maintenance(hosts: &Hosts<'_>) -> Result<()> {
    let dir = hosts.cluster.dir();
    let cli = |words: &[&str]| hosts.cluster.cli("n3", words);
    hosts.create("job", &format!("nodes = 'n1'\naddress = '10.83.0.100/24'{NOTING}"))?.ok()?;
    noted(hosts, "+job@n1")?;
    looked_up(hosts, 2, "/services/job", r#""node_address":"10.83.0.1""#)?;
    looked_up(hosts, 2, "/services/job", r#""addresses":["10.83.0.100"]"#)?;

    (0..2).try_for_each(|_| cli(&["maintenance", "on"])?.ok().map(drop))?;
    let status = cli(&["status"])?.ok()?.stdout;
    ensure!(status.starts_with("WARNING") && status.contains("maintenance mode is on since"), "{status}");
    let orders = format!("grep -r 'paused\":true' {}/services", hosts.run_dir("n1").display());
    wait_for("the orders of n1", SERVICE_LIMIT, || hosts.sh("n1", &orders))?;
    fs::write(dir.join("n1.sick"), "")?;
    for words in [&["service", "stop", "job"][..], &["service", "restart", "job"], &["node", "drain", "n1"]] {
        refused(&cli(words)?, &["blkrepl maintenance off"])?;
    }
    let setup = dir.join("setup.toml");
    let exported = cli(&["export"])?.ok()?.stdout;
    fs::write(&setup, exported.replace("every_node = true", "every_node = true\nstopped = true"))?;
    refused(&cli(&["apply", &setup.to_string_lossy()])?, &["maintenance mode is on", "Nothing was changed"])?;
    fs::write(&setup, exported)?;
    cli(&["apply", &setup.to_string_lossy()])?.ok()?;
    let created = hosts.create("late", "start = 'exec:true'")?.ok()?.stdout;
    ensure!(created.contains("is waiting: maintenance mode is on"), "{created}");
    std::thread::sleep(Duration::from_secs(1));
    hosts.sh("n1", &format!("kill $(cat {}/job.pid)", dir.display()))?;
    noted(hosts, "-job@n1")?;
    std::thread::sleep(Duration::from_secs(1));
    for name in ["job", "watcher"] {
        let shown = hosts.show(name)?;
        ensure!(shown["state"] == "running" && shown["failures"] == json!([]), "it was checked: {shown}");
    }
    fs::remove_file(dir.join("n1.sick"))?;

    cli(&["maintenance", "off"])?.ok()?;
    noted(hosts, "+job@n1")?;
    hosts.wait("late", |shown| shown["state"] == "running")?;
    let status = cli(&["status"])?.ok()?.stdout;
    ensure!(!status.contains("maintenance"), "{status}");
    Ok(())
}
