//! What `/metrics` and the traffic in `status` say of known requests, and the size of it all with 50 volumes.

use std::fs;
use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::client::{Link, Request};
use blkrepl_tests::proc::{self, run_ok};
use blkrepl_tests::report::{human, measured, skipped_part};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, scenario};

use super::{LIMIT, calm, get, must, start_with_http, use_volume};

const NAME: &str = "monitoring_metrics";
/// Most series of a node with 50 volumes, all in use.
const SERIES_MAX: usize = 5000;
/// No node dies here, so a busy machine may take its time.
const TIMING: &str = "[timing]\nlease_ms = 60000\nrenew_ms = 5000\nheartbeat_ms = 500\n\
                      election_min_ms = 3000\nelection_max_ms = 4000\n";

/// The sum of the series of a metric that have these labels, which are written without quotes.
fn sum(text: &str, name: &str, labels: &str) -> Option<f64> {
    let start = format!("blkrepl_{name}{{");
    let values = text.lines().filter_map(|line| {
        let (all, value) = line.strip_prefix(&start)?.split_once("} ")?;
        let all = all.replace('"', "");
        let is_meant = labels.split_whitespace().all(|label| all.split(',').any(|has| has == label));
        if is_meant { value.parse::<f64>().ok() } else { None }
    });
    values.reduce(|a, b| a + b)
}

/// Waits for a scrape in which all of these have their values.
pub(super) fn expect(node: SocketAddr, wanted: &[(&str, &str, Option<u32>)]) -> Result<String> {
    wait_for("the metrics", LIMIT, || {
        let text = get(node, "/metrics")?;
        for (name, labels, value) in wanted {
            let found = sum(&text, name, labels);
            ensure!(found == value.map(f64::from), "{name} {labels} is {found:?}, not {value:?}");
        }
        Ok(text)
    })
}

#[test]
fn the_metrics_count_what_clients_did_and_stay_small_with_50_volumes() {
    scenario(
        NAME,
        || Cluster::prepare(ClusterOptions { lease_ms: None, neighbours: false, ..calm() }),
        |cluster| {
            for node in cluster.nodes()? {
                fs::write(&node.config, fs::read_to_string(&node.config)? + TIMING)?;
            }
            let nodes = start_with_http(cluster)?;
            must(cluster, "n1", "volume set vol0 --peer-timeout 10000")?;
            known_requests(cluster, &nodes)?;
            a_resync(cluster, &nodes)?;
            fifty_volumes(cluster, &nodes)
        },
    );
}

fn known_requests(cluster: &Cluster, nodes: &[SocketAddr]) -> Result<()> {
    use_volume(cluster)?;
    let mut link = Link::connect(cluster.node("n1")?.unix()?, LIMIT)?;
    link.call(&Request::Trim { offset: 1 << 20, len: 4096 })?;
    let primary = expect(
        nodes[0],
        &[
            ("volume_serving", "node=n1 volume=vol0", Some(1)),
            ("storage_usable", "node=n1 kind=dir", Some(1)),
            ("request_duration_seconds_count", "op=write", Some(9)),
            ("request_duration_seconds_bucket", "op=flush le=+Inf", Some(1)),
            ("request_duration_seconds_count", "op=read", Some(1)),
            ("written_bytes_total", "", Some(8 * 4096)),
            ("read_bytes_total", "", Some(8192)),
            ("stage_duration_seconds_count", "stage=disk op=write", Some(9)),
            ("stage_duration_seconds_count", "stage=round_trip op=write", Some(9)),
            ("stage_duration_seconds_count", "stage=secondary", Some(0)),
            ("held_requests", "", Some(0)),
            ("nbd_connections", "", Some(1)),
            ("events_total", "kind=started", Some(1)),
        ],
    )?;
    let secondary = expect(
        nodes[1],
        &[
            ("volume_serving", "node=n2", Some(0)),
            ("replica_state", "state=in_sync", Some(1)),
            ("replica_stage_operations_total", "stage=secondary op=write", Some(9)),
            ("request_duration_seconds_count", "", None),
        ],
    )?;
    expect(nodes[2], &[("volume_replicas_in_sync", "node=n3", Some(2)), ("replica_healthy", "", None)])?;

    // Each stage lies within the next.
    let stage = |text, stage| sum(text, "replica_stage_seconds_total", &format!("stage={stage} op=write"));
    let client = sum(&primary, "request_duration_seconds_sum", "op=write");
    let times =
        [stage(&secondary, "disk"), stage(&secondary, "secondary"), stage(&primary, "round_trip"), client];
    ensure!(times[0] > Some(0.0) && times.is_sorted(), "{times:?}");

    wait_for("the traffic in the witness's status", LIMIT, || {
        let status = cluster.status_of("n3")?;
        let traffic = status.volume("vol0")?.replica("n1")?.more.get("traffic").context("no traffic")?;
        let counts =
            ["reads", "writes", "flushes", "read_bytes", "written_bytes"].map(|key| traffic[key].as_u64());
        ensure!(
            counts == [1, 9, 1, 8192, 8 * 4096].map(Some) && traffic["write_us"].as_u64() > Some(0),
            "{traffic}"
        );
        Ok(())
    })
}

