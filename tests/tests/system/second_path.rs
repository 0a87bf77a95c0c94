//! Nodes on two networks: either network may die without a failover or a resync.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::{Fleet, VOLUME, with_fleet};
use blkrepl_tests::mount::{self, Mount};
use blkrepl_tests::netns::{self, Bridge, Network};
use blkrepl_tests::plan::NodePlan;
use blkrepl_tests::postgres::{self, Postgres};
use blkrepl_tests::proc::{self, Finished, Proc, refused, run, run_ok};
use blkrepl_tests::report::{measured, skipped};
use blkrepl_tests::status::Status;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, depth, scenario};
use rustix::process::Signal;
use serde_json::Value;

const NAME: &str = "second_path";
const LIMIT: Duration = Duration::from_secs(120);
/// How long a network stays dead. Longer than the lease and the peer timeout.
const CUT: Duration = Duration::from_secs(5);
const HTTP: &str = "127.0.0.1:7300";

/// Waits until there are `count` routes, and each has these states and uses the preferred path unless that is down.
fn wait_routes(status: impl Fn() -> Result<Status>, count: usize, states: [&str; 2]) -> Result<()> {
    wait_for(&format!("paths that are {states:?}"), LIMIT, || {
        let nodes = status()?.nodes;
        let routes: Vec<&Value> =
            nodes.iter().filter_map(|node| node["routes"].as_array()).flatten().collect();
        let fits = |route: &&Value| {
            route["preferred"]["state"] == states[0]
                && route["fallback"]["state"] == states[1]
                && route["uses_fallback"] == (states[0] == "down")
        };
        ensure!(routes.len() == count && routes.iter().all(fits), "{routes:?}");
        Ok(())
    })
}

/// Waits until the sessions between n1 and n2, one for each of the three volumes, are on this network.
fn wait_sessions(cluster: &Cluster, bridge: &Bridge, network: Network) -> Result<()> {
    let status = cluster.status_of("n1")?;
    let port =
        status.nodes[1]["peer"].as_str().and_then(|peer| peer.rsplit(':').next()).context("no port")?;
    let wanted = format!("{}:{port}", network.addr(2));
    wait_for("the sessions to move", LIMIT, || {
        // Probes have sent no data.
        let list = ["-HtiO", "state", "established", "dst", &wanted];
        let all = bridge.host(1).within(|| run_ok("ss", &list, LIMIT))?.stdout;
        ensure!(all.matches("bytes_sent").count() == 3, "{all}");
        Ok(())
    })
}

/// Waits until the output of `health --json` has the finding about a dead path, or lacks it.
fn wait_finding(health: impl Fn() -> Result<Finished>, is_wanted: bool) -> Result<()> {
    wait_for("the finding", LIMIT, || {
        let text = health()?.stdout;
        ensure!(text.contains("\"findings\"") && text.contains("\"path_down\"") == is_wanted, "{text}");
        Ok(())
    })
}

fn metrics(bridge: &Bridge) -> Result<String> {
    let mut stream = bridge.host(1).within(|| Ok(TcpStream::connect(HTTP)?))?;
    let mut text = String::new();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut text)?;
    Ok(text)
}

/// Each volume's epoch, which every failover and every change of the in-sync set raises.
fn epochs(cluster: &Cluster) -> Result<Vec<u64>> {
    Ok(cluster.status_of("n1")?.volumes.iter().map(|volume| volume.epoch).collect())
}

fn count_events(cluster: &Cluster, kind: &str) -> Result<usize> {
    let events = [cluster.events("n1")?, cluster.events("n2")?].concat();
    Ok(events.iter().filter(|event| event["kind"] == kind).count())
}

/// Gives each node of a running cluster its second address, as docs/how-to/second-path.md says.
fn add_second_addresses(cluster: &mut Cluster) -> Result<()> {
    ensure!(!cluster.cli("n1", &["status"])?.ok()?.stdout.contains("PATHS"), "paths with one address");
    for (host, node) in (1..).zip(cluster.nodes()?) {
        let keys = format!("[listen]\nsecond = \"{}\"\nhttp = \"{HTTP}\"", Network::Second.addr(host));
        fs::write(&node.config, fs::read_to_string(&node.config)?.replace("[listen]", &keys))?;
        cluster.stop_node(&node.name)?;
        cluster.restart(&node.name)?;
        wait_for("the second address", LIMIT, || {
            let own = &cluster.status_of(&node.name)?.nodes[usize::from(host) - 1];
            ensure!(own["second"] == Network::Second.addr(host).to_string(), "{own}");
            Ok(())
        })?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
    }
    Ok(())
}

