//! Clusters drawn at random: `check` says OK exactly if everything goes on whichever node is killed.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::report::{skipped, step};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, depth, scenario};
use serde_json::Value;

use super::{LIMIT, ask, create_service, items, json, must, no_services, prepare};

const LEASE_MS: u64 = 2000;
/// How long after the end of the leases a cluster is watched that is not expected to recover. A service needs 5 s.
const WATCHED: Duration = Duration::from_secs(8);

#[derive(Debug)]
struct Draw {
    data_nodes: u64,
    witness: bool,
    /// The replicas of the volumes v0, v1 and so on.
    volumes: Vec<Vec<String>>,
    /// The nodes that have `[services]`.
    hosts: Vec<String>,
    /// The number of services. The first uses v0.
    services: u64,
    /// The host on which the first service cannot start.
    barred: Option<String>,
    drained: Option<String>,
}

impl Draw {
    fn new(random: &mut Random) -> Self {
        let data_nodes = 2 + random.below(2);
        // Some of the data nodes, beginning with any; rarely only one.
        let some = |random: &mut Random| -> Vec<String> {
            let count = if random.chance(1, 6) { 1 } else { 2 + random.below(data_nodes - 1) };
            let first = random.below(data_nodes);
            (first..first + count).map(|at| format!("n{}", at % data_nodes + 1)).collect()
        };
        let volumes = (0..=random.below(2)).map(|_| some(random)).collect();
        let hosts = some(random);
        let services = random.below(3);
        let barred = (services > 0 && hosts.len() > 1 && random.chance(1, 3)).then(|| hosts[0].clone());
        let drained = random.chance(1, 3).then(|| format!("n{}", 1 + random.below(data_nodes)));
        Self { data_nodes, witness: random.chance(2, 3), volumes, hosts, services, barred, drained }
    }

    /// Three nodes, and two copies of each volume.
    fn is_usual(&self) -> bool {
        self.data_nodes + u64::from(self.witness) == 3 && self.volumes.iter().all(|on| on.len() > 1)
    }

    fn set_up(&self, cluster: &mut Cluster) -> Result<()> {
        cluster.start_all()?;
        for (number, on) in self.volumes.iter().enumerate() {
            let on: Vec<&str> = on.iter().map(String::as_str).collect();
            cluster.create_volume(&format!("v{number}"), 1 << 20, &on)?;
        }
        if let Some(node) = &self.barred {
            fs::write(cluster.dir().join(format!("s0.{node}")), "")?;
        }
        for number in 0..self.services {
            let name = format!("s{number}");
            let volume = if number == 0 { "volume = 'v0'\nmap = false" } else { "" };
            let start = format!("['exec:test ! -e $DIR/{name}.$BLKREPL_NODE', 'daemon:exec sleep 900']");
            create_service(cluster, &name, &format!("restarts = 0\nstart = {start}\n{volume}"))?;
            // The move waits until the host offers to run services. The service starts on the last of them.
            for host in self.hosts.iter().rev() {
                must(cluster, "n1", &format!("service move {name} --to {host}"))?;
            }
            must(cluster, "n1", &format!("service start {name} --no-wait"))?;
        }
        at_rest(cluster)?;
        if let Some(node) = &self.drained {
            // It fails if something has to stay on the node, which is drained all the same.
            ask(cluster, "n1", &format!("node drain {node} --force"))?;
        }
        let status = at_rest(cluster)?;
        let failures = items(&status["services"][0]["failures"]);
        let barred: Vec<_> =
            failures.filter(|on| on["barred"] == true).filter_map(|on| on["node"].as_str()).collect();
        let drained = items(&status["nodes"]).find(|node| node["duty"] == "drained");
        ensure!(barred == Vec::from_iter(self.barred.as_deref()), "barred are {barred:?}");
        ensure!(drained.and_then(|node| node["name"].as_str()) == self.drained.as_deref(), "{drained:?}");
        Ok(())
    }
}

/// Fails unless every volume is served and every service runs, all without the node `dead`. Reads no finding.
fn goes_on(status: &Value, dead: &str) -> Result<()> {
    for volume in items(&status["volumes"]) {
        ensure!(volume["serving"] == true && volume["primary"] != dead, "{volume}");
    }
    for service in items(&status["services"]) {
        ensure!(
            service["state"] == "running" && service["node"] != dead && service["reason"].is_null(),
            "{service}"
        );
    }
    Ok(())
}

