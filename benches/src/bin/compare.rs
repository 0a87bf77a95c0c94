//! `compare`: blkrepl beside the floor and other NBD servers. What it does: `blkrepl_benches::compare`.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin compare -- --help`

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use blkrepl_benches::compare::{CompareOptions, PlaceArgs, Transport, compare};
use blkrepl_benches::{exit_code, seconds};
use clap::{Parser, ValueEnum};

/// Measures blkrepl, the floor and the NBD servers that Debian packages under the same loads.
#[derive(Parser)]
struct Cli {
    /// Rounds of every job.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Only servers and jobs whose name contains this; a server's whole name means that server alone. May be repeated.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Measured seconds of each run.
    #[arg(long, default_value = "2", value_parser = seconds)]
    seconds: Duration,
    /// MiB of each export; may be repeated [default: 256, and 16384 or what fits].
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(16..1 << 20))]
    size: Vec<u64>,
    /// Measure first writes: files are sparse and not filled, and only jobs of random writes run.
    #[arg(long)]
    fresh: bool,
    /// How clients reach the servers; replicas always reach each other over TCP.
    #[arg(long, value_enum, default_value_t = TransportArg::Unix)]
    transport: TransportArg,
    #[command(flatten)]
    places: PlaceArgs,
    /// Also write all figures to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Also measure this other blkrepl program, as `blkrepl-before`; --only does not leave it out.
    #[arg(long, value_name = "FILE")]
    against: Option<PathBuf>,
    /// The nodes' cache of checksums, such as 256KiB; a small one imitates a volume that is larger than the cache.
    #[arg(long, value_name = "SIZE")]
    sums_cache: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum TransportArg {
    Unix,
    Tcp,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let options = CompareOptions {
        rounds: usize::from(cli.rounds),
        time: cli.seconds,
        only: cli.only,
        places: cli.places.places(),
        size: 0,
        fresh: cli.fresh,
        transport: match cli.transport {
            TransportArg::Unix => Transport::Unix,
            TransportArg::Tcp => Transport::Tcp,
        },
        json: cli.json,
        against: cli.against,
        sums_cache: cli.sums_cache,
    };
    let sizes: Vec<u64> = cli.size.iter().map(|size| size << 20).collect();
    exit_code("compare", compare(&options, &sizes))
}
