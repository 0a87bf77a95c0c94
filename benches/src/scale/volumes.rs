//! What many volumes cost a pair and a witness with TLS, as their operator sees it: the time to create them, the idle
//! nodes, `status`, a failover and restarts. Each number of volumes gets a new cluster.

use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_nbd::bench::BenchOptions;
use blkrepl_tests::ClusterOptions;
use blkrepl_tests::many::name;
use blkrepl_tests::usage::cpu_time;

use super::bed::{Bed, PRIMARY, WRITES};
use super::chart::{Axis, Chart};
use super::report::{Report, mib};
use super::{GIB, ScaleOptions};

const COUNTS: [usize; 4] = [10, 100, 1000, 4096];
const COUNTS_QUICK: [usize; 2] = [4, 10];
/// Bytes that are touched of a volume.
pub(super) const TOUCHED: u64 = 256 << 10;
/// How long the idle cluster is watched.
pub(super) const IDLE: Duration = Duration::from_secs(10);
/// After so long without a write, a volume rests.
pub(super) const REST: Duration = Duration::from_secs(21);
/// The longest wait for all volumes.
pub(super) const LIMIT: Duration = Duration::from_secs(600);

struct Charts {
    times: Chart,
    memory: Chart,
    idle: Chart,
    status: Chart,
    latency: Chart,
}

pub(super) fn measure(options: &ScaleOptions, report: &mut Report) -> Result<()> {
    let chart = |name, title, y| Chart::new(name, title, Axis::log("volumes"), y);
    let mut charts = Charts {
        times: chart("volumes-times", "Time for all volumes", Axis::log("seconds")),
        memory: chart("volumes-memory", "Resident memory, idle volumes", Axis::log("MiB")),
        idle: chart("volumes-idle", "CPU of a node with idle volumes", Axis::linear("% of a processor")),
        status: chart("volumes-status", "Time of the command status: median", Axis::log("milliseconds")),
        latency: chart(
            "volumes-latency",
            "4 KiB writes to one volume, the others idle: median",
            Axis::linear("microseconds"),
        ),
    };
    let usual: &[usize] = if options.quick { &COUNTS_QUICK } else { &COUNTS };
    for &count in if options.volumes.is_empty() { usual } else { &options.volumes } {
        if let Err(reason) = at_count(count, options, &mut charts) {
            println!("SKIPPED the rest of {count} volumes: {reason:#}");
        }
    }
    let Charts { times, memory, idle, status, latency } = charts;
    [times, memory, idle, status, latency].into_iter().for_each(|chart| report.chart(chart));
    Ok(())
}

/// A pair and a witness as `init` and `join` make them, which is with TLS, and the first volume.
pub(super) fn start(options: &ScaleOptions) -> Result<Bed> {
    let bed = Bed::start_as(&options.dir, ClusterOptions::sized(GIB))?;
    bed.cluster.wait_formed()?;
    bed.volume(&name(0), GIB, &["n1", "n2"])?;
    Ok(bed)
}

fn at_count(count: usize, options: &ScaleOptions, charts: &mut Charts) -> Result<()> {
    let mut bed = start(options)?;
    let x = count as f64;
    let mut took = |what: &str, begun: Instant| {
        let seconds = begun.elapsed().as_secs_f64();
        println!("{count} volumes {what}: {seconds:.2} s");
        charts.times.point(what, x, seconds);
    };
    let begun = Instant::now();
    bed.cluster.create_many(1..count, GIB)?;
    bed.cluster.wait_all_in_sync(PRIMARY, count, LIMIT)?;
    took("created", begun);

    std::thread::sleep(if options.quick { IDLE / 5 } else { REST });
    let nodes =
        [("primary", PRIMARY.to_owned()), ("secondary", "n2".into()), ("witness", bed.cluster.witness()?)];
    let used =
        || nodes.iter().map(|(_, node)| cpu_time(bed.cluster.process(node)?)).collect::<Result<Vec<_>>>();
    let before = used()?;
    let idle = if options.quick { IDLE / 5 } else { IDLE };
    std::thread::sleep(idle);
    for ((role, node), (before, after)) in nodes.iter().zip(before.into_iter().zip(used()?)) {
        charts.idle.point(role, x, 100.0 * after.saturating_sub(before).div_duration_f64(idle));
        charts.memory.point(role, x, mib(bed.memory(node)?.resident));
    }
    for args in [&["status"][..], &["status", "--json"]] {
        let time = |_| {
            let begun = Instant::now();
            bed.cluster.cli(PRIMARY, args)?.ok().map(|_| begun.elapsed())
        };
        let mut times = (0..5).map(time).collect::<Result<Vec<_>>>()?;
        times.sort_unstable();
        charts.status.point(&args.join(" "), x, times[2].as_secs_f64() * 1e3);
    }
    let first = bed.target(&name(0), GIB)?;
    for depth in [1, 32] {
        let load = BenchOptions { area: Some(TOUCHED), ..first.options(WRITES, depth, options.time / 5) };
        charts.latency.point(
            &format!("{depth} in flight"),
            x,
            first.best(&load)?.latency.p50_ns as f64 / 1e3,
        );
    }

    let begun = Instant::now();
    bed.cluster.kill_process(PRIMARY)?;
    bed.cluster.wait_all_served_by("n2", count, LIMIT)?;
    took("served after kill -9 of their primary", begun);

    let begun = Instant::now();
    bed.cluster.restart(PRIMARY)?;
    bed.cluster.wait_all_in_sync("n2", count, LIMIT)?;
    took("in sync after its restart", begun);

    let begun = Instant::now();
    bed.cluster.cli_within(PRIMARY, &["node", "drain", "n2"], LIMIT)?.ok()?;
    took("moved by a drain", begun);

    bed.cluster.wait_all_in_sync(PRIMARY, count, LIMIT)?;
    let all = nodes.map(|(_, node)| node);
    bed.cluster.kill_at_once(&all)?;
    let begun = Instant::now();
    all.iter().try_for_each(|node| bed.cluster.restart(node))?;
    bed.cluster.wait_all_in_sync(PRIMARY, count, LIMIT)?;
    took("in sync after a restart of all nodes", begun);
    // A clean stop of thousands of volumes takes longer than the harness waits.
    bed.cluster.kill_at_once(&all)?;
    bed.stop()
}
