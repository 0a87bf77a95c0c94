//! What planning costs the leader of a large cluster: whether it keeps its lease, and how much of a processor it takes
//! while nothing is to do. All nodes run on this machine. The first few have all replicas, so a rebalance has the most
//! to plan. When processors are short, the leader comes first and the other voters next, as if they had machines of
//! their own.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::usage::cpu_time;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, status};
use rustix::io::Errno;
use rustix::process::{Pid, setpriority_process};
use serde_json::{Value, json};

use super::ScaleOptions;
use super::bed::{Bed, PRIMARY};
use super::report::Report;
use super::volumes::{IDLE, LIMIT, REST};

/// With its witness, such a cluster has the most nodes that it may have.
const DATA_NODES_MAX: usize = 63;
/// The data nodes and the volumes. The most nodes overload a machine with two processors, so `--volumes` asks for them.
const USUAL: (usize, usize) = (5, 4096);
const QUICK: (usize, usize) = (5, 10);
/// A job that takes longer is cancelled. Its further moves would be planned like the first ones.
const JOB_TIME_MAX: Duration = Duration::from_secs(30);
/// The niceness of the voters that do not lead.
const NICENESS: i32 = 10;
/// The time between two looks at the leader.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let (nodes, volumes) = match options.volumes.last() {
        _ if options.quick => QUICK,
        Some(volumes) => (DATA_NODES_MAX, *volumes),
        None => USUAL,
    };
    let mut bed = Bed::start_as(&options.dir, ClusterOptions::with_data_nodes(1 << 20, nodes as u64))?;
    create(&mut bed.cluster, volumes, nodes.div_ceil(12).max(3))?;
    let cluster = &bed.cluster;

    let (rest, idle) = if options.quick { (IDLE / 5, IDLE / 5) } else { (REST, 6 * IDLE) };
    std::thread::sleep(rest);
    let leader = cluster.status_of(PRIMARY)?.more["leader"].as_str().context("no leader")?.to_owned();
    put_first(cluster, &leader)?;
    let before = cpu_time(cluster.process(&leader)?)?;
    std::thread::sleep(idle);
    let used = cpu_time(cluster.process(&leader)?)?.saturating_sub(before);
    report.number("the idle leader", 100.0 * used.div_duration_f64(idle), "% of a processor");

    // The last command leaves copies under way, which keep the other nodes from answering in time.
    for line in ["rebalance --dry-run", "rebalance --primaries", "node empty n2"] {
        watch(cluster, &leader, line, report)?;
    }
    // A clean stop of thousands of volumes takes longer than the harness waits.
    let all = Vec::from_iter(cluster.nodes()?.into_iter().map(|node| node.name));
    bed.cluster.kill_at_once(&all)?;
    bed.stop()
}

/// Creates the volumes on the first nodes, the `holders`. The other nodes rest meanwhile unless they vote, because each
/// commit would cost this machine their work too.
fn create(cluster: &mut Cluster, volumes: usize, holders: usize) -> Result<()> {
    cluster.wait_formed()?;
    let holders = Vec::from_iter((1..=holders).map(|number| format!("n{number}")));
    let nodes = cluster.status_of(PRIMARY)?.nodes;
    let learners = nodes.iter().filter(|node| node["votes"] != true).map(|node| status::text(&node["name"]));
    let resting = Vec::from_iter(learners.map(String::from).filter(|name| !holders.contains(name)));
    cluster.kill_at_once(&resting)?;
    let pair = |number: usize| [number, number + 1].map(|at| &*holders[at % holders.len()]).join(",");
    cluster.create_many_on(0..volumes, 1 << 20, pair)?;
    for node in &resting {
        cluster.restart(node)?;
        put_last(cluster, node)?;
        wait_for("the node to catch up", LIMIT, || {
            ensure!(has_lease(&cluster.node(node)?.admin)?, "{node} has no lease");
            Ok(())
        })?;
    }
    cluster.wait_all_in_sync(PRIMARY, volumes, LIMIT)
}

/// Lowers the priority of all other nodes. Otherwise they keep the leader from a processor until a voter deposes it.
fn put_first(cluster: &Cluster, leader: &str) -> Result<()> {
    for node in cluster.nodes()?.iter().filter(|node| node.name != leader) {
        for thread in std::fs::read_dir(format!("/proc/{}/task", cluster.process(&node.name)?))? {
            let thread = thread?.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
            match setpriority_process(Some(thread.context("no id of a thread")?), NICENESS) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Lets a node run only while no voter needs the processor.
fn put_last(cluster: &Cluster, node: &str) -> Result<()> {
    let pid = cluster.process(node)?.to_string();
    run_ok("chrt", &["--idle", "--all-tasks", "--pid", "0", &pid], LIMIT).map(drop)
}

/// Types a command on the leader, and looks at that node until the command has ended or its time is over.
fn watch(cluster: &Cluster, leader: &str, line: &str, report: &mut Report) -> Result<()> {
    let socket = cluster.node(leader)?.admin;
    let begun = Instant::now();
    let mut without_lease = 0u32;
    let mut longest = Duration::ZERO;
    let ended = std::thread::scope(|scope| {
        let command = scope.spawn(|| cluster.cli_within(leader, &Vec::from_iter(line.split(' ')), LIMIT));
        while !command.is_finished() && begun.elapsed() < JOB_TIME_MAX {
            let asked = Instant::now();
            without_lease += u32::from(!has_lease(&socket)?);
            longest = longest.max(asked.elapsed());
            std::thread::sleep(LOOK_INTERVAL);
        }
        let is_cancelled = !command.is_finished() && cancel_job(cluster, leader)?;
        let ended = command.join().map_err(|_| anyhow!("the command's thread has panicked"))??;
        if is_cancelled { Ok(()) } else { ended.ok().map(drop) }
    });
    report.number(line, begun.elapsed().as_secs_f64(), "s");
    report.number(&format!("{line}: the leader's slowest answer"), longest.as_secs_f64() * 1e3, "ms");
    report.number(&format!("{line}: the leader without its lease"), without_lease.into(), "looks");
    ended?;
    ensure!(cluster.status_of(leader)?.more["leader"] == leader, "another node leads after `{line}`");
    Ok(())
}

/// Cancels the job that runs. False if none does.
fn cancel_job(cluster: &Cluster, leader: &str) -> Result<bool> {
    let status = cluster.status_of(leader)?;
    let mut jobs = status.more.get("jobs").and_then(Value::as_array).into_iter().flatten();
    let Some(job) = jobs.find(|job| job["state"] == "running") else { return Ok(false) };
    cluster.cli(leader, &["job", "cancel", &job["id"].to_string()])?.ok()?;
    Ok(true)
}

fn has_lease(socket: &Path) -> Result<bool> {
    Ok(status::ask::<Value>(socket, &json!({"op": "hello"}))?["has_quorum"] == true)
}
