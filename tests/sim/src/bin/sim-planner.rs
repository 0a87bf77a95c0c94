//! `sim-planner`: runs seeds of the planner's simulator, or replays one with its trace.

use std::process::ExitCode;

use blkrepl_sim::planner::{Counts, run};
use clap::Parser;

/// The production planner and cluster state on a model of nodes and disks, under faults.
#[derive(Debug, Parser)]
struct Cli {
    /// Replay this seed with a readable trace.
    #[arg(long)]
    seed: Option<u64>,
    /// Run this many seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 1)]
    first: u64,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let mut sum = Counts::new();
    let mut failed = 0;
    for seed in cli.seed.map_or(cli.first..cli.first + cli.seeds, |seed| seed..seed + 1) {
        let mut trace = String::new();
        let result = run(seed, cli.seed.is_some().then_some(&mut trace));
        print!("{trace}");
        match result {
            Ok(counts) => counts.into_iter().for_each(|(what, count)| *sum.entry(what).or_default() += count),
            Err(violation) => {
                println!("seed {seed}: {violation}\nreplay: cargo sim-planner --seed {seed}");
                failed += 1;
            }
        }
    }
    sum.iter().for_each(|(what, count)| println!("{count:>9}  {what}"));
    println!("{failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
