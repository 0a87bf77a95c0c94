//! The sentry, which tells the other nodes that its node's process has ended [R33]. The lease is so long here that only
//! a sentry can bring about a failover in time.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{self, Proc, pid_runs, signal_pid};
use blkrepl_tests::report::skipped;
use blkrepl_tests::verify::{Verifier, VerifierOptions};
use blkrepl_tests::wait::{wait_for, wait_until};
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::Signal;

/// Many times as long as a failover on the word of a sentry takes.
const WHILE: Duration = Duration::from_secs(2);

fn options() -> ClusterOptions {
    ClusterOptions { lease_ms: Some(60_000), ..ClusterOptions::sized(16 << 20) }
}

fn news_of(node: &str) -> String {
    format!("the process of {node} has ended")
}

/// Waits until the node has a sentry other than `not`, and until that one has set itself up.
fn sentry_of(cluster: &Cluster, node: &str, not: Option<u32>) -> Result<u32> {
    let is_named =
        |pid: &u32| std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"blkrepl-sentry\n");
    let find = || cluster.sentry(node).ok().flatten().filter(|pid| Some(*pid) != not).filter(is_named);
    wait_until("a sentry", SYNC_LIMIT, || find().is_some())?;
    find().context("the sentry has ended")
}

#[test]
fn r33_a_killed_primary_is_replaced_without_waiting_for_its_lease() {
    with_cluster("sentry_failover", options(), |cluster| {
        let mut verifier = Verifier::new(cluster.targets()?, VerifierOptions::default());
        for round in 0..2 {
            let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
            let mut sentry = sentry_of(cluster, &primary, None)?;
            let other = cluster.secondary()?;
            let config = cluster.node(&primary)?.config;
            let text = std::fs::read(&config)?;
            if round == 1 {
                // A new sentry does not depend on the file that the node started with.
                std::fs::write(&config, "[[[")?;
                cluster.kill_sentry(&primary)?;
                sentry = sentry_of(cluster, &primary, Some(sentry))?;
            }
            let load = verifier.start();
            load.wait_progress(100, FAILOVER_LIMIT)?;
            // systemd does this to the other processes of a unit whose main process has died.
            signal_pid(sentry, "sentry", Signal::TERM)?;
            cluster.kill_process(&primary)?;
            load.wait_progress(200, FAILOVER_LIMIT)?;
            load.stop()?;
            wait_until("the sentry's end", SYNC_LIMIT, || !pid_runs(sentry, "sentry"))?;
            ensure!(cluster.log(&other).contains(&news_of(&primary)), "{other} does not log the notice");
            std::fs::write(&config, text)?;
            cluster.restart(&primary)?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            verifier.verify()?;
        }
        cluster.compare_replicas().map(drop)
    });
}

#[test]
fn r33_nothing_but_the_end_of_the_process_ends_a_lease_early() {
    with_cluster("sentry_silent", options(), |cluster| {
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let secondary = cluster.secondary()?;
        let news = news_of(&primary);
        let first = sentry_of(cluster, &primary, None)?;
        cluster.kill_sentry(&primary)?;
        let second = sentry_of(cluster, &primary, Some(first))?;
        cluster.signal(&primary, Signal::STOP)?;
        std::thread::sleep(WHILE);
        cluster.signal(&primary, Signal::CONT)?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        ensure!(cluster.wait_primary(FAILOVER_LIMIT)? == primary, "it was replaced");

        cluster.stop_node(&primary)?;
        ensure!(!pid_runs(second, "sentry"), "the sentry outlives a clean stop");
        ensure!(!cluster.log(&secondary).contains(&news), "a clean stop was announced");
        cluster.restart(&primary)?;
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

#[test]
fn r33_the_sentry_outlives_a_node_that_a_container_has_started_first() {
    if !proc::is_root() {
        return skipped("sentry_container", "needs root");
    }
    with_cluster("sentry_container", options(), |cluster| {
        let other = cluster.wait_primary(FAILOVER_LIMIT)?;
        let name = cluster.secondary()?;
        let config = cluster.node(&name)?.config;
        let log = cluster.dir().join("container.log");
        cluster.stop_node(&name)?;
        for (signal, code) in [(Signal::TERM, 0), (Signal::KILL, 137)] {
            let mut command = Command::new("unshare");
            command
                .args(["--pid", "--mount-proc", "--kill-child"])
                .arg(blkrepl()?)
                .args(["serve", "--config"]);
            let mut container = Proc::spawn("container", command.arg(&config), &log)?;
            let (first, node) = wait_for("a sentry", SYNC_LIMIT, || {
                let first = child_of(container.pid())?;
                let node = child_of(first)?;
                child_of(node).map(|_sentry| (first, node))
            })?;
            wait_for("a move", SYNC_LIMIT, || cluster.cli(&name, &["move", "vol0", "--to", &name])?.ok())?;
            signal_pid(if code == 0 { first } else { node }, "serve", signal)?;
            ensure!(container.wait(SYNC_LIMIT)?.code() == Some(code), "{}", container.output());
        }
        wait_until("the notice", FAILOVER_LIMIT, || cluster.log(&other).contains(&news_of(&name)))
    });
}

fn child_of(parent: u32) -> Result<u32> {
    let line = format!("\nPPid:\t{parent}\n");
    let is_child = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&line))
    };
    let mut pids =
        std::fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(is_child).with_context(|| format!("process {parent} has no child"))
}
