//! What snapshots and bookmarks cost the clients of a volume with two replicas. Each figure is a ratio to the same load
//! on the same volume without snapshot space, or a pause.

mod database;
mod rates;

use std::time::Duration;

use anyhow::Result;
use blkrepl_nbd::NbdUri;
use blkrepl_nbd::bench::{self, BenchOptions, BenchReport, Pattern, Workload};
use blkrepl_tests::{Cluster, ClusterOptions};
use clap::Parser;

const MIB: u64 = 1 << 20;

/// What snapshots and bookmarks cost the clients of a replicated volume. Needs 2.4 times --size of disk space.
#[derive(Debug, Parser)]
pub struct Options {
    /// Size of the volume in MiB. It is written in full first.
    #[arg(long, default_value_t = 16384, value_parser = clap::value_parser!(u64).range(1024..=1 << 26))]
    size: u64,
    /// Rounds of each measurement of a rate. A figure is the median; 0 skips these measurements.
    #[arg(long, default_value_t = 7)]
    rounds: u64,
    /// Seconds of one measurement.
    #[arg(long, default_value = "1", value_parser = crate::seconds)]
    seconds: Duration,
    /// Seconds of pgbench after a snapshot. A tenth as many come before, and again after the space is given up.
    /// 0 skips pgbench, which needs root, nbdfuse and PostgreSQL.
    #[arg(long, default_value_t = 600)]
    pgbench: u64,
}

/// The cluster, and the address of its volume.
struct Bed {
    cluster: Cluster,
    primary: String,
    uri: NbdUri,
}

impl Bed {
    fn type_in(&self, command: &str) -> Result<()> {
        let command = command.replace("VOL", self.cluster.volume());
        self.cluster.cli(&self.primary, &command.split(' ').collect::<Vec<_>>())?.ok().map(drop)
    }
}

/// Options for writes of `len` bytes, `depth` at a time, without a warm-up.
fn writes(pattern: Pattern, len: u32, depth: usize) -> BenchOptions {
    let job = Workload { pattern, read_percent: 0, block_size: len, ..Workload::default() };
    BenchOptions { warm_up: Duration::ZERO, destroys_data: true, ..BenchOptions::new(job, depth) }
}

/// Writes the first `len` bytes once.
fn fill(uri: &NbdUri, len: u64) -> Result<BenchReport> {
    let count = Some(len / MIB);
    let time = bench::TIME_MAX;
    Ok(bench::run(uri, &BenchOptions { count, time, ..writes(Pattern::Sequential, 1 << 20, 4) })?)
}

/// Measures, and prints the figures.
///
/// # Errors
/// A node or a client fails.
pub fn run(options: &Options) -> Result<()> {
    let cluster = Cluster::start(ClusterOptions::plain(options.size * MIB, 2))?;
    let primary = cluster.wait_primary(blkrepl_tests::cluster::SYNC_LIMIT)?;
    let uri = cluster.node(&primary)?.tcp()?.parse()?;
    let mut bed = Bed { cluster, primary, uri };
    fill(&bed.uri, options.size * MIB)?;
    if options.rounds > 0 {
        rates::measure(&bed, options)?;
    }
    if options.pgbench > 0 {
        database::measure(&bed, options.pgbench)?;
    }
    let data = bed.cluster.node(&bed.primary)?.data;
    bed.cluster.stop()?;
    match data {
        Some(data) if options.rounds > 0 => rates::measure_qcow2(&data, options),
        _ => Ok(()),
    }
}
