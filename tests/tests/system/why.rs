//! `blkrepl why` says what the death of each node would do. Then the node is killed, and the cluster does just that.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::refused;
use blkrepl_tests::services::with_hosts;
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use serde_json::{Value, json};

/// Long enough that a busy machine moves nothing by itself.
const LEASE: Duration = Duration::from_millis(2500);

fn options(data_nodes: u64) -> ClusterOptions {
    let lease_ms = u64::try_from(LEASE.as_millis()).ok();
    ClusterOptions { lease_ms, ..ClusterOptions::with_data_nodes(4 << 20, data_nodes) }.in_memory()
}

fn why(cluster: &Cluster, asked: &str) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.cli(asked, &["why", "vol0", "--json"])?.ok()?.stdout)?)
}

fn of<'a>(why: &'a Value, node: &str) -> &'a Value {
    why["nodes"].as_array().into_iter().flatten().find(|n| n["node"] == node).unwrap_or(&Value::Null)
}

fn says(text: &Value, words: &str) -> Result<()> {
    ensure!(text.as_str().is_some_and(|text| text.contains(words)), "{words:?} is not in {text}");
    Ok(())
}

fn running(cluster: &Cluster) -> Result<Vec<String>> {
    let names = cluster.nodes()?.into_iter().map(|node| node.name);
    Ok(names.filter(|name| cluster.runs(name).unwrap_or(false)).collect())
}

/// What all nodes that run agree on, while the volume is served.
fn forecast(cluster: &Cluster) -> Result<Value> {
    wait_for("one answer of all nodes", FAILOVER_LIMIT, || {
        let running = running(cluster)?;
        let all = running.iter().map(|node| why(cluster, node)).collect::<Result<Vec<_>>>()?;
        ensure!(all.iter().all(|one| one["served"] == true && one["nodes"] == all[0]["nodes"]), "{all:#?}");
        for node in &running {
            let outcome = &of(&all[0], node)["if_it_dies"];
            ensure!(outcome.is_object(), "{node} is taken for dead");
        }
        Ok(all[0].clone())
    })
}

/// Kills a node, and waits until `status` and a client find what was foretold. Gives that.
fn dies_as_foretold(cluster: &mut Cluster, victim: &str) -> Result<Value> {
    let told = of(&forecast(cluster)?, victim)["if_it_dies"].clone();
    cluster.kill(victim)?;
    // Whatever is served after this has a lease from after the death.
    std::thread::sleep(LEASE);
    let asked = running(cluster)?.remove(0);
    wait_for(&format!("what was foretold of {victim}: {told}"), FAILOVER_LIMIT, || {
        let status = cluster.cli(&asked, &["volume", "show", "vol0", "--json"])?.ok()?;
        let is: Value = serde_json::from_str(&status.stdout)?;
        let server = if is["serving"] == true { &is["primary"] } else { &Value::Null };
        ensure!(*server == told["served_by"], "{is}");
        ensure!(is["in_sync"] == told["in_sync"] && is["degraded"] == told["degraded"], "{is}");
        if told["quorum"] == false {
            says(&is["note"], "without a majority")?;
        } else if server.is_null() {
            // The leader's own words.
            says(&is["note"], told["text"].as_str().context("no text")?.trim_start_matches("NOT served: "))?;
        }
        let now = why(cluster, &asked)?;
        ensure!(now["served"] == is["serving"] && now["quorum"] == told["quorum"], "{now}");
        Ok(())
    })?;
    if !told["served_by"].is_null() {
        connect_any(&cluster.targets()?, FAILOVER_LIMIT)?.write(0, &[7; 4096])?;
    }
    Ok(told)
}

