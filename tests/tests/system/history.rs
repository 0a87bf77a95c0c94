//! The cluster's history on real nodes: what it tells, that all nodes tell the same, and that it outlives them.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::proc::{Proc, refused};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const SECRET: &str = "hunter2";

fn must(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    wait_for(line, LIMIT, || Ok(cluster.cli(node, &line.split(' ').collect::<Vec<_>>())?.ok()?.stdout))
}

fn entries(cluster: &Cluster, node: &str, more: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&must(cluster, node, &format!("events --cluster --json{more}"))?)?)
}

/// Requires that the text has all the phrases, in their order.
fn tells(text: &str, phrases: &[&str]) -> Result<()> {
    let mut rest = text;
    for phrase in phrases {
        rest = rest.split_once(phrase).with_context(|| format!("no {phrase:?} at its place in:\n{text}"))?.1;
    }
    Ok(())
}

/// Waits until all nodes show the same history with these phrases, and returns it.
fn all_tell(cluster: &Cluster, phrases: &[&str]) -> Result<String> {
    wait_for("one history on all nodes", LIMIT, || {
        let texts = NODES.iter().map(|node| must(cluster, node, "events")).collect::<Result<Vec<_>>>()?;
        ensure!(texts.iter().all(|text| *text == texts[0]), "they differ: {texts:#?}");
        tells(&texts[0], phrases)?;
        Ok(texts[0].clone())
    })
}

fn a_failover_is_told_on_every_node(cluster: &mut Cluster) -> Result<String> {
    must(cluster, "n2", "move vol0 --to n1")?;
    let mut follow = Command::new(blkrepl()?);
    follow.arg("--admin").arg(cluster.node("n3")?.admin).args(["events", "--follow"]);
    let follow = Proc::spawn("follow", &mut follow, &cluster.dir().join("follow.log"))?;
    must(cluster, "n1", "move vol0 --to n2")?;
    must(cluster, "n1", &format!("service create job --stopped --start exec:{SECRET}"))?;
    wait_for("the commands on n3", LIMIT, || tells(&follow.output(), &["action=\"create\": done"]))?;
    cluster.kill("n2")?;
    cluster.wait_removed("n1", &["vol0"], "n2", LIMIT)?;
    wait_for("the finding", LIMIT, || tells(&must(cluster, "n3", "events")?, &["n2  -  warning: "]))?;
    cluster.restart("n2")?;
    cluster.wait_in_sync(SYNC_LIMIT)?;
    let story = [
        "n2  vol0  move: n2 is primary in place of n1",
        "(uid ",
        "move volume=\"vol0\" to=\"n2\": done",
        "service job is created",
        "n1  vol0  failover: n1 is primary in place of n2: the lease ended",
        "n2  vol0  n2 is out of sync; replicas in sync: 1 of 2",
        "n2 has started",
        "n2  vol0  n2 is in sync; replicas in sync: 2 of 2",
    ];
    all_tell(cluster, &["n2  -  warning: ", "n2 has started", "n2  -  resolved: "])?;
    let history = all_tell(cluster, &story)?;
    ensure!(!history.contains(SECRET), "{history}");
    wait_for("each entry once from --follow", LIMIT, || {
        ensure!(follow.output().starts_with(&history), "{}\n{history}", follow.output());
        Ok(history.clone())
    })
}

fn programs_get_numbers_and_times(cluster: &Cluster, begun_ms: u128) -> Result<()> {
    let all = entries(cluster, "n3", "")?;
    let times = begun_ms..=UNIX_EPOCH.elapsed()?.as_millis();
    for (seq, entry) in (1..).zip(&all) {
        let time_ms = entry["time_ms"].as_u64().context("no time")?;
        ensure!(entry["seq"] == seq && times.contains(&time_ms.into()), "{entry}");
    }
    ensure!(
        all.iter().any(|entry| entry["kind"] == "warning" && entry["data"]["finding"] == "node_down"),
        "{all:?}"
    );
    let typed = all.iter().rfind(|entry| entry["kind"] == "command").context("no command")?;
    ensure!(typed["node"] == "n1" && typed["data"].get("user").is_some(), "{typed}");
    ensure!(entries(cluster, "n3", " --after 3")?.starts_with(&all[3..]), "--after does not count entries");
    ensure!(entries(cluster, "n3", " --since 2999-01-01")?.is_empty(), "there are entries from the future");
    let own = cluster.events("n2")?;
    ensure!(own.iter().all(|event| event["node"] == "n2" && event["kind"] != "failover"), "{own:?}");
    tells(&must(cluster, "n2", "events --local")?, &["start number 2", "session to n1 is up"])
}

fn a_command_without_a_quorum_is_told_later(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_at_once(&["n2".into(), "n3".into()])?;
    wait_for("a warning", LIMIT, || tells(&cluster.cli("n1", &["events"])?.ok()?.stderr, &["no quorum"]))?;
    must(cluster, "n1", "log info")?;
    refused(&cluster.cli("n1", &["promote", "vol0"])?, &["without a majority"])?;
    cluster.start_all()?;
    let history = all_tell(cluster, &["log levels=\"info\": done", "promote volume=\"vol0\": no_quorum"])?;
    ensure!(history.matches("log levels=").count() == 1, "{history}");
    Ok(())
}

fn page(address: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let mut answer = String::new();
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(b"GET /page/now HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn the_history_is_the_same_on_every_node_and_outlives_them() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(4 << 20) };
    let prepare = || Cluster::prepare(options.long_lease().in_memory());
    scenario("history", prepare, |cluster| {
        let begun_ms = UNIX_EPOCH.elapsed()?.as_millis();
        let config = cluster.node("n3")?.config;
        let http = format!("127.0.0.1:{}", free_ports::<1>()?[0]);
        fs::write(
            &config,
            fs::read_to_string(&config)?.replace("[listen]", &format!("[listen]\nhttp = '{http}'")),
        )?;
        cluster.start_all()?;
        let before = a_failover_is_told_on_every_node(cluster)?;
        programs_get_numbers_and_times(cluster, begun_ms)?;

        cluster.stop_node("n3")?;
        cluster.kill_at_once(&["n1".into(), "n2".into()])?;
        cluster.start_all()?;
        let after = all_tell(cluster, &["n3 stops", "all replicas that were in sync restarted"])?;
        ensure!(after.starts_with(&before), "{before}\nhas become\n{after}");
        let shown = wait_for("the failover on the page", LIMIT, || {
            let shown = page(&http)?;
            tells(&shown, &["n1 is primary in place of n2: the lease ended"]).map(|()| shown)
        })?;
        ensure!(!shown.contains("(uid "), "anybody sees who typed what: {shown}");

        a_command_without_a_quorum_is_told_later(cluster)?;

        cluster.stop()?;
        let config = cluster.node("n1")?.config;
        let recover = ["cluster", "recover", "--force", "--config"].map(AsRef::as_ref);
        cluster.command(&[&recover[..], &[config.as_os_str()]].concat())?.ok()?;
        cluster.restart("n1")?;
        tells(&must(cluster, "n1", "events")?, &[&before, "recovered the cluster on n1, without n2, n3"])
    });
}
