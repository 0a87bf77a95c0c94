//! Findings are raised and ended on real nodes. Each shows in every view, and in one notification at either end.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::proc::refused;
use blkrepl_tests::report::skipped;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario, with_cluster};
use serde_json::Value;

use super::{LIMIT, ask, create_service, items, json, must, no_services, prepare};
use crate::watching::watched::http;

/// The kind of a finding, its subject, the words by which summaries name it, and the kind of its first notice.
type Expected = (&'static str, &'static str, &'static str, &'static str);

/// What operators and programs cause, while all nodes are up.
const CAUSED: &[Expected] = &[
    ("one_copy", "scratch", "one copy: scratch", "warning"),
    ("demoted", "idle", "demoted: idle", "note"),
    ("drained", "n3", "drained: n3", "note"),
    ("service_down", "homeless", "service down: homeless", "critical"),
    ("service_given_up", "broken", "service given up: broken", "service_given_up"),
    ("service_forced", "deaf", "ended by force: deaf", "warning"),
    ("service_paused", "homeless", "paused: homeless", "note"),
    ("no_standby", "slow", "no spare node: slow", "warning"),
    ("service_not_ready", "slow", "service not ready: slow", "warning"),
];

/// What the death of n1 adds.
const WITHOUT_N1: &[Expected] = &[
    ("node_down", "n1", "node unreachable: n1", "warning"),
    ("quorum_at_risk", "", "quorum at risk", "warning"),
    ("not_served", "scratch", "not served: scratch", "critical"),
    ("degraded", "db", "degraded: db", "degraded"),
];

/// The kinds of the notices about one finding, in order. A notice that was sent again counts once.
fn notices(cluster: &Cluster, (kind, subject, ..): &Expected) -> Result<Vec<String>> {
    let mut by_number = BTreeMap::new();
    for line in fs::read_to_string(cluster.dir().join("notices"))?.lines() {
        let message: Value = serde_json::from_str(line)?;
        for event in items(&message["events"]).filter(|event| event["finding"] == *kind) {
            // The volume scratch had another name at first.
            if event["name"] == *subject || (*subject, &event["name"]) == ("scratch", &"tmp".into()) {
                let number = event["id"].as_str().and_then(|id| id.split_once('.')?.1.parse::<u64>().ok());
                by_number
                    .insert(number.context("no id")?, event["kind"].as_str().unwrap_or_default().to_owned());
            }
        }
    }
    Ok(by_number.into_values().collect())
}

/// Waits until all views of n2 show these findings, or until none does.
fn views(cluster: &Cluster, address: &str, expected: &[Expected], are_shown: bool) -> Result<()> {
    wait_for("the findings on record", LIMIT, || {
        let metrics = http(address, "GET /metrics")?.1;
        for one @ (kind, subject, _, first) in expected {
            let series = format!("kind=\"{kind}\",subject=\"{subject}\"");
            ensure!(metrics.contains(&series) == are_shown, "{series} in the metrics");
            let last = if *kind == "degraded" { "in_sync" } else { "resolved" };
            let sent = notices(cluster, one)?;
            ensure!(
                sent == [*first, last][..if are_shown { 1 } else { 2 }],
                "{kind} {subject} has sent {sent:?}"
            );
        }
        Ok(())
    })?;
    wait_for("the findings in every view", LIMIT, || {
        let status = ask(cluster, "n2", "status")?.ok()?.stdout;
        let summaries = [
            status.lines().next().unwrap_or_default().to_owned(),
            ask(cluster, "n2", "check --timeout 4")?.stdout,
            serde_json::from_str::<Value>(&http(address, "GET /page/now")?.1)?["findings"].to_string(),
        ];
        let health = json(cluster, "n2", "health")?;
        let doctor = json(cluster, "n2", "doctor")?;
        for (kind, subject, words, _) in expected {
            for summary in &summaries {
                ensure!(summary.contains(words) == are_shown, "'{words}' in {summary}");
            }
            let is_meant =
                |one: &&Value| one["kind"] == *kind && one["subject"].as_str().unwrap_or("") == *subject;
            let finding = items(&health["findings"]).find(is_meant);
            ensure!(finding.is_some() == are_shown, "{kind} in {health}");
            // `doctor` has its own words for a node that it could not examine.
            let is_told = |one: &Value| {
                finding.is_some_and(|finding| finding["text"] == one["text"])
                    || (*kind == "node_down" && one["check"] == "nodes" && one["nodes"][0] == *subject)
            };
            ensure!(items(&doctor["findings"]).any(is_told) == are_shown, "{kind} in {doctor}");
        }
        Ok(())
    })
}