fn a_resync(cluster: &mut Cluster, nodes: &[SocketAddr]) -> Result<()> {
    cluster.stop_node("n2")?;
    Link::connect(cluster.node("n1")?.unix()?, LIMIT)?.write(2 << 20, &[9; 12288])?;
    // Regions that were in use when it left may count, too.
    let lag = wait_for("the lag that status has", LIMIT, || {
        let lag = sum(&get(nodes[0], "/metrics")?, "peer_lag_bytes", "peer=n2");
        let lacks = cluster.status_of("n1")?.volume("vol0")?.replica("n2")?.dirty_bytes;
        ensure!(lag >= Some(12288.0) && lag == lacks.map(|bytes| bytes as f64), "{lag:?}, {lacks:?}");
        Ok(lag)
    })?;
    expect(nodes[0], &[("peer_connected", "", Some(0)), ("resync_sent_bytes_total", "", Some(0))])?;
    cluster.start_all()?;
    let text = expect(nodes[0], &[("peer_lag_bytes", "", Some(0)), ("peer_connected", "", Some(1))])?;
    let sent = sum(&text, "resync_sent_bytes_total", "");
    ensure!(Some(12288.0) <= sent && sent <= lag, "{sent:?} bytes were sent for a lag of {lag:?}");
    expect(nodes[1], &[("node_starts_total", "", Some(2))]).map(drop)
}

fn fifty_volumes(cluster: &Cluster, nodes: &[SocketAddr]) -> Result<()> {
    let names: Vec<String> = (1..50).map(|n| format!("vol{n}")).collect();
    names.iter().try_for_each(|name| cluster.create_volume(name, 1 << 20, &["n1", "n2"]))?;
    cluster.wait_volumes_in_sync("n1", &names.iter().map(String::as_str).collect::<Vec<_>>(), LIMIT)?;
    for name in &names {
        wait_for("a client", LIMIT, || {
            let mut link =
                Link::connect(&cluster.node("n1")?.unix()?.replace("/vol0?", &format!("/{name}?")), LIMIT)?;
            link.write(0, &[1; 4096])?;
            link.flush()?;
            link.read(0, 4096)
        })?;
    }
    let before = expect(nodes[0], &[("request_duration_seconds_count", "op=read", Some(50))])?;
    for (node, address) in nodes.iter().enumerate() {
        let started = Instant::now();
        let text = get(*address, "/metrics")?;
        let series = text.lines().filter(|line| !line.starts_with('#')).count();
        let size = text.len() >> 10;
        let took = human(started.elapsed());
        measured(NAME, &format!("n{} with 50 volumes: {series} series, {size} KiB, {took}", node + 1));
        ensure!(series <= SERIES_MAX, "{series} series");
        lint(cluster, &text)?;
    }
    // In whatever state: on a busy machine other nodes may answer too late.
    let line = cluster.cli("n1", &["check", "--timeout", "50"])?.stdout;
    ensure!(line.contains("| volumes=50;") && line.len() < 400, "{line}");

    must(cluster, "n1", "volume delete vol49")?;
    let after = expect(nodes[0], &[("volume_serving", "volume=vol49", None)])?;
    let [before, after] =
        [before, after].map(|text| sum(&text, "stage_duration_seconds_count", "stage=disk op=write"));
    ensure!(before > Some(50.0) && after >= before, "a counter went from {before:?} to {after:?}");
    Ok(())
}

/// promtool has nothing to say about a scrape.
pub(super) fn lint(cluster: &Cluster, text: &str) -> Result<()> {
    if let Some(reason) = proc::missing(&["promtool"]) {
        skipped_part(NAME, &reason);
        return Ok(());
    }
    let file = cluster.dir().join("metrics.txt");
    fs::write(&file, text)?;
    let said =
        run_ok("sh", &["-c", "promtool check metrics <\"$0\"", &file.to_string_lossy()], LIMIT)?.text();
    ensure!(said.trim().is_empty(), "{said}");
    Ok(())
}
