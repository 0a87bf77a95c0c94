//! `mutants`: shows that the checks bite. Each deliberate fault of [`blkrepl_core::mutation`] is switched on
//! and has to be found, by the simulator within so many seeds where the rule lives in what it runs, and always
//! by the unit tests that the table names. Exits 1 if one survives, or if anything is found without one.
//!
//! It is an example, so that only the dev-dependencies turn the core's feature `mutations` on.

mod named;
mod seeds;
mod table;

use std::process::ExitCode;

use clap::Parser;

/// Switches deliberate faults on, one after the other, and shows what finds each of them.
#[derive(Debug, Parser)]
struct Args {
    /// Seeds that are tried for each at most.
    #[arg(long, default_value_t = 5000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Seeds of the control run without a fault, which has to be clean.
    #[arg(long, default_value_t = 300)]
    control: u64,
    /// Threads.
    #[arg(long)]
    jobs: Option<usize>,
    /// Only this mutation; may be given more than once.
    #[arg(long)]
    only: Vec<String>,
    /// Have the whole cluster run with production's Raft in place of its model.
    #[arg(long)]
    lockstep: bool,
    /// Leave the unit tests out.
    #[arg(long)]
    no_tests: bool,
    /// Leave the simulator out.
    #[arg(long)]
    no_seeds: bool,
    /// Print the mutations and what each leaves out, then end.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("mutants: {e:#}");
            ExitCode::FAILURE
        }
    }
}

/// Fails unless every mutation is found, and nothing without one.
fn run(args: &Args) -> anyhow::Result<()> {
    use table::{By, TABLE};

    if args.list {
        for row in TABLE {
            println!("{:22} {}", row.mutation.name(), row.mutation.what());
        }
        return Ok(());
    }
    for name in &args.only {
        anyhow::ensure!(
            TABLE.iter().any(|r| r.mutation.name() == name),
            "{name} names no mutation; see --list"
        );
    }
    let wanted =
        |row: &&table::Row| args.only.is_empty() || args.only.iter().any(|n| n == row.mutation.name());
    let rows: Vec<&table::Row> = TABLE.iter().filter(wanted).collect();
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(2, usize::from));
    let mut failures = Vec::new();
    let binaries = if args.no_tests { None } else { Some(named::TestBinaries::build()?) };
    if let Some(binaries) = &binaries {
        failures
            .extend(binaries.control(&rows)?.iter().map(|test| format!("{test} fails without a mutation")));
    }
    // Production code that panics under a mutation is caught and counts; a line says so, not a page.
    std::panic::set_hook(Box::new(|info| eprintln!("{}", info.to_string().replace('\n', " "))));
    if !args.no_seeds && !seeds::control(&rows, args.first, args.control, jobs, args.lockstep) {
        failures.push(format!("a seed from {} on fails without a mutation", args.first));
    }
    println!("{:22} {:>6}  {:44} named tests", "mutation", "seeds", "found by");
    for row in rows {
        let (seeds, found, seen) = match row.by {
            By::Seeds(_) | By::Control | By::Planner if !args.no_seeds => {
                match seeds::hunt(row, args.first, args.seeds, jobs, args.lockstep) {
                    Some(hit) => ((hit.seed - args.first + 1).to_string(), hit.broken.0, true),
                    None => (format!(">{}", args.seeds), "NOTHING: IT SURVIVES".into(), false),
                }
            }
            By::Seeds(_) | By::Control | By::Planner => ("-".into(), "(simulator left out)".into(), true),
            By::Model(_) | By::Test(_) => ("-".into(), row.by.to_string(), true),
        };
        let verdict = match &binaries {
            Some(binaries) => binaries.fails_under(row)?,
            None => named::Verdict::left_out(),
        };
        if !(seen && verdict.good) {
            failures.push(format!("{}: {found}; {}", row.mutation.name(), verdict.text));
        }
        println!("{:22} {seeds:>6}  {found:44} {}", row.mutation.name(), verdict.text);
    }
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    println!("every mutation is found");
    Ok(())
}