/// Waits until all nodes are up, everything runs, and every replica is in sync; the status.
fn at_rest(cluster: &Cluster) -> Result<Value> {
    wait_for("a cluster at rest", LIMIT, || {
        let status = json(cluster, "n1", "status")?;
        goes_on(&status, "")?;
        ensure!(
            items(&status["nodes"]).all(|node| node["reachable"] == true) && status["leader"].is_string()
        );
        for volume in items(&status["volumes"]) {
            let is_whole = |replica: &Value| replica["state"] == "in_sync" && replica["resync"].is_null();
            ensure!(volume["degraded"] == false && items(&volume["replicas"]).all(is_whole), "{volume}");
        }
        // A node that has just started has no lease yet, and offers to run services a moment later.
        let findings = status["health"]["findings"].to_string();
        ensure!(!findings.contains("no_takeover") && !findings.contains("gets no lease"), "{findings}");
        Ok(status)
    })
}

/// Kills a node, and tells whether everything goes on. `is_expected` only decides how long that is waited for.
fn survives(cluster: &mut Cluster, dead: &str, is_expected: bool) -> Result<bool> {
    let asked = if dead == "n1" { "n2" } else { "n1" };
    cluster.kill(dead)?;
    // Without a quorum, volumes are still served until the leases end.
    std::thread::sleep(Duration::from_millis(LEASE_MS + 500));
    let limit = if is_expected { LIMIT } else { WATCHED };
    let went_on = wait_for("everything to go on", limit, || goes_on(&json(cluster, asked, "status")?, dead));
    let went_on = if is_expected { went_on.map(|()| true)? } else { went_on.is_ok() };
    cluster.restart(dead)?;
    Ok(went_on)
}

/// Returns what `check` has said of the cluster: true for OK.
fn play(name: &str, draw: &Draw) -> bool {
    step(name, &format!("{draw:?}"));
    let mut said_ok = false;
    let make = || prepare(draw.data_nodes, draw.witness, &draw.hosts, LEASE_MS);
    scenario(name, make, |cluster| {
        draw.set_up(cluster)?;
        let check = ask(cluster, "n2", "check --timeout 40")?;
        let mut fatal = Vec::new();
        for node in cluster.nodes()? {
            let status = at_rest(cluster)?;
            let loss = status["health"]["if_it_dies"].get(&node.name).context("there is no forecast")?;
            let is_harmless = *loss == serde_json::json!({"quorum": false, "volumes": [], "services": {}});
            let went_on = survives(cluster, &node.name, is_harmless)?;
            ensure!(went_on == is_harmless, "everything went on without {}, against {loss}", node.name);
            if draw.services > 0 && draw.hosts.contains(&node.name) {
                create_service(cluster, "probe", "start = 'exec:true'")?;
                must(cluster, "n1", &format!("service move probe --to {}", node.name))?;
                must(cluster, "n1", "service delete probe")?;
            }
            fatal.extend((!went_on).then_some(node.name));
        }
        said_ok = check.code() == 0;
        step(name, &format!("fatal: {fatal:?}; {}", check.stdout.trim()));
        ensure!(check.code() == i32::from(!fatal.is_empty()), "fatal are {fatal:?}, after {}", check.text());
        at_rest(cluster).map(drop)
    });
    said_ok
}

/// Plays the first draw that `is_wanted`, for which `check` has to say `is_ok`. Further rounds play any draw.
fn play_rounds(name: &str, is_ok: bool, is_wanted: impl Fn(&Draw) -> bool) {
    if let Some(reason) = no_services() {
        return skipped(name, reason);
    }
    let mut random = Random::new(2 * depth::seed() + u64::from(is_ok));
    let mut draws = std::iter::repeat_with(|| Draw::new(&mut random));
    let first = draws.find(|draw| draw.is_usual() && is_wanted(draw)).expect("an endless sequence");
    assert_eq!(play(name, &first), is_ok);
    for (_, draw) in (1..depth::rounds(1)).zip(draws) {
        play(name, &draw);
    }
}

#[test]
fn a_cluster_that_is_ok_outlives_each_node() {
    play_rounds("health_ok", true, |draw| {
        draw.services > 0 && draw.hosts.len() > 1 && draw.barred.is_none() && draw.drained.is_some()
    });
}

#[test]
fn a_cluster_that_is_not_ok_fails_with_some_node() {
    play_rounds("health_not_ok", false, |draw| draw.hosts.len() == 2 && draw.barred.is_some());
}
