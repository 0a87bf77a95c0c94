//! What planning costs the leader of the largest cluster: whether it keeps its lease, and how much of a processor it
//! takes while nothing is to do. All nodes run on this machine, and half of them have replicas.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::usage::cpu_time;
use blkrepl_tests::{Cluster, ClusterOptions, status};
use serde_json::{Value, json};

use super::ScaleOptions;
use super::bed::{Bed, PRIMARY};
use super::report::Report;
use super::volumes::{IDLE, LIMIT, REST};

/// The data nodes and the volumes. With its witness, the cluster has the most nodes and volumes that it may have.
const LARGEST: (usize, usize) = (63, 4096);
const QUICK: (usize, usize) = (5, 10);
/// The time between two looks at the leader.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let (nodes, volumes) = if options.quick { QUICK } else { LARGEST };
    let volumes = options.volumes.last().copied().unwrap_or(volumes);
    let mut bed = Bed::start_as(&options.dir, ClusterOptions::with_data_nodes(1 << 20, nodes as u64))?;
    let cluster = &bed.cluster;
    cluster.wait_formed()?;
    let pair =
        |number: usize| [number, number + 1].map(|at| format!("n{}", 1 + at % nodes.div_ceil(2))).join(",");
    let begun = Instant::now();
    cluster.create_many_on(0..volumes, 1 << 20, pair)?;
    report.number(&format!("{volumes} volumes are created"), begun.elapsed().as_secs_f64(), "s");
    cluster.wait_all_in_sync(PRIMARY, volumes, LIMIT)?;
    let leader = cluster.status_of(PRIMARY)?.more["leader"].as_str().context("no leader")?.to_owned();

    let (rest, idle) = if options.quick { (IDLE / 5, IDLE / 5) } else { (REST, 6 * IDLE) };
    std::thread::sleep(rest);
    let before = cpu_time(cluster.process(&leader)?)?;
    std::thread::sleep(idle);
    let used = cpu_time(cluster.process(&leader)?)?.saturating_sub(before);
    report.number("the idle leader", 100.0 * used.div_duration_f64(idle), "% of a processor");

    for line in ["rebalance --dry-run", "node empty n2", "rebalance --primaries"] {
        watch(cluster, &leader, line, report)?;
    }
    // A clean stop of thousands of volumes takes longer than the harness waits.
    let all = Vec::from_iter(cluster.nodes()?.into_iter().map(|node| node.name));
    bed.cluster.kill_at_once(&all)?;
    bed.stop()
}

/// Types a command on the leader, and looks at that node until the command has ended.
fn watch(cluster: &Cluster, leader: &str, line: &str, report: &mut Report) -> Result<()> {
    let socket = cluster.node(leader)?.admin;
    let begun = Instant::now();
    let mut without_lease = 0u32;
    let mut longest = Duration::ZERO;
    std::thread::scope(|scope| {
        let command =
            scope.spawn(|| cluster.cli_within(leader, &Vec::from_iter(line.split(' ')), LIMIT)?.ok());
        while !command.is_finished() {
            let asked = Instant::now();
            without_lease += u32::from(!has_lease(&socket)?);
            longest = longest.max(asked.elapsed());
            std::thread::sleep(LOOK_INTERVAL);
        }
        command.join().map_err(|_| anyhow!("the command's thread has panicked"))?
    })?;
    report.number(line, begun.elapsed().as_secs_f64(), "s");
    report.number(&format!("{line}: the leader's slowest answer"), longest.as_secs_f64() * 1e3, "ms");
    report.number(&format!("{line}: the leader without its lease"), without_lease.into(), "looks");
    ensure!(cluster.status_of(leader)?.more["leader"] == leader, "another node leads after `{line}`");
    Ok(())
}

fn has_lease(socket: &Path) -> Result<bool> {
    Ok(status::ask::<Value>(socket, &json!({"op": "hello"}))?["has_quorum"] == true)
}
