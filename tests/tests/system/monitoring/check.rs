//! `blkrepl check` as a monitor runs it: one line, and each of its four exit codes.

use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::proc::{Finished, run};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::Signal;
use serde_json::Value;

use super::{LIMIT, calm};

/// Waits until `check` with these arguments ends with that code, and its line holds these words.
fn says(cluster: &Cluster, node: &str, args: &[&str], code: u8, words: &str) -> Result<()> {
    let start = format!("BLKREPL {} - ", ["OK", "WARNING", "CRITICAL", "UNKNOWN"][usize::from(code)]);
    wait_for(words, LIMIT, || {
        let done = cluster.cli(node, &[&["check"], args].concat())?;
        let line = &done.stdout;
        ensure!(
            done.code() == i32::from(code) && line.starts_with(&start) && line.contains(words),
            "{}",
            done.text()
        );
        ensure!(line.lines().count() == 1 && done.stderr.is_empty(), "more than a line: {}", done.text());
        Ok(())
    })
}

#[test]
fn the_check_has_a_line_and_a_code_for_each_state_and_status_ends_with_0() {
    with_cluster("monitoring_check", calm(), |cluster| {
        says(cluster, "n3", &[], 0, "nodes up: 3 | volumes=3;;;0 unserved=0;;0;0;3 ")?;
        says(cluster, "n3", &["vol0"], 0, "replicas in sync: 2 of 2 | in_sync=2;2:;;0;2 lag=0B;;;0")?;
        says(cluster, "n3", &["vol9"], 3, "no volume is named 'vol9'")?;
        for wrong in [&["vol0", "vol1"][..], &["--warning", "1"], &["-t", "0"], &["--timeout"]] {
            says(cluster, "n3", wrong, 3, "see `blkrepl check --help`")?;
        }
        cluster.cli("n3", &["check", "--help"])?.ok()?;
        ensure!(
            cluster.cli("n3", &["status", "check", "--wrong"])?.code() == 2,
            "other commands keep their code"
        );

        cluster.signal("n2", Signal::STOP)?;
        says(cluster, "n2", &["-t", "1"], 3, "did not answer within 1 s")?;
        cluster.kill("n2")?;
        says(cluster, "n2", &[], 3, "cannot reach a node")?;
        says(cluster, "n1", &[], 1, "node unreachable: n2; degraded: archive, vol0, wal; quorum at risk")?;
        says(cluster, "n1", &["vol0"], 1, "1 of 2; n2 is disconnected")?;

        cluster.kill("n3")?;
        says(cluster, "n1", &[], 2, "no quorum: n1 reaches 1 of 3 voters; not served: archive, vol0, wal")?;
        says(cluster, "n1", &["vol0"], 2, "vol0 is not served")?;
        let json = cluster.cli("n1", &["check", "--json"])?;
        let told: Value = serde_json::from_str(&json.stdout)?;
        ensure!(json.code() == 2 && told["code"] == 2 && told["state"] == "CRITICAL", "{told}");
        cluster.cli("n1", &["status"])?.ok()?;

        cluster.start_all()?;
        says(cluster, "n2", &[], 0, "in sync: 3;")
    });
}

/// Runs a command on the witness, while the primary stands still for longer than `status` waits.
fn beside_a_slow_primary(cluster: &mut Cluster, args: &[&str]) -> Result<Finished> {
    let primary = cluster.wait_primary(LIMIT)?;
    says(cluster, "n3", &[], 0, "nodes up: 3")?;
    let mut command = Command::new(blkrepl()?);
    command.arg("--admin").arg(cluster.node("n3")?.admin).args(args);
    cluster.signal(&primary, Signal::STOP)?;
    let asking = std::thread::spawn(move || run(&mut command, LIMIT));
    // Twice, so that a command that is no more patient has ended.
    let quick = cluster.status_of("n3").and_then(|_| cluster.status_of("n3"));
    cluster.signal(&primary, Signal::CONT)?;
    ensure!(quick?.volume("vol0")?.more["serving"] == false, "status has heard of a node that stands still");
    asking.join().map_err(|_| anyhow!("the thread panicked"))?
}

#[test]
fn a_slow_primary_is_no_alarm_and_one_that_stays_silent_is() {
    // Nothing fails over.
    with_cluster("monitoring_slow", ClusterOptions { lease_ms: Some(60_000), ..calm() }, |cluster| {
        cluster.set_peer_timeout(LIMIT)?;
        let line = beside_a_slow_primary(cluster, &["check", "--timeout", "60"])?.ok()?.stdout;
        ensure!(line.contains("served and in sync: 3; nodes up: 3"), "{line}");

        let primary = cluster.wait_primary(LIMIT)?;
        cluster.signal(&primary, Signal::STOP)?;
        // Within the default limit, or it would be UNKNOWN.
        let told =
            says(cluster, "n3", &[], 2, &format!("not served: vol0, wal; node unreachable: {primary}"));
        cluster.signal(&primary, Signal::CONT)?;
        told
    });
}

#[test]
fn a_failover_while_the_check_waits_is_not_taken_for_an_unserved_volume() {
    with_cluster("monitoring_failover", calm(), |cluster| {
        let primary = cluster.wait_primary(LIMIT)?;
        cluster.kill(&primary)?;
        let done = cluster.cli("n3", &["check", "--timeout", "32"])?;
        ensure!(done.code() == 1 && done.stdout.contains(" unserved=0;"), "{}", done.text());
        cluster.start_all()?;
        says(cluster, "n3", &[], 0, "in sync: 3;")
    });
}