fn cause(cluster: &Cluster) -> Result<()> {
    let start = |name: &str, toml: &str| {
        create_service(cluster, name, toml)?;
        must(cluster, "n2", &format!("service start {name} --no-wait"))
    };
    start("slow", "nodes = 'n2'\nstart = 'daemon:exec sleep 900'\n[check]\nexec = 'test -e $DIR/ready'")?;
    cluster.create_volume("tmp", 1 << 20, &["n1"])?;
    for volume in ["db", "idle"] {
        cluster.create_volume(volume, 1 << 20, &["n2", "n1"])?;
    }
    cluster.wait_volumes_in_sync("n2", &["db", "idle"], LIMIT)?;
    start("homeless", "nodes = 'n3'\nstart = 'exec:true'")?;
    start("broken", "nodes = 'n2'\nrestarts = 0\nstart = 'exec:echo s3cret; false'")?;
    let deaf = "daemon:trap '' TERM; touch $DIR/deaf; while sleep 0.1 || :; do :; done";
    start("deaf", &format!("nodes = 'n2'\nstop_timeout = 1\nstart = \"{deaf}\""))?;
    wait_for("the trap", LIMIT, || Ok(fs::metadata(cluster.dir().join("deaf"))?))?;
    for line in ["service stop deaf --no-wait", "maintenance on homeless", "demote idle", "node drain n3"] {
        must(cluster, "n2", line)?;
    }
    // This one is on record before notifications are on.
    wait_for("a service that is given up", LIMIT, || {
        ensure!(json(cluster, "n2", "health")?.to_string().contains("service_given_up"));
        Ok(())
    })?;
    let command = format!("cat >>{}/notices", cluster.dir().display());
    cluster.cli("n2", &["notify", "set", "--command", &command, "--interval", "1"])?.ok()?;
    wait_for("a notice", LIMIT, || notices(cluster, &CAUSED[0])?.first().map(drop).context("none"))?;
    must(cluster, "n2", "volume rename tmp --to scratch").map(drop)
}

fn risks_are_accepted(cluster: &Cluster) -> Result<()> {
    let check = |code, words: &str| {
        wait_for(words, LIMIT, || {
            let done = ask(cluster, "n3", "check")?;
            ensure!(done.code() == code && done.stdout.contains(words), "{}", done.text());
            Ok(())
        })
    };
    check(0, "OK - any one node may fail")?;
    cluster.create_volume("once", 1 << 20, &["n1"])?;
    check(1, "one copy: once")?;
    for (line, words) in [
        ("not_served once", "disk_rots, checksums_missing, service_forced, no_witness"),
        ("one_copy", "name of the volume"),
        ("one_copy none", "no volume is named"),
        ("no_standby none", "no service is named"),
        ("no_witness n1", "leave the name out"),
    ] {
        refused(&ask(cluster, "n2", &format!("health accept {line}"))?, &[words])?;
    }
    for node in ["n2", "n3"] {
        ask(cluster, node, "health accept one_copy once")?.ok()?;
    }
    must(cluster, "n2", "volume rename once --to twice")?;
    check(0, "one copy (accepted): twice")?;
    must(cluster, "n1", "health unaccept one_copy twice")?;
    check(1, "one copy: twice")?;
    must(cluster, "n1", "volume delete twice").map(drop)
}