#[test]
fn each_death_in_a_healthy_pair_and_a_second_one() {
    with_cluster("why_pair", options(2), |cluster| {
        let before = forecast(cluster)?;
        let verdicts =
            ["n1", "n2", "n3"].map(|n| json!([of(&before, n)["may_take_over"], of(&before, n)["promote"]]));
        ensure!(
            json!(verdicts) == json!([[false, "nothing"], [true, "works"], [false, "refused"]]),
            "{before}"
        );
        let text = cluster.cli("n3", &["why", "vol0", "n1"])?.ok()?.stdout;
        ensure!(text.contains("If n1 dies now: n2 takes over") && !text.contains("If n2"), "{text}");
        refused(&cluster.cli("n3", &["why", "vol"])?, &["there are: archive, vol0, wal"])?;
        refused(&cluster.cli("n3", &["why", "vol0", "n9"])?, &["there are: n1, n2, n3"])?;
        for victim in ["n1", "n1", "n3"] {
            ensure!(dies_as_foretold(cluster, victim)?["served_by"] == "n2");
            if victim != "n3" {
                cluster.restart(victim)?;
                cluster.wait_in_sync(SYNC_LIMIT)?;
            }
        }
        let without_witness = forecast(cluster)?;
        ensure!(of(&without_witness, "n1")["may_take_over"] == false, "{without_witness}");
        ensure!(dies_as_foretold(cluster, "n1")?["quorum"] == false);
        says(&why(cluster, "n2")?["reason"], "cluster recover")
    });
}

#[test]
fn each_death_with_a_failed_replica() {
    with_cluster("why_degraded", options(2), |cluster| {
        cluster.stop_node("n2")?;
        fs::remove_file(cluster.node("n2")?.data.context("no data file")?)?;
        cluster.restart("n2")?;
        cluster.wait_failed("n2", "vol0", &[])?;
        cluster.wait_removed("n1", &["vol0"], "n2", FAILOVER_LIMIT)?;
        let n2 = of(&forecast(cluster)?, "n2").clone();
        ensure!(n2["may_take_over"] == false && n2["promote"] == "refused", "{n2}");
        says(&n2["reason"], "it has failed")?;
        refused(&cluster.cli("n2", &["promote", "vol0"])?, &["--force"])?;
        for (victim, server) in [("n1", Value::Null), ("n2", json!("n1")), ("n3", json!("n1"))] {
            let told = dies_as_foretold(cluster, victim)?;
            ensure!(told["served_by"] == server && told["quorum"] == true, "{told}");
            if server.is_null() {
                says(&why(cluster, "n3")?["reason"], "no replica may take over from n1")?;
            }
            cluster.restart(victim)?;
        }
        Ok(())
    });
}

#[test]
fn a_drained_node_is_the_last_choice_and_a_demoted_volume_waits_for_an_operator() {
    with_cluster("why_three", options(3), |cluster| {
        wait_for("a drain", FAILOVER_LIMIT, || cluster.cli("n1", &["node", "drain", "n2"])?.ok())?;
        wait_for("three voters", FAILOVER_LIMIT, || says(&why(cluster, "n1")?["reason"], "3 of 3 voters"))?;
        says(&of(&forecast(cluster)?, "n2")["reason"], "drained")?;
        ensure!(dies_as_foretold(cluster, "n1")?["served_by"] == "n3");
        wait_for("a demotion", FAILOVER_LIMIT, || cluster.cli("n3", &["demote", "vol0"])?.ok())?;
        wait_for("the demotion to be explained", FAILOVER_LIMIT, || {
            let now = why(cluster, "n2")?;
            ensure!(
                of(&now, "n2")["may_take_over"] == false && of(&now, "n2")["promote"] == "works",
                "{now}"
            );
            says(&now["reason"], "demoted")
        })?;
        cluster.cli("n2", &["promote", "vol0"])?.ok().map(drop)
    });
}

#[test]
fn services_end_where_it_was_foretold() {
    with_hosts("why_services", options(2), |hosts| {
        hosts.create("db", "volume = 'vol0'\nmap = false\nstart = 'exec:true'\n")?.ok()?;
        hosts.must("create web --start exec:true --with db --after db")?;
        hosts.must("create pinned --start exec:true --on n1")?;
        hosts.must("move db --to n1")?;
        hosts.wait_on("web", "n1")?;
        hosts.wait_on("pinned", "n1")?;
        let told = of(&forecast(hosts.cluster)?, "n1")["if_it_dies"]["services"].clone();
        let told = told.as_array().context("no services")?;
        let places: Vec<Value> =
            told.iter().map(|service| json!([service["name"], service["node"]])).collect();
        ensure!(json!(places) == json!([["db", "n2"], ["pinned", null], ["web", "n2"]]), "{told:?}");
        hosts.power_off("n1")?;
        for service in told {
            let state = if service["node"].is_null() { "waiting" } else { "running" };
            let name = service["name"].as_str().context("no name")?;
            hosts.wait(name, |shown| shown["node"] == service["node"] && shown["state"] == state)?;
        }
        Ok(())
    });
}
