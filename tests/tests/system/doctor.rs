//! `blkrepl doctor` finds faults that are planted in real machines, networks and disks, and finds them only then.
//! `blkrepl config check` takes and refuses the files that `serve` does.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, SYNC_LIMIT, scratch_dir};
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::proc::{self, Finished, refused, run_ok};
use blkrepl_tests::released::{Release, with_released};
use blkrepl_tests::report::{skipped, skipped_part};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;

/// What the machine that runs the tests may have by itself.
const OF_THIS_MACHINE: [&str; 7] =
    ["kernel", "modules", "locked_memory", "disk_flush", "latency", "witness", "disk"];

/// A line for each finding: severity, check, nodes and text.
fn findings(done: &Finished) -> Result<Vec<String>> {
    let report: Value = serde_json::from_str(&done.stdout).with_context(|| done.text())?;
    let line = |finding: &Value| {
        let text = |key: &str| finding[key].as_str().unwrap_or_default();
        ensure!(!text("fix").is_empty(), "nothing to do about {finding}");
        let nodes: Vec<_> =
            finding["nodes"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        Ok(format!("{} {} [{}] {}", text("severity"), text("check"), nodes.join(","), text("text")))
    };
    let lines =
        report["findings"].as_array().context("no findings")?.iter().map(line).collect::<Result<Vec<_>>>()?;
    let has_problem = lines.iter().any(|line| line.starts_with("problem"));
    ensure!(done.code() == i32::from(has_problem), "exit code {} for {lines:#?}", done.code());
    Ok(lines)
}

/// Each of `wanted` begins a line; `...` stands for anything.
fn has(lines: &[String], wanted: &[&str]) -> Result<()> {
    for wanted in wanted {
        let (start, rest) = wanted.split_once("...").unwrap_or((wanted, ""));
        ensure!(
            lines.iter().any(|l| l.starts_with(start) && l.contains(rest)),
            "{wanted:?} is not in {lines:#?}"
        );
    }
    Ok(())
}

/// Waits until `doctor` on a node finds all this.
fn finds(cluster: &Cluster, asked: &str, wanted: &[&str]) -> Result<Vec<String>> {
    wait_for("the findings", SYNC_LIMIT, || {
        let lines = findings(&cluster.cli(asked, &["doctor", "--json"])?)?;
        has(&lines, wanted).map(|()| lines)
    })
}

fn append(cluster: &Cluster, node: &str, text: &str) -> Result<()> {
    let file = cluster.node(node)?.config;
    Ok(fs::write(&file, fs::read_to_string(&file)? + text)?)
}

/// Starts a node again, behind these words of a shell.
fn restart_behind(cluster: &mut Cluster, node: &str, words: &str) -> Result<()> {
    let script = cluster.dir().join(format!("{node}.sh"));
    // Written by another process: a file that a thread here has open while another forks cannot be run.
    let write = "printf '#!/bin/sh\\n%s \"$@\"\\n' \"$1\" >\"$0\" && chmod +x \"$0\"";
    run_ok("sh", &["-c", write, &script.to_string_lossy(), words], COMMAND_LIMIT)?;
    cluster.stop_node(node)?;
    cluster.restart_under(node, &script)
}

fn nothing_is_found_in_a_sound_cluster(cluster: &Cluster) -> Result<()> {
    finds(
        cluster,
        "n1",
        &["warning tls [] the nodes do not use TLS", "warning witness [] n1, n2, n3 run on one"],
    )?;
    cluster.secure()?;
    cluster.cli("n1", &["secure", "--local-users"])?.ok()?;
    let refusals = || Ok::<_, anyhow::Error>(cluster.status_of("n1")?.nodes[1]["refusals"].clone());
    wait_for("no finding, and no refusal for it", SYNC_LIMIT, || {
        let before = refusals()?;
        let mut lines = findings(&cluster.cli("n3", &["doctor", "--json"])?)?;
        lines.retain(|line| !OF_THIS_MACHINE.contains(&line.split(' ').nth(1).unwrap_or_default()));
        ensure!(lines.is_empty() && refusals()? == before, "{lines:#?}");
        Ok(())
    })?;
    ensure!(cluster.events("n3")?.iter().all(|event| event["kind"] != "command"), "doctor changes nothing");
    Ok(())
}

fn faults_of_machines_are_found(cluster: &mut Cluster, bridge: &Bridge) -> Result<()> {
    let ip = |host, line: &str| {
        bridge
            .host(host)
            .within(|| run_ok("ip", &line.split(' ').collect::<Vec<_>>(), COMMAND_LIMIT).map(drop))
    };
    let mut wanted = vec![
        "warning open_files [n1] the limit of open files is 1000",
        "problem config [n1] the node would not start again...colour",
        "problem io_uring [n2]",
        "problem watchdog [n2]...watchdog-gone",
        "warning config [] timing.heartbeat_ms differs (100 on n1, n3; 150 on n2)",
        "warning volumes [] degraded: archive, vol0, wal",
        "warning mtu [n3] the MTU towards n1 is 1500, and 9000",
        "problem mtu [n1] small packets reach n2",
    ];
    append(cluster, "n2", "[timing]\nheartbeat_ms = 150\n[services]\nwatchdog = '/dev/watchdog-gone'\n")?;
    let late = proc::faketime();
    match late {
        Some(_) => wanted.push("problem clock_offset []...s ahead of n2"),
        None => skipped_part("doctor_hosts", "no libfaketime, so no clock is wrong"),
    }
    let late = late.map(|path| format!("LD_PRELOAD={path} FAKETIME=-2h FAKETIME_DONT_FAKE_MONOTONIC=1"));
    // Its supervisor's directory is its own.
    let own = "unshare --mount sh -c 'mount -t tmpfs none /run && exec \"$@\"' sh";
    let helper = env!("CARGO_BIN_EXE_no_io_uring");
    restart_behind(cluster, "n2", &format!("exec {own} env {} '{helper}'", late.unwrap_or_default()))?;
    let low = Rlimit { current: Some(1000), maximum: Some(1000) };
    prlimit(Pid::from_raw(cluster.process("n1")?.try_into()?), Resource::Nofile, low)?;
    append(cluster, "n1", "colour = 'red'\n")?;
    // The switch between them keeps 1500. It would pass on what is not cut into packets yet.
    [1, 2].into_iter().try_for_each(|host| ip(host, "link set eth0 mtu 9000 gso_max_segs 1"))?;
    finds(cluster, "n3", &wanted)?;
    [1, 2].into_iter().try_for_each(|host| ip(host, "link set eth0 mtu 1500"))
}

fn nodes_that_are_away_are_findings(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_at_once(&["n2".into(), "n3".into()])?;
    finds(cluster, "n1", &["problem nodes [n2]", "problem nodes [n3]", "problem nodes [] no quorum"])?;
    let config = cluster.node("n2")?.config;
    let alone = cluster.cli("n2", &["doctor", "--json", "--config", &config.to_string_lossy()])?;
    has(&findings(&alone)?, &["problem nodes [] only this machine", "problem watchdog [n2]"])?;
    let report: Value = serde_json::from_str(&alone.stdout)?;
    ensure!(
        report["nodes"][0]["storage"]["disks"][0]["volumes"] == serde_json::json!(["archive", "vol0", "wal"]),
        "{report}"
    );
    Ok(())
}

#[test]
fn faults_of_hosts_and_their_network() -> Result<()> {
    if let Some(reason) = netns::unavailable() {
        skipped("doctor_hosts", &reason);
        return Ok(());
    }
    let bridge = Bridge::new(3)?;
    let options = ClusterOptions::sized(4 << 20).listed().in_memory();
    let make = || Cluster::prepare_wired(options, |plans| NodePlan::on_hosts(plans, &bridge));
    scenario("doctor_hosts", make, |cluster| {
        ["n1", "n2", "n3"].iter().try_for_each(|node| append(cluster, node, "[tls]\ninsecure = true\n"))?;
        cluster.start_all()?;
        nothing_is_found_in_a_sound_cluster(cluster)?;
        faults_of_machines_are_found(cluster, &bridge)?;
        nodes_that_are_away_are_findings(cluster)
    });
    Ok(())
}

#[test]
fn faults_of_disks() -> Result<()> {
    if let Some(reason) = disk::unavailable().or_else(|| proc::missing(&["unshare", "wipefs"])) {
        skipped("doctor_disks", &reason);
        return Ok(());
    }
    let dir = scratch_dir()?;
    let size = 16 << 20;
    let replica = Device::new(dir.path(), "replica", size, 1)?;
    let store = Device::new(dir.path(), "store", size, 2)?;
    for device in [&replica, &store] {
        run_ok("mkfs.ext4", &["-qL".as_ref(), "client".as_ref(), device.path().as_os_str()], COMMAND_LIMIT)?;
    }
    let slow = Sickness { delay: Duration::from_millis(110), ..Sickness::default() };
    let options =
        ClusterOptions { witness: false, create_volume: false, ..ClusterOptions::with_data_nodes(size, 1) };
    scenario(
        "doctor_disks",
        || Cluster::prepare(options.in_memory()),
        |cluster| {
            cluster.start_all()?;
            let disk = replica.path().display().to_string();
            let adopt = ["volume", "create", "db", "--adopt", &format!("n1:{disk}")];
            wait_for("the volume", FAILOVER_LIMIT, || cluster.cli("n1", &adopt)?.ok())?;
            let content = fs::read(replica.disk().image())?;
            replica.disk().set(slow);
            let wanted = [
                &format!("warning raw_replica [n1] {disk}, the replica of db, shows ext4...client"),
                &format!("warning disk_flush [n1] a flush of {disk}"),
                "warning witness [] the cluster has one node",
            ];
            finds(cluster, "n1", &wanted)?;
            replica.disk().set(Sickness::default());
            ensure!(fs::read(replica.disk().image())? == content, "the replica was written to");
            Ok(())
        },
    );
    // A node that does not run, with its store on a small and slow disk. The mount ends with the namespace.
    let script = r#"set -e; cd "$1"; mkdir n; mount "$2" n
        "$0" init --listen 127.0.0.1 --name n --dir n --config node.toml >&2; touch ready
        while [ -e ready ]; do sleep 0.05; done; exec "$0" --admin none doctor --json --config node.toml"#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(blkrepl()?).arg(dir.path()).arg(store.path());
    let done = std::thread::scope(|scope| {
        scope.spawn(|| {
            let ready = dir.path().join("ready");
            let is_set_up = wait_for("the node's store", COMMAND_LIMIT, || Ok(fs::metadata(&ready)?));
            store.disk().set(slow);
            is_set_up.and_then(|_| Ok(fs::remove_file(&ready)?))
        });
        proc::run(&mut command, 2 * COMMAND_LIMIT)
    })?;
    store.disk().set(Sickness::default());
    let lines = findings(&done)?;
    has(&lines, &["problem disk_room [n]"])?;
    ensure!(
        lines.iter().any(|line| line.contains("disk_flush [n] a flush of the cluster state")),
        "{lines:#?}"
    );
    Ok(())
}

#[test]
fn a_node_of_an_earlier_release_is_a_finding_and_is_explained_all_the_same() {
    with_released(Release::FIRST, "doctor_released", |cluster, _| {
        cluster.stop_node("n3")?;
        cluster.install("n3", None);
        cluster.restart("n3")?;
        finds(cluster, "n3", &["warning versions [n1,n2] runs an earlier release"])?;
        wait_for("an explanation", FAILOVER_LIMIT, || {
            let text = cluster.cli("n3", &["why", "vol0"])?.ok()?.stdout;
            ensure!(text.starts_with("vol0 is served") && text.contains(" takes over when"), "{text}");
            Ok(())
        })?;
        cluster.install("n1", None);
        has(
            &findings(&cluster.cli("n1", &["doctor", "--json"])?)?,
            &["warning versions [] only this machine"],
        )
    });
}

#[test]
fn a_config_is_checked_as_serve_reads_it() -> Result<()> {
    let dir = scratch_dir()?;
    let file = dir.path().join("node.toml");
    let run = |words: &[&str]| proc::run(Command::new(blkrepl()?).args(words).arg(&file), COMMAND_LIMIT);
    refused(&run(&["config", "check"])?, &["cannot read", "node.toml"])?;
    let good = "[node]\nid = 1\nname = 'n1'\nkind = 'data'\ndir = 'new'\n[listen]\ncontrol = 'n1:1'\npeer = 'n1:2'\n";
    fs::write(&file, format!("\u{feff}{}", good.replace('\n', "\r\n")))?;
    let told: Value = serde_json::from_str(&run(&["config", "check", "--json"])?.ok()?.stdout)?;
    ensure!(told["node"] == "n1" && told["dir"].as_str().is_some_and(|dir| dir.ends_with("/new")), "{told}");
    ensure!(fs::read_dir(dir.path())?.count() == 1, "something was made");
    for (from, to, words) in [
        ("n1:2", "n1", &["line 8", "listen.peer", "ADDRESS:PORT"][..]),
        ("name", "nmae", &["line 3", "`name`"]),
        ("'data'", "\u{201c}data\u{201d}", &["line 4", "type a plain"]),
    ] {
        fs::write(&file, good.replace(from, to))?;
        let checked = run(&["config", "check", "--json"])?;
        refused(&checked, words)?;
        ensure!(checked.stdout.contains("\"invalid\""), "{}", checked.stdout);
        ensure!(run(&["serve", "--config"])?.stderr == checked.stderr, "serve says something else");
    }
    fs::write(&file, good.replace("n1:2", "n1:1"))?;
    refused(&run(&["config", "check"])?, &["listen.control and listen.peer"])?;
    Ok(())
}
