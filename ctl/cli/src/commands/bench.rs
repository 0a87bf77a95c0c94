//! `blkrepl bench`: the command line of the NBD load generator.
//!
//! It turns the command line into a run and the report into a table or JSON; the load itself is
//! `blkrepl_nbd::bench`. The command checks no result against a limit.

use std::fmt::Write;
use std::time::Duration;

use anyhow::anyhow;
use blkrepl_api::size::{parse_size, parse_size_up_to};
use blkrepl_api::time::parse_time;
use blkrepl_nbd::NbdUri;
use blkrepl_nbd::bench::{
    BLOCK_SIZE_MAX, BenchOptions, BenchReport, LatencyReport, Pattern, TIME_MAX, Workload,
};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::help::examples;
use crate::run::Invocation;

/// Measure an NBD server under load.
///
/// A write pattern destroys the data of the volume, and therefore needs --destroys-data.
///
/// A failed request ends the run. The command has one thread, so at a high depth the latencies include its own time.
/// Add `&tls-hostname=NAME` to the URI if the server's certificate does not contain HOST. Pre-shared keys are not
/// supported.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Read random blocks for 2 seconds, with 32 reads in flight",
        "blkrepl bench 'nbd+unix:///vol0?socket=/run/blkrepl/nbd.sock' --depth 32 --seconds 2",
    ),
]))]
pub(crate) struct BenchArgs {
    /// What to measure: nbd://HOST:PORT/EXPORT or nbd+unix:///EXPORT?socket=PATH, of any NBD server. With TLS:
    /// nbds://HOST:PORT/EXPORT?tls-certificates=DIR.
    uri: NbdUri,
    /// The access pattern.
    #[arg(long, value_enum, default_value_t = RwArg::Randread)]
    rw: RwArg,
    /// With --rw randrw: the percentage of operations that are reads.
    #[arg(long, value_name = "PERCENT", default_value_t = 70, value_parser = clap::value_parser!(u8).range(0..=100))]
    mix: u8,
    /// Size of each operation, up to 32MiB.
    #[arg(long, value_name = "SIZE", default_value = "4KiB", value_parser = parse_block_size)]
    block_size: u32,
    /// Operations in flight on each connection.
    #[arg(long, default_value_t = 1)]
    depth: usize,
    /// Number of connections.
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// Follow each write with a flush; both together are one operation.
    #[arg(long)]
    flush_after_write: bool,
    /// Ask the server to answer each write only when it is on stable storage.
    #[arg(long)]
    fua: bool,
    /// End the measurement after this many seconds [default: 10, or 600 with --count].
    #[arg(long, value_parser = parse_seconds)]
    seconds: Option<Duration>,
    /// End after this number of operations.
    #[arg(long)]
    count: Option<u64>,
    /// Seconds of load before anything is measured.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    warm_up: Duration,
    /// Where the area to use begins.
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    offset: u64,
    /// Size of the area to use, starting at --offset [default: up to the end].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    area: Option<u64>,
    /// Seed for the random offsets and the written data.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Process id of the server, to measure its CPU time per operation; may be repeated.
    #[arg(long = "pid", value_name = "PID")]
    pids: Vec<u32>,
    /// Confirm that the data in the area may be overwritten. Patterns that write need this option.
    #[arg(long)]
    destroys_data: bool,
}

/// What `blkrepl bench` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RwArg {
    /// Random reads.
    Randread,
    /// Random writes.
    Randwrite,
    /// Random reads and writes, mixed.
    Randrw,
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
}

/// How long the benchmark measures if neither `--seconds` nor `--count` is given.
const TIME_DEFAULT: Duration = Duration::from_secs(10);
/// Time limit of the benchmark if `--count` is given without `--seconds`.
const TIME_OF_COUNT: Duration = Duration::from_secs(600);

impl BenchArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let report = blkrepl_nbd::bench::run(&self.uri, &options(self))?;
        invocation.print(&json(&self.uri, &report), || table(&report))
    }
}

fn options(args: &BenchArgs) -> BenchOptions {
    let (pattern, read_percent) = match args.rw {
        RwArg::Randread => (Pattern::Random, 100),
        RwArg::Randwrite => (Pattern::Random, 0),
        RwArg::Randrw => (Pattern::Random, args.mix),
        RwArg::Read => (Pattern::Sequential, 100),
        RwArg::Write => (Pattern::Sequential, 0),
    };
    let job = Workload {
        pattern,
        read_percent,
        block_size: args.block_size,
        fua: args.fua,
        flush_after_write: args.flush_after_write,
    };
    let limit = if args.count.is_some() { TIME_OF_COUNT } else { TIME_DEFAULT };
    BenchOptions {
        job,
        connections: args.connections,
        depth: args.depth,
        warm_up: args.warm_up,
        time: args.seconds.unwrap_or(limit),
        count: args.count,
        offset: args.offset,
        area: args.area,
        spread: None,
        seed: args.seed,
        pids: args.pids.clone(),
        destroys_data: args.destroys_data,
    }
}

/// The report as `--json` prints it.
fn json(uri: &NbdUri, report: &BenchReport) -> Value {
    json!({
        "uri": uri.to_string(),
        "operations": report.operations,
        "reads": report.reads,
        "seconds": report.time.as_secs_f64(),
        "iops": report.iops(),
        "mb_per_s": report.megabytes_per_second(),
        "area_bytes": report.area,
        "latency_us": latency_json(&report.latency),
        "read_latency_us": report.read_latency.as_ref().map(latency_json),
        "write_latency_us": report.write_latency.as_ref().map(latency_json),
        "server_cpu_us_per_operation": report.server_cpu_us(),
    })
}