/// What an operator sees while the preferred network is dead.
fn is_shown(cluster: &Cluster, bridge: &Bridge) -> Result<()> {
    let text = cluster.cli("n1", &["status"])?.ok()?.stdout;
    let row = text.lines().find(|line| line.starts_with("n2") && line.contains("replication"));
    ensure!(row.is_some_and(|row| row.contains("down from n1") && row.ends_with("up; used by n1")), "{text}");
    let check = cluster.cli("n1", &["check"])?;
    ensure!(check.code() == 1 && check.stdout.contains("path"), "{}", check.text());
    wait_finding(|| cluster.cli("n1", &["health", "--json"]), true)?;
    let text = metrics(bridge)?;
    for (metric, path, value) in
        [("up", "preferred", 0.0), ("up", "fallback", 1.0), ("in_use", "fallback", 1.0)]
    {
        let labels = format!("peer=\"n2\",carries=\"replication\",path=\"{path}\"");
        let line =
            text.lines().find(|l| l.starts_with(&format!("blkrepl_path_{metric}{{")) && l.contains(&labels));
        let found = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        ensure!(found == Some(value), "{metric} of the {path} path: {line:?}");
    }
    let text = cluster.cli("n1", &["doctor"])?.stdout;
    ensure!(text.contains("only its other address is left") && !text.contains("which runs"), "{text}");
    Ok(())
}

/// Runs `step`, and reports the longest time between two transactions of pgbench meanwhile.
fn measure(server: &Postgres, what: &str, step: impl FnOnce() -> Result<()>) -> Result<()> {
    let since = server.query("SELECT coalesce(max(mtime), localtimestamp) FROM pgbench_history")?;
    step()?;
    let end = server.query("SELECT localtimestamp")?;
    wait_for("a later transaction", LIMIT, || {
        ensure!(server.query(&format!("SELECT max(mtime) > '{end}' FROM pgbench_history"))? == "t", "none");
        Ok(())
    })?;
    let longest = server.query(&format!(
        "SELECT round(1000 * extract(epoch FROM max(gap))) FROM (SELECT mtime - lag(mtime) OVER (ORDER BY mtime) \
         AS gap FROM pgbench_history WHERE mtime >= '{since}') AS gaps"
    ))?;
    measured(NAME, &format!("{what}: the longest pause of pgbench is {longest} ms"));
    Ok(())
}

fn cut_each_network(cluster: &Cluster, bridge: &Bridge, server: &Postgres) -> Result<()> {
    // Each node has a route to each other one, and n1 has one more for replication.
    let routes = |states| wait_routes(|| cluster.status_of("n1"), 7, states);
    for (network, name, states) in
        [(Network::Second, "fallback", ["up", "down"]), (Network::First, "preferred", ["down", "up"])]
    {
        measure(server, &format!("the {name} network dies"), || {
            bridge.set_switch(network, false)?;
            std::thread::sleep(CUT);
            routes(states)
        })?;
        if network == Network::First {
            wait_sessions(cluster, bridge, Network::Second)?;
            is_shown(cluster, bridge)?;
        }
        measure(server, &format!("the {name} network returns"), || {
            bridge.set_switch(network, true)?;
            routes(["up", "up"])?;
            wait_finding(|| cluster.cli("n1", &["health", "--json"]), false)?;
            wait_sessions(cluster, bridge, Network::First)
        })?;
    }
    Ok(())
}

/// With `BLKREPL_ROUNDS` the cluster has the default timing, which needs a machine that is not busy.
#[test]
fn either_network_dies_under_pgbench_without_a_failover_or_a_resync() {
    let why = netns::unavailable().or_else(mount::unavailable).or_else(postgres::unavailable);
    if let Some(reason) = why.or_else(|| proc::missing(&["ss"])) {
        return skipped(NAME, &reason);
    }
    // Each further cut doubles the time for which a returning path is left unused.
    let rounds = depth::rounds(1).min(3);
    let options = ClusterOptions::sized(256 << 20).in_memory();
    let options = if rounds > 1 { options } else { options.long_lease() };
    let bridge = Bridge::with_two_networks(3).unwrap();
    let prepare = || Cluster::prepare_wired(options, |plans| NodePlan::on_hosts(plans, &bridge));
    scenario(NAME, prepare, |cluster| {
        cluster.start_all()?;
        if rounds == 1 {
            cluster.set_peer_timeout(Duration::from_secs(4))?;
        }
        add_second_addresses(cluster)?;
        wait_routes(|| cluster.status_of("n1"), 7, ["up", "up"])?;

        let scratch = cluster.dir().join("fs");
        fs::create_dir(&scratch)?;
        run(Command::new("chmod").arg("755").args([cluster.dir(), &scratch]), LIMIT)?.ok()?;
        let primary = cluster.volume_status()?.primary.context("no primary")?;
        let mut disk = Mount::attach(&scratch, cluster.node(&primary)?.unix()?)?;
        disk.format()?;
        disk.mount(&scratch.join("mnt"))?;
        Postgres::init(&scratch.join("mnt/pg"))?;
        let server = Postgres::start(&scratch.join("mnt/pg"), &scratch.join("run"))?;
        run(server.client("pgbench").args(["-i", "-q", "postgres"]), LIMIT)?.ok()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        let before = (epochs(cluster)?, count_events(cluster, "resync_started")?);

        let mut command = server.client("pgbench");
        command.args(["-n", "-c", "2", "-R", "100", "-T", "3600", "postgres"]);
        let mut pgbench = Proc::spawn("pgbench", &mut command, &scratch.join("pgbench.log"))?;
        (0..rounds).try_for_each(|_| cut_each_network(cluster, &bridge, &server))?;
        ensure!(pgbench.exited()?.is_none(), "pgbench has ended: {}", pgbench.output());
        pgbench.end(Signal::TERM, LIMIT)?;

        let after = (epochs(cluster)?, count_events(cluster, "resync_started")?);
        ensure!(before == after, "epochs and resyncs were {before:?}, and are {after:?}");
        ensure!(
            count_events(cluster, "path_down")? > 0 && count_events(cluster, "path_up")? > 0,
            "no events"
        );
        server.check_pgbench()?;
        server.stop()?;
        disk.detach()?;
        cluster.wait_in_sync(SYNC_LIMIT)?;
        cluster.compare_replicas()
    });
}

