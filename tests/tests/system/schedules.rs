//! Snapshot schedules on a real cluster: across a change of leader, beside a volume in trouble, and in a cluster file.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{Cluster, ClusterOptions};
use blkrepl_tests::proc::refused;
use blkrepl_tests::scenario::with_cluster;
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);

fn ask(cluster: &Cluster, node: &str, words: &str) -> Result<String> {
    Ok(cluster.cli(node, &words.split(' ').collect::<Vec<_>>())?.ok()?.stdout)
}

/// The ids of a volume's scheduled snapshots, by their names.
fn scheduled(cluster: &Cluster, node: &str, volume: &str) -> Result<BTreeMap<String, Value>> {
    let listed: Value =
        serde_json::from_str(&ask(cluster, node, &format!("snapshot list {volume} --json"))?)?;
    let points = listed["volumes"][0]["points"].as_array().context("no points")?;
    let ours = points.iter().filter(|point| point["origin"] == "schedule");
    Ok(ours.map(|point| (point["name"].to_string(), point["id"].clone())).collect())
}

/// Waits until both volumes have the same `count` scheduled snapshots, all later than the one named `after`.
fn wait_kept(cluster: &Cluster, node: &str, count: usize, after: &str) -> Result<String> {
    wait_for("new snapshots, and no old ones", LIMIT, || {
        let first = scheduled(cluster, node, "vol0")?;
        let second = scheduled(cluster, node, "wal")?;
        let is_new = first.keys().all(|name| name.as_str() > after);
        ensure!(first == second && first.len() == count && is_new, "{first:?} and {second:?}");
        first.into_keys().next_back().context("no snapshot")
    })
}

#[test]
fn a_schedule_goes_on_under_another_leader_and_prunes_only_its_own() {
    with_cluster("schedules", ClusterOptions::sized(4 << 20).in_memory(), |cluster| {
        cluster.create_volume("yearly", 1 << 20, &["n1", "n2"])?;
        cluster.create_volume("ill", 1 << 20, &["n1", "n2"])?;
        ask(cluster, "n3", "snapshot create vol0@by-hand")?;
        ask(cluster, "n3", "snapshot schedule yearly --keep 3x10y")?;
        ask(cluster, "n3", "snapshot schedule ill --keep 2x1s")?;
        ask(cluster, "n3", "demote ill")?;
        ask(cluster, "n3", "snapshot schedule vol0,wal --keep 2x1s")?;
        for (words, why) in [
            ("vol0 --keep 3x1h", "vol0,wal have one schedule"),
            ("yearly --keep 300x1h", "may keep 240"),
            ("yearly --keep 3x1h --freeze", "no service uses"),
        ] {
            let words = format!("snapshot schedule {words}");
            refused(&cluster.cli("n3", &words.split(' ').collect::<Vec<_>>())?, &[why])?;
        }
        wait_kept(cluster, "n3", 2, "")?;
        let once = wait_for("the first snapshot", LIMIT, || {
            Some(scheduled(cluster, "n3", "yearly")?).filter(|all| !all.is_empty()).context("there is none")
        })?;

        let leader = wait_for("a leader that reports the demoted volume", LIMIT, || {
            let leader = cluster.status_of("n3")?.more["leader"].as_str().context("no leader")?.to_owned();
            let is_told = |event: &Value| event["kind"] == "schedule_failed" && event["volume"] == "ill";
            ensure!(cluster.events(&leader)?.iter().any(is_told), "no event");
            Ok(leader)
        })?;
        ask(cluster, "n1", "promote ill")?;
        cluster.wait_volumes_in_sync("n3", &["vol0", "wal", "yearly", "ill"], LIMIT)?;
        cluster.kill(&leader)?;
        let other = if leader == "n3" { "n1" } else { "n3" };
        let last = wait_kept(cluster, other, 2, "")?;
        wait_kept(cluster, other, 2, &last)?;
        let now = scheduled(cluster, other, "yearly")?;
        ensure!(now == once && now.len() == 1, "the period had {once:?}, and has {now:?}");
        ensure!(ask(cluster, other, "snapshot list vol0")?.contains("vol0@by-hand"));
        cluster.restart(&leader)?;

        cluster.wait_volumes_in_sync(other, &["vol0", "wal"], LIMIT)?;
        let last = wait_kept(cluster, other, 2, "")?;
        ask(cluster, other, "volume set wal --snapshot-space none --yes")?;
        wait_kept(cluster, other, 2, &last)?;

        let exported = ask(cluster, other, "export")?;
        let file = cluster.dir().join("cluster.toml");
        ensure!(exported.contains("[schedule.vol0]\nwith = [\"wal\"]\nkeep = \"2x1s\"\n"), "{exported}");
        ask(cluster, other, "snapshot schedule vol0,wal,ill --off")?;
        let listed = ask(cluster, other, "snapshot schedule")?;
        ensure!(listed.lines().count() == 2 && listed.contains("3x10y"), "{listed}");
        fs::write(&file, &exported)?;
        ask(cluster, other, &format!("apply {}", file.display()))?;
        ensure!(ask(cluster, other, "export")? == exported);
        ask(cluster, other, "snapshot schedule vol0,wal,ill --off")?;
        cluster.wait_volumes_in_sync(other, &["vol0", "wal", "yearly", "ill"], LIMIT)
    });
}