fn latency_json(latency: &LatencyReport) -> Value {
    json!({
        "mean": latency.mean_ns / 1e3,
        "p50": micros(latency.p50_ns),
        "p90": micros(latency.p90_ns),
        "p99": micros(latency.p99_ns),
        "p99_9": micros(latency.p999_ns),
        "max": micros(latency.max_ns),
    })
}

/// The report for people.
fn table(report: &BenchReport) -> String {
    let mut out = format!(
        "{} operations in {:.2} s: {:.0} IOPS, {:.1} MB/s\n",
        report.operations,
        report.time.as_secs_f64(),
        report.iops(),
        report.megabytes_per_second()
    );
    if let Some(cpu) = report.server_cpu_us() {
        // Writing to a string does not fail.
        let _ = writeln!(out, "server CPU {cpu:.2} us per operation");
    }
    let _ = writeln!(
        out,
        "{:<14} {:>10} {:>10} {:>10} {:>10} {:>10} {:>10}",
        "latency in us", "mean", "p50", "p90", "p99", "p99.9", "max"
    );
    let both = report.read_latency.is_some() && report.write_latency.is_some();
    let split = |latency: &Option<LatencyReport>| if both { *latency } else { None };
    let rows = [
        ("all", Some(report.latency)),
        ("reads", split(&report.read_latency)),
        ("writes", split(&report.write_latency)),
    ];
    for (name, latency) in rows.iter().filter_map(|(name, latency)| latency.map(|latency| (name, latency))) {
        let _ = writeln!(
            out,
            "{name:<14} {:>10.1} {:>10.1} {:>10.1} {:>10.1} {:>10.1} {:>10.1}",
            latency.mean_ns / 1e3,
            micros(latency.p50_ns),
            micros(latency.p90_ns),
            micros(latency.p99_ns),
            micros(latency.p999_ns),
            micros(latency.max_ns)
        );
    }
    out
}

fn micros(nanos: u64) -> f64 {
    nanos as f64 / 1e3
}

fn parse_block_size(text: &str) -> anyhow::Result<u32> {
    Ok(parse_size_up_to(text, BLOCK_SIZE_MAX, "one NBD request")?)
}

fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    parse_time(text, TIME_MAX)?.filter(|time| *time <= TIME_MAX).ok_or_else(|| {
        anyhow!("'{text}' is not a time, such as 10, 0.5 or 2m, of up to {} seconds", TIME_MAX.as_secs())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parsed(args: &[&str]) -> BenchOptions {
        options(&crate::commands::parsed(&[&["nbd://h/v"], args].concat()))
    }

    #[test]
    fn nothing_said_is_harmless_and_bounded() {
        let options = parsed(&[]);
        assert!(!options.job.writes() && !options.destroys_data);
        assert_eq!((options.time, options.count), (TIME_DEFAULT, None));
        assert_eq!(parsed(&["--count", "5"]).time, TIME_OF_COUNT);
    }

    #[test]
    fn each_kind_of_load_can_be_named() {
        let job = |args: &[&str]| parsed(args).job;
        assert_eq!(job(&["--rw", "randwrite"]).read_percent, 0);
        assert_eq!(job(&["--rw", "randrw"]).read_percent, 70);
        assert_eq!(job(&["--rw", "randrw", "--mix", "20"]).read_percent, 20);
        let write = job(&["--rw", "write", "--block-size", "1MiB", "--fua", "--flush-after-write"]);
        assert_eq!((write.pattern, write.block_size), (Pattern::Sequential, 1 << 20));
        assert!(write.fua && write.flush_after_write);
        assert_eq!(parsed(&["--pid", "1", "--pid", "2"]).pids, [1, 2]);
        assert_eq!(parsed(&["--seconds", "0.5"]).time, Duration::from_millis(500));
    }

    #[test]
    fn table_and_json_carry_the_same_numbers() {
        let latency = LatencyReport { p50_ns: 20_500, ..LatencyReport::default() };
        let report = BenchReport {
            operations: 100,
            reads: 70,
            time: Duration::from_secs(1),
            bytes: 409_600,
            area: 1 << 20,
            latency,
            read_latency: Some(latency),
            write_latency: Some(latency),
            server_cpu: Some(Duration::from_millis(1)),
        };
        let text = table(&report);
        assert!(text.contains("100 IOPS") && text.contains("10.00 us") && text.contains("writes"), "{text}");
        let value = json(&NbdUri::tcp("h", 1, "v"), &report);
        assert_eq!(value["latency_us"]["p50"], 20.5);
        assert_eq!(value["server_cpu_us_per_operation"], 10.0);
        assert_eq!(value["uri"], "nbd://h:1/v");
    }

    proptest! {
        #[test]
        fn any_time_up_to_the_limit_is_read_to_the_nanosecond(nanos in 0u64..2 * TIME_MAX.as_nanos() as u64) {
            let time = Duration::from_nanos(nanos);
            let text = format!("{}.{:09}", time.as_secs(), time.subsec_nanos());
            match parse_seconds(&text) {
                // The rounding error of an f64 is far below one nanosecond here.
                Ok(read) => prop_assert!(read.abs_diff(time) <= Duration::from_nanos(1) && read <= TIME_MAX),
                Err(error) => prop_assert!(time > TIME_MAX && error.to_string().contains(&text), "{}", error),
            }
        }

        #[test]
        fn any_text_is_a_time_or_refused(text in "-?(inf|nan|[0-9]{0,25})(\\.[0-9]{0,9})?(e-?[0-9]{1,4})?|.{0,12}") {
            match parse_seconds(&text) {
                Ok(time) => prop_assert!(time <= TIME_MAX && text.parse::<f64>().unwrap_or(0.0) > -1e-9),
                Err(error) => {
                    let error = error.to_string();
                    prop_assert!(error.contains(&text) && error.contains("such as"), "{}", error);
                }
            }
        }
    }
}