fn join(fleet: &mut Fleet, node: &str, kind: &[&str], flags: &[&str]) -> Result<()> {
    let add = [&["node", "add", node], kind].concat();
    let token = wait_for("a token", FAILOVER_LIMIT, || fleet.ask("db1", &add)?.ok())?.stdout;
    fleet.set_up(node, &[&["join", token.trim()], flags].concat())?.ok()?;
    fleet.serve(node)?;
    fleet.wait_part(node)
}

/// The data nodes prefer a link of their own, which the witness is not on.
#[test]
fn nodes_are_set_up_with_two_addresses_and_start_without_the_preferred_one() {
    let name = "second_path_set_up";
    if let Some(reason) = netns::unavailable() {
        return skipped(name, &reason);
    }
    with_fleet(name, |fleet| {
        let bridge = Bridge::with_two_networks(3)?;
        bridge.drop_address(3, Network::First)?;
        fleet.bridge = Some(bridge);
        fleet.elsewhere = Some(("wit3", "10.84.0.3"));
        let init = |second| fleet.set_up("db1", &["init", "--name", "db1", "--second", second]);
        refused(&init("10.84.0.2")?, &["no address of this machine", "--second"])?;
        refused(&init("10.83.0.1")?, &["is the first address"])?;
        init("10.84.0.1")?.ok()?;
        fleet.serve("db1")?;
        wait_for("the second address", FAILOVER_LIMIT, || {
            ensure!(
                fleet.status("db1")?.nodes.first().is_some_and(|db1| db1["second"] == "10.84.0.1"),
                "not yet"
            );
            Ok(())
        })?;
        join(fleet, "db2", &[], &["--second", "10.84.0.2"])?;
        join(fleet, "wit3", &["--vote-only"], &[])?;
        let create = ["volume", "create", VOLUME, "--size", "16MiB"];
        wait_for("a volume", FAILOVER_LIMIT, || fleet.ask("db1", &create)?.ok())?;
        fleet.wait_whole("db1")?;

        // That the witness is on one network only is no finding.
        wait_for("the witness to find its path", LIMIT, || {
            let routes = &fleet.status("db1")?.nodes[2]["routes"];
            ensure!(routes[0]["preferred"]["state"] == "down", "{routes}");
            Ok(())
        })?;
        wait_finding(|| fleet.ask("db1", &["health", "--json"]), false)?;

        fleet.end("db2", Signal::KILL)?;
        fleet.bridge.as_ref().context("no bridge")?.drop_address(2, Network::First)?;
        fleet.serve("db2")?;
        wait_routes(|| fleet.status("db1"), 5, ["down", "up"])?;
        wait_for("db2 to be back", SYNC_LIMIT, || {
            ensure!(fleet.wait_whole("db1")?.nodes[1]["boot"] == 2, "not registered yet");
            Ok(())
        })?;

        // A client with a certificate reaches the primary at its second address, which the node's certificate names.
        let keys = fleet.home("keys").display().to_string();
        fleet.ask("db1", &["client", "add", "app", "--volume", VOLUME, "--dir", &keys])?.ok()?;
        fleet.ask("db1", &["move", VOLUME, "--to", "db2"])?.ok()?;
        let uri = format!("nbds://10.84.0.2/{VOLUME}?tls-certificates={keys}");
        let client = fleet.bridge.as_ref().context("no bridge")?.host(3);
        wait_for("a client", FAILOVER_LIMIT, || client.within(|| Ok(Link::connect(&uri, LIMIT).map(drop)?)))
    });
}
