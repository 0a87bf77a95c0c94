//! What `status` tells operators and monitoring beside the state of replicas: who leads the cluster, and why a volume
//! is served by no node. And what a node can say and do that does not reach all others.

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario, with_cluster};
use serde_json::Value;

const SIZE: u64 = 64 << 20;

/// Runs `body` with a cluster whose node `n1` is on host 1, and so on; or says why not.
fn with_hosts(name: &str, options: ClusterOptions, body: impl FnOnce(&mut Cluster, &Bridge) -> Result<()>) {
    if let Some(reason) = netns::unavailable() {
        return skipped(name, &reason);
    }
    let hosts = options.data_nodes + u64::from(options.witness);
    let bridge = u8::try_from(hosts).map_err(Into::into).and_then(Bridge::new);
    let bridge = bridge.unwrap_or_else(|reason| panic!("{reason:#}"));
    scenario(
        name,
        || Cluster::prepare_wired(options, |plans| NodePlan::on_hosts(plans, &bridge)),
        |cluster| {
            cluster.start_all()?;
            body(cluster, &bridge)
        },
    );
}

/// The host of a node.
fn host(node: &str) -> Result<u8> {
    Ok(node.trim_start_matches('n').parse()?)
}

/// The leader by the mark at the nodes, which has to agree with the cluster's `leader` and with the table.
fn leader(cluster: &Cluster, asked: &str) -> Result<String> {
    let status = cluster.status_of(asked)?;
    let marked: Vec<&Value> =
        status.nodes.iter().filter(|n| n["leader"] == true).map(|n| &n["name"]).collect();
    let [name] = marked[..] else { bail!("{} nodes are marked as leader", marked.len()) };
    ensure!(status.more["leader"] == *name, "the leader is {}, the mark is at {name}", status.more["leader"]);
    let table = cluster.cli(asked, &["node", "list"])?.ok()?.stdout;
    let rows: Vec<&str> = table.lines().skip(1).filter(|row| row.contains("leader")).collect();
    let name = name.as_str().context("a name")?.to_owned();
    ensure!(rows.len() == 1 && rows[0].contains(&name), "{name} leads; marked in the table: {rows:?}");
    Ok(name)
}

