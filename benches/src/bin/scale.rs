//! `scale`: what blkrepl costs against volume size, depth, dirty blocks and number of volumes. What it does:
//! `blkrepl_benches::scale`.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin scale -- --help`

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use blkrepl_benches::scale::{ScaleOptions, parts, scale};
use blkrepl_benches::{exit_code, seconds};
use clap::Parser;

/// Measures what blkrepl costs as volumes, depth, dirty blocks and the number of volumes grow.
#[derive(Parser)]
struct Cli {
    /// Only parts whose name contains this; may be repeated.
    #[arg(long, value_name = "PART")]
    only: Vec<String>,
    /// Less of everything: whether it works, not what comes out.
    #[arg(long)]
    quick: bool,
    /// Measured seconds of each load, all its rounds together.
    #[arg(long, default_value = "1.5", value_parser = seconds)]
    seconds: Duration,
    /// Where the files lie; they are sparse, but a volume of 16 TiB has over 2 GiB of metadata.
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// MiB of each volume of the parts `written` and `fresh` [default: what fits, up to 65536].
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(128..1 << 20))]
    size: Option<u64>,
    /// Numbers of volumes of the part `volumes`, with commas between them [default: 10,100,1000,4096].
    /// The part `planning` then has the last number on 63 data nodes.
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=4096))]
    volumes: Vec<u16>,
    /// Also write pictures (SVG) to this directory.
    #[arg(long, value_name = "DIR")]
    pictures: Option<PathBuf>,
    /// Also write all figures to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Print the names of the parts.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.list {
        parts().for_each(|name| println!("{name}"));
        return ExitCode::SUCCESS;
    }
    let options = ScaleOptions {
        only: cli.only,
        quick: cli.quick,
        dir: cli.dir,
        size: cli.size.map(|size| size << 20),
        volumes: cli.volumes.into_iter().map(usize::from).collect(),
        pictures: cli.pictures,
        json: cli.json,
        time: cli.seconds,
    };
    exit_code("scale", scale(&options))
}