fn a_node_says_what_stops_with_it(cluster: &mut Cluster) -> Result<()> {
    ensure!(must(cluster, "n1", "node show n2")?.contains("Without n2, nothing would stop"));
    cluster.kill("n3")?;
    must(cluster, "n1", "volume set db --resync-latency 11")?;
    let what = "volumes db, idle, because the quorum is lost";
    wait_for("the forecast", LIMIT, || {
        let shown = must(cluster, "n1", "node show n2")?;
        ensure!(shown.contains(what), "{shown}");
        Ok(())
    })?;
    refused(&ask(cluster, "n1", "node drain n2")?, &[what, "Nothing was changed", "--force"])?;
    ensure!(cluster.status_of("n1")?.nodes[1]["duty"].is_null(), "n2 is drained");
    let forced = must(cluster, "n1", "node drain n2 --force")?;
    ensure!(forced.contains("n2 serves nothing") && forced.contains("do not stop n2"), "{forced}");
    refused(&ask(cluster, "n1", "node drain n2")?, &["do not stop n2", "because the quorum is lost"])?;
    cluster.stop_node("n2")?;
    ensure!(cluster.log("n2").contains("without n2, this stops: volume"), "n2 has not said what stops");
    Ok(())
}

#[test]
fn findings_begin_and_end_in_every_view_and_in_one_notification_each() {
    let name = "health_findings";
    if let Some(reason) = no_services() {
        return skipped(name, reason);
    }
    let body = |cluster: &mut Cluster| {
        let address = format!("127.0.0.1:{}", free_ports::<1>()?[0]);
        let config = cluster.node("n2")?.config;
        let listen = format!("[listen]\nhttp = \"{address}\"");
        fs::write(&config, fs::read_to_string(&config)?.replace("[listen]", &listen))?;
        cluster.start_all()?;
        cause(cluster)?;
        views(cluster, &address, &CAUSED[..CAUSED.len() - 1], true)?;
        ensure!(!http(&address, "GET /page/now")?.1.contains("s3cret"), "the page quotes a program");

        // The first node usually leads, too.
        cluster.kill("n1")?;
        views(cluster, &address, &[CAUSED, WITHOUT_N1].concat(), true)?;

        cluster.restart("n1")?;
        fs::write(cluster.dir().join("ready"), "")?;
        for line in [
            "node undrain n3",
            "promote idle",
            "maintenance off homeless",
            "service stop homeless",
            "service stop broken",
            "service delete deaf",
            "service stop slow",
            "volume delete scratch",
        ] {
            must(cluster, "n2", line)?;
        }
        views(cluster, &address, &[CAUSED, WITHOUT_N1].concat(), false)?;
        risks_are_accepted(cluster)?;
        a_node_says_what_stops_with_it(cluster)
    };
    scenario(name, || prepare(2, true, &["n2".into()], 3000), body);
}

#[test]
fn deleted_files_are_reported_while_their_content_can_still_be_saved() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(1 << 20).long_lease() };
    with_cluster("health_deleted", options, |cluster| {
        connect_any(&cluster.targets()?, LIMIT)?.write(0, b"kept")?;
        let reports = |count| {
            wait_for("the findings", LIMIT, || {
                let said = ask(cluster, "n1", "health")?.text();
                ensure!(said.matches("so that copy ends").count() == count, "{said}");
                Ok(())
            })
        };
        // As `rsync` does it, which leaves an equal file in the place.
        let copy = cluster.dir().join("copy");
        fs::copy(cluster.node("n1")?.data()?, &copy)?;
        fs::rename(&copy, cluster.node("n1")?.data()?)?;
        fs::remove_file(cluster.node("n2")?.data()?)?;
        reports(2)?;
        refused(&ask(cluster, "n1", "volume remove-replica vol0 --on n2")?, &["on n1 was deleted"])?;
        for (node, other) in [("n2", "n1"), ("n1", "n2")] {
            ask(cluster, node, &format!("move vol0 --to {other}"))?.ok()?;
            ask(cluster, node, "volume recreate vol0 --discard-data")?.ok()?;
            cluster.wait_in_sync(LIMIT)?;
            ensure!(fs::read(cluster.node(node)?.data()?)?.starts_with(b"kept"));
        }
        reports(0)
    });
}
