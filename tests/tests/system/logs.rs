//! What docs/reference/logs.md says: a healthy cluster is silent, an outage takes few lines, and levels change while a
//! node runs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, proc};
use serde_json::{Value, json};

const SIZE: u64 = 16 << 20;
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// What these nodes log while `act` runs.
fn logged(cluster: &Cluster, nodes: &[&str], act: impl FnOnce() -> Result<()>) -> Result<String> {
    let before: Vec<usize> = nodes.iter().map(|node| cluster.log(node).len()).collect();
    act()?;
    Ok(nodes.iter().zip(before).map(|(node, len)| cluster.log(node).split_off(len)).collect())
}

/// Waits for some seconds without a line, in which an operator looks. A busy machine may hold an election meanwhile.
fn falls_silent(cluster: &Cluster, nodes: &[&str]) -> Result<()> {
    wait_for("silence", FAILOVER_LIMIT, || {
        let lines = logged(cluster, nodes, || {
            std::thread::sleep(Duration::from_secs(4));
            cluster.status_of(nodes[0]).map(drop)
        })?;
        ensure!(lines.is_empty(), "{lines}");
        Ok(())
    })
}

#[test]
fn an_outage_takes_few_lines_however_long_it_lasts() {
    with_cluster("logs_outage", ClusterOptions::sized(SIZE), |cluster| {
        // The level that is named must be as quiet as the one that is not.
        for node in NODES {
            cluster.stop_node(node)?;
            cluster.restart_with(node, &[("BLKREPL_LOG", "info")])?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
        }
        falls_silent(cluster, &NODES)?;
        let lost = cluster.wait_primary(FAILOVER_LIMIT)?;
        let heir = cluster.secondary()?;
        let before = cluster.log(&heir).len();
        cluster.kill(&lost)?;
        cluster.wait_removed(&heir, &["vol0"], &lost, FAILOVER_LIMIT)?;
        falls_silent(cluster, &[&heir, "n3"])?;
        let night = cluster.log(&heir).split_off(before);
        let at =
            |kind| night.find(&format!("kind=\"{kind}\"")).with_context(|| format!("no {kind}: {night}"));
        ensure!(at("session")? < at("removing")? && at("removing")? < at("serving")?, "{night}");
        ensure!(night.lines().count() < 40, "{night}");
        ensure!((night + &cluster.log("n3")).contains(&format!("fails over to {heir} volume=\"vol0\"")));

        let before = cluster.log(&heir).len();
        let told = |cluster: &Cluster, kind: &str| {
            wait_for(kind, FAILOVER_LIMIT, || {
                let night = cluster.log(&heir).split_off(before);
                ensure!(night.contains(kind), "{night}");
                Ok(night)
            })
        };
        cluster.kill("n3")?;
        told(cluster, "lease_lost")?;
        falls_silent(cluster, &[&heir])?;
        let night = told(cluster, "lease_lost")?;
        ensure!(night.lines().count() <= 4 && !night.contains("force"), "{night}");
        cluster.restart("n3")?;
        told(cluster, "lease_back").map(drop)
    });
}

#[test]
fn a_level_selects_a_module_by_its_crate_and_by_its_earlier_name() {
    with_cluster("logs_names", ClusterOptions::sized(SIZE), |cluster| {
        for (name, has_events) in [("blkrepl_node", true), ("blkrepl_ctl", true), ("blkrepl_engine", false)] {
            cluster.stop_node("n2")?;
            let before = cluster.log("n2").len();
            cluster.restart_with("n2", &[("BLKREPL_LOG", format!("warn,{name}=info").as_str())])?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
            wait_for(name, FAILOVER_LIMIT, || {
                let lines = cluster.log("n2").split_off(before);
                ensure!(!lines.contains("BLKREPL_LOG is ignored"), "{lines}");
                ensure!(lines.contains("config_followed") == has_events, "{lines}");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
fn levels_change_for_a_while_and_lines_come_as_json() {
    with_cluster("logs_levels", ClusterOptions::sized(SIZE), |cluster| {
        cluster.stop_node("n2")?;
        cluster.restart_with("n2", &[("BLKREPL_LOG_FORMAT", "JSON"), ("BLKREPL_LOG", "loud")])?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let levels = |words: &[&str]| -> Result<Value> {
            Ok(serde_json::from_str(&cluster.cli("n2", &[&["--json", "log"], words].concat())?.ok()?.stdout)?)
        };
        let has_line = |fields: Value| {
            let log = cluster.log("n2");
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.any(|line| fields.as_object().unwrap().iter().all(|(name, value)| line[name] == *value))
        };
        let usual = json!({"levels": "info", "usual": "info", "seconds_left": null});
        ensure!(levels(&[])? == usual);
        ensure!(cluster.log("n2").contains("BLKREPL_LOG is ignored: 'loud' is no level"));
        ensure!(has_line(json!({"level": "info", "volume": "vol0", "kind": "config_followed"})));
        proc::refused(&cluster.cli("n2", &["log", "engine=debug"])?, &["blkrepl_engine"])?;
        proc::refused(&cluster.cli("n2", &["log", "debug", "--for", "1year"])?, &["log.levels"])?;
        ensure!(levels(&[])? == usual && !has_line(json!({"level": "debug"})));

        let changed = levels(&["openraft=debug"])?;
        ensure!(changed["levels"] == "info,openraft=debug" && changed["seconds_left"] == 3600, "{changed}");
        wait_for("a line of openraft", FAILOVER_LIMIT, || {
            ensure!(has_line(json!({"level": "debug"})));
            Ok(())
        })?;
        levels(&["openraft=debug", "--for", "1s"])?;
        // The levels must expire without a further request.
        falls_silent(cluster, &["n2"])?;
        ensure!(has_line(json!({"message": "the log has its usual levels again"})) && levels(&[])? == usual);
        Ok(())
    });
}
