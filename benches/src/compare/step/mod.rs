//! `step`: what a request costs, in figures that are steady enough to compare programs.
//!
//! The client and all servers share one processor at real-time priority. The client sends a batch, awaits all answers,
//! and repeats that for 10 ms. Then it turns to the next candidate. The cost is the time for which the scheduler has
//! run the servers' data threads, and a ratio is the median over all rounds.
//!
//! ```text
//! candidate  a server, its connections and its threads
//! count      the same in a machine whose clock counts instructions
//! pauses     the latency of a commit after a pause
//! ```

mod candidate;
mod count;
mod pauses;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use clap::Parser;

use self::candidate::{Candidate, pin};
use super::jobs::{JOBS, NamedJob};
use super::median;

const SLICE: Duration = Duration::from_millis(10);

/// Measures the CPU time of both nodes for each request, with TLS between them. Needs root.
#[derive(Parser)]
pub struct Options {
    /// Another blkrepl program to measure; may be repeated.
    #[arg(long, value_name = "FILE")]
    against: Vec<PathBuf>,
    /// Also measure the duty floor.
    #[arg(long, conflicts_with = "count")]
    floor: bool,
    /// Also measure a volume with checksums.
    #[arg(long)]
    checksums: bool,
    /// Also measure so many volumes, over which each batch is spread.
    #[arg(long, value_name = "N", conflicts_with = "count", value_parser = clap::value_parser!(u8).range(2..))]
    volumes: Option<u8>,
    /// The jobs, by their names in `compare`.
    #[arg(long, value_name = "NAME", default_values = ["randwrite-4k-d32", "randwrite-4k-d1", "randread-4k-d32"])]
    job: Vec<String>,
    /// Turns of each candidate in each job.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Where the files lie.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm", conflicts_with = "count")]
    dir: PathBuf,
    /// Fail if this program costs more than so many times what another candidate costs.
    #[arg(long, value_name = "RATIO")]
    at_most: Option<f64>,
    /// Count thousands of instructions in an emulated machine, in place of microseconds. That overrates the cipher.
    #[arg(long)]
    count: bool,
    /// Measure the latency of a commit after pauses instead. It takes seven minutes; name a --dir on a disk.
    #[arg(long, conflicts_with_all = ["count", "at_most", "job", "rounds"])]
    pauses: bool,
}

/// Prints a line for each job and candidate.
///
/// # Errors
/// A candidate fails, or a ratio is above `--at-most`.
pub fn step(options: &Options) -> Result<()> {
    let is_plain =
        |named: &&NamedJob| named.job.read_percent.is_multiple_of(100) && !named.job.flush_after_write;
    let find = |name: &String| {
        let known = || JOBS.iter().filter(is_plain);
        let names = || Vec::from_iter(known().map(|job| job.name)).join(", ");
        known()
            .find(|job| job.name == name)
            .with_context(|| format!("no job is called {name}; there are {}", names()))
    };
    let jobs = options.job.iter().map(find).collect::<Result<Vec<_>>>()?;
    if options.count {
        return count::in_machine(options);
    }
    leave_bbr()?;
    let dir = tempfile::Builder::new().prefix("blkrepl-step-").tempdir_in(&options.dir)?;
    let own =
        |name: &str, volumes, checksums| Candidate::cluster(name, dir.path(), blkrepl()?, volumes, checksums);
    let mut all = vec![own("this", 1, false)?];
    for program in &options.against {
        let found = program.canonicalize().with_context(|| format!("find {}", program.display()))?;
        all.push(Candidate::cluster(&program.to_string_lossy(), dir.path(), &found, 1, false)?);
    }
    all.extend(options.checksums.then(|| own("with checksums", 1, true)).transpose()?);
    all.extend(options.volumes.map(|count| own(&format!("{count} volumes"), count, false)).transpose()?);
    all.extend(options.floor.then(|| Candidate::duty_floor(dir.path())).transpose()?);
    if options.pauses {
        return pauses::measure(&mut all, dir.path());
    }
    all.iter().try_for_each(Candidate::pin)?;
    pin(std::process::id())?;
    let worst = jobs
        .iter()
        .try_fold(0.0, |worst, job| anyhow::Ok(measure(&mut all, job, options.rounds)?.max(worst)))?;
    ensure!(
        options.at_most.is_none_or(|most| worst <= most),
        "this program costs {worst:.3} times as much as another"
    );
    Ok(())
}

/// Where TCP uses BBR, starts this program again in a network namespace without it. BBR paces some connections with
/// timers and others not, so that equal candidates differ by a quarter.
fn leave_bbr() -> Result<()> {
    const SETTING: &str = "/proc/sys/net/ipv4/tcp_congestion_control";
    if !std::fs::read_to_string(SETTING)?.starts_with("bbr") {
        return Ok(());
    }
    let script = format!("ip link set lo up && echo reno >{SETTING} && exec \"$@\"");
    let error =
        Command::new("unshare").args(["--net", "sh", "-c", &script, "sh"]).args(std::env::args_os()).exec();
    Err(error).context("start unshare")
}

/// Returns the highest ratio of the first candidate to another one.
fn measure(all: &mut [Candidate], job: &NamedJob, rounds: u16) -> Result<f64> {
    let mut costs = vec![Vec::new(); all.len()];
    for _ in 0..rounds {
        for (candidate, costs) in all.iter_mut().zip(&mut costs) {
            candidate.batch(job)?;
            let before = candidate.run_times();
            let begun = Instant::now();
            let mut requests = 0;
            while begun.elapsed() < SLICE {
                candidate.batch(job)?;
                requests += job.depth;
            }
            let after = candidate.run_times();
            let nanos: u64 = after.iter().map(|(thread, time)| time - before.get(thread).unwrap_or(&0)).sum();
            ensure!(nanos > 0, "the kernel has counted no time for the threads of {}", candidate.name);
            costs.push(nanos as f64 / 1e3 / requests as f64);
            // The control planes get the processor, and keep their leases.
            std::thread::sleep(SLICE / 10);
        }
    }
    let mut ratios = Vec::new();
    for (candidate, own) in all.iter().zip(&costs) {
        let ratio = median(costs[0].iter().zip(own).map(|(this, other)| this / other).collect());
        let (cost, ratio) = median(own.clone()).zip(ratio).context("no round")?;
        println!(
            "{:18} {cost:8.2}   this/it {ratio:.3}   it/this {:.3}   {}",
            job.name,
            1.0 / ratio,
            candidate.name
        );
        ratios.push(ratio);
    }
    Ok(ratios.into_iter().skip(1).fold(0.0, f64::max))
}