#[test]
fn the_mark_of_the_leader_moves_with_the_role() {
    with_cluster("status_leader", ClusterOptions::sized(SIZE), |cluster| {
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let first = wait_for("a leader", FAILOVER_LIMIT, || leader(cluster, "n1"))?;
        let asked = if first == "n1" { "n2" } else { "n1" };
        ensure!(leader(cluster, asked)? == first, "the nodes name two leaders");
        cluster.kill(&first)?;
        wait_for("another leader", FAILOVER_LIMIT, || {
            let now = leader(cluster, asked)?;
            ensure!(now != first, "{first} was killed and is marked");
            Ok(())
        })?;
        cluster.restart(&first)?;
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

#[test]
fn a_volume_without_a_primary_says_why_nobody_takes_over() {
    with_cluster("status_blocked", ClusterOptions::sized(SIZE), |cluster| {
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let newest = cluster.wait_primary(FAILOVER_LIMIT)?;
        let older = cluster.secondary()?;
        cluster.kill(&older)?;
        cluster.wait_removed(&newest, &["vol0"], &older, SYNC_LIMIT)?;
        cluster.kill(&newest)?;
        cluster.restart(&older)?;
        let reason = format!("no replica can take over: {newest} is in sync");
        wait_for("the reason", FAILOVER_LIMIT, || {
            let status = cluster.status_of(&older)?;
            let note = status.volume("vol0")?.more.get("note").and_then(Value::as_str).unwrap_or_default();
            ensure!(note.starts_with(&reason) && note.contains("force"), "it says: {note}");
            let table = cluster.cli(&older, &["status"])?.ok()?.stdout;
            ensure!(table.contains(&reason), "the table does not say it: {table}");
            Ok(())
        })?;
        cluster.restart(&newest)?;
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

/// Whichever cable is out.
#[test]
fn a_volume_is_shown_as_served_by_a_node_that_does_not_reach_its_primary() {
    with_hosts("status_cut_off", ClusterOptions::sized(SIZE), |cluster, bridge| {
        let primary = cluster.volume_status()?.primary.context("a primary")?;
        let leader = wait_for("a leader", FAILOVER_LIMIT, || leader(cluster, "n1"))?;
        // Without its leader the primary would have to end.
        let mut others = ["n3", "n2", "n1"].into_iter().filter(|node| *node != primary && *node != leader);
        let asked = others.next().context("a node with neither role")?;
        bridge.cut_pair(host(asked)?, host(&primary)?)?;
        wait_for("word of a primary that others reach", FAILOVER_LIMIT, || {
            let status = cluster.status_of(asked)?;
            let node = status.nodes.iter().find(|node| node["name"] == primary.as_str());
            ensure!(node.context("the primary")?["reachable"] == false, "{asked} reaches {primary}");
            let volume = status.volume("vol0")?;
            ensure!(volume.more["serving"] == true, "{asked} says: {volume:?}");
            Ok(())
        })?;
        bridge.heal()?;
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

/// It reaches one of five voters, the leader. That one reaches them all.
#[test]
fn whoever_reaches_the_leader_alone_can_be_promoted() {
    let options = ClusterOptions {
        data_nodes: 5,
        witness: false,
        create_volume: false,
        ..ClusterOptions::with_data_nodes(SIZE, 5)
    };
    with_hosts("promote_by_leader", options, |cluster, bridge| {
        let leader = wait_for("a leader", START_LIMIT, || leader(cluster, "n1"))?;
        let others: Vec<_> =
            ["n1", "n2", "n3", "n4", "n5"].into_iter().filter(|node| *node != leader).collect();
        let asked = others[0];
        cluster.create_volume("vol0", SIZE, &[&leader, asked])?;
        cluster.wait_volumes_in_sync(asked, &["vol0"], SYNC_LIMIT)?;
        for pair in others.chunks(2) {
            bridge.cut_pair(host(pair[0])?, host(pair[1])?)?;
        }
        cluster.cli(asked, &["promote", "vol0"])?.ok()?;
        let primary = cluster.status_of(asked)?.volume("vol0")?.primary.clone();
        ensure!(primary.as_deref() == Some(asked), "primary is {primary:?}");
        bridge.heal()
    });
}

#[test]
fn a_promotion_without_a_quorum_names_who_is_missing() {
    with_cluster("promote_no_quorum", ClusterOptions::sized(SIZE), |cluster| {
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let asked = cluster.secondary()?;
        let away = [primary, cluster.witness()?];
        cluster.kill_at_once(&away)?;
        for force in [&[][..], &["--force"]] {
            wait_for("a refusal that names them", FAILOVER_LIMIT, || {
                let done = cluster.cli(&asked, &[&["promote", "vol0"], force].concat())?;
                ensure!(done.code() == 1, "exit code {}: {}", done.code(), done.text());
                let [one, other] = &away;
                for word in
                    ["without a majority of the 3 voters", &format!("{one} at"), &format!("{other} at")]
                {
                    ensure!(done.stderr.contains(word), "the refusal lacks {word:?}: {}", done.stderr);
                }
                Ok(())
            })?;
        }
        away.iter().try_for_each(|node| cluster.restart(node))?;
        cluster.wait_in_sync(SYNC_LIMIT)?;

        // Cluster managers repeat what they asked for. That succeeds only while the primary can know that it is one.
        let primary = cluster.wait_primary(FAILOVER_LIMIT)?;
        let secondary = cluster.secondary()?;
        cluster.cli(&primary, &["promote", "vol0"])?.ok()?;
        let away = [secondary, cluster.witness()?];
        cluster.kill_at_once(&away)?;
        for line in [
            "promote vol0 --force".to_owned(),
            "promote vol0".to_owned(),
            format!("move vol0 --to {primary}"),
            format!("volume resize vol0 --size {SIZE}"),
            format!("node undrain {primary}"),
        ] {
            wait_for(&format!("a refusal of `{line}`"), FAILOVER_LIMIT, || {
                let done = cluster.cli(&primary, &line.split(' ').collect::<Vec<_>>())?;
                ensure!(done.code() == 1 && done.stderr.contains("without a majority"), "{}", done.text());
                Ok(())
            })?;
        }
        away.iter().try_for_each(|node| cluster.restart(node))?;
        cluster.wait_in_sync(SYNC_LIMIT).map(drop)
    });
}

/// Each new connection would cost a TLS handshake, and monitoring asks every second.
#[test]
fn status_asks_other_nodes_over_connections_that_are_there() {
    with_cluster("status_connections", ClusterOptions::sized(SIZE), |cluster| {
        let status = cluster.status_of("n1")?;
        let control = status.nodes[1]["control"].as_str().and_then(|address| address.rsplit_once(':'));
        let port = format!(":{:04X} ", control.context("an address")?.1.parse::<u16>()?);
        // Closed ones stay listed for a minute.
        let sockets = || anyhow::Ok(std::fs::read_to_string("/proc/net/tcp")?.matches(&port).count());
        let before = sockets()?;
        (0..60).try_for_each(|_| cluster.status_of("n1").map(drop))?;
        let more = sockets()?.saturating_sub(before);
        ensure!(more < 30, "60 times `status` has made {more} sockets");
        Ok(())
    });
}

/// A node answers as soon as it has started, but no command can name its run before the leader has heard of it.
#[test]
fn a_volume_is_created_on_a_node_whose_start_the_leader_learns_late() {
    let options = ClusterOptions {
        data_nodes: 3,
        witness: false,
        create_volume: false,
        ..ClusterOptions::with_data_nodes(SIZE, 3)
    };
    with_hosts("create_after_start", options, |cluster, bridge| {
        let leader = wait_for("a leader", START_LIMIT, || leader(cluster, "n1"))?;
        let others: Vec<_> = ["n1", "n2", "n3"].into_iter().filter(|node| *node != leader).collect();
        let asked = others[0];
        let first = others[1];
        cluster.create_volume("before", SIZE, &[first])?;
        cluster.kill(first)?;
        bridge.cut_pair(host(first)?, host(&leader)?)?;
        cluster.restart(first)?;
        wait_for("an answer", START_LIMIT, || cluster.status_of(first))?;
        std::thread::scope(|scope| {
            let heal = scope.spawn(|| {
                std::thread::sleep(std::time::Duration::from_secs(1));
                bridge.heal()
            });
            cluster.cli(asked, &["volume", "create", "late", "--size", "4MiB", "--replicas", first])?.ok()?;
            heal.join().expect("healing does not panic")
        })
    });
}
