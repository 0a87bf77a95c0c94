//! Labels of volumes, and the filters of `status` and `volume list`.

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::proc::refused;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use serde_json::{Value, json};

fn run(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    Ok(cluster.cli(node, &line.split(' ').collect::<Vec<_>>())?.ok()?.stdout)
}

fn json_of(cluster: &Cluster, node: &str, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&run(cluster, node, &format!("--json {line}"))?)?)
}

fn names(volumes: &Value) -> Vec<&str> {
    volumes.as_array().into_iter().flatten().filter_map(|volume| volume["name"].as_str()).collect()
}

#[test]
fn labels_select_volumes_and_outlast_a_rename_an_apply_and_a_node_that_is_away() {
    let options = ClusterOptions { neighbours: false, ..ClusterOptions::sized(4 << 20) };
    with_cluster("labels", options.in_memory(), |cluster| {
        // A new cluster takes a moment to raise its feature level.
        wait_for("a label", FAILOVER_LIMIT, || run(cluster, "n1", "volume set vol0 -l app=web,old=1"))?;
        run(cluster, "n1", "volume create db --size 4MiB --label app=shop --label com.example/tier=gold")?;
        run(cluster, "n1", "volume create wal --size 4MiB --replicas n1 --label app=shop")?;
        for _ in 0..2 {
            let told = run(cluster, "n1", "volume set vol0 --label old- --label beta --peer-timeout 3s")?;
            ensure!(told.contains("has the labels app=web,beta="), "{told}");
        }
        let long = format!("note={}", "x".repeat(1024));
        let too_much =
            cluster.cli("n1", &["volume", "set", "db", "--label", &long, "--sharing", "shared"])?;
        refused(&too_much, &["1024 bytes"])?;
        ensure!(json_of(cluster, "n1", "volume show db")?["sharing"] == "exclusive", "a part was done");
        refused(
            &cluster.cli("n1", &["volume", "create", "no", "--size", "4MiB", "-l", &long])?,
            &["1024 bytes"],
        )?;
        let both = cluster.cli("n1", &["volume", "set", "db", "-l", "app=web", "--remove-label", "app"])?;
        refused(&both, &["both set and removed"])?;
        refused(&cluster.cli("n1", &["status", "no"])?, &["no volume is named 'no'"])?;

        for (filter, wanted) in [
            ("--label app=shop", &["db", "wal"][..]),
            ("-l app=shop,!com.example/tier", &["wal"]),
            ("v* d?", &["db", "vol0"]),
            ("w* --trouble", &["wal"]),
            ("d* -l app!=shop", &[]),
        ] {
            let list = json_of(cluster, "n1", &format!("volume list {filter}"))?;
            let status = json_of(cluster, "n1", &format!("status {filter}"))?;
            ensure!(names(&list) == wanted && names(&status["volumes"]) == wanted, "{filter}: {list}");
        }
        let text = run(cluster, "n1", "status -l beta")?;
        ensure!(text.contains("labels: app=web,beta=\n") && !text.contains("\nvolume db"), "{text}");

        run(cluster, "n1", "volume rename wal --to log")?;
        let file = cluster.dir().join("cluster.toml");
        let exported = run(cluster, "n1", "export")?;
        let added = "[volume.new]\nsize = \"4MiB\"\nlabels = { com.example.n = 7 }\n";
        std::fs::write(&file, exported + added)?;
        run(cluster, "n1", "volume set db --remove-label com.example/tier --label stray=1")?;
        let apply = format!("apply {}", file.display());
        let told = run(cluster, "n1", &apply)?;
        ensure!(!told.contains("these settings already"), "{told}");
        ensure!(run(cluster, "n1", &apply)?.contains("Nothing to change"), "apply does not end");

        cluster.kill("n1")?;
        wait_for("a label without n1", FAILOVER_LIMIT, || {
            run(cluster, "n2", "volume set vol0 --label app-")
        })?;
        let list = json_of(cluster, "n2", "volume list")?;
        let labels: Value =
            list.as_array().into_iter().flatten().map(|volume| volume["labels"].clone()).collect();
        let db = json!({"app": "shop", "com.example/tier": "gold"});
        let log = json!({"app": "shop"});
        ensure!(labels == json!([db, log, {"com.example.n": "7"}, {"beta": ""}]), "{labels}");
        Ok(())
    });
}
