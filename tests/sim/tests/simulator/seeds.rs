//! Seeds of the simulators, run by their programs: a failure prints how to replay its seed.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::{depth, proc};

const SIM: &str = env!("CARGO_BIN_EXE_sim");
const SIM_CONTROL: &str = env!("CARGO_BIN_EXE_sim-control");
const EVERYTHING: &str = "--volumes 3 --snapshots --checksums --lockstep --ops 300";
/// They get what other tests leave of the processors.
const LIMIT: Duration = Duration::from_secs(3600);

fn output(program: &str, words: &str) -> Result<String> {
    Ok(proc::run(Command::new(program).args(words.split_whitespace()), LIMIT)?.ok()?.stdout)
}

/// Each round has a process of its own, since a seed with real Raft leaves 2 MB behind.
fn seeds(program: &str, words: &str, count: u64) -> Result<()> {
    (0..depth::rounds(1)).try_for_each(|round| {
        let first = depth::seed() + round * count;
        output(program, &format!("{words} --first {first} --seeds {count}")).map(drop)
    })
}

/// `tests/run` takes the first third of `count`, and leaves the rest to the long run.
fn many_seeds(program: &str, words: &str, count: u64) -> Result<()> {
    seeds(program, words, if depth::rounds(1) == 1 { count / 3 } else { count })
}

/// Two processes print the same, in at least so many lines.
fn same_twice(program: &str, words: &str, lines: usize) -> Result<()> {
    let one = output(program, words)?;
    let two = output(program, words)?;
    ensure!(one.lines().count() >= lines, "fewer than {lines} lines of {words}: {one}");
    ensure!(
        one == two,
        "two processes differ in {words}: {:?}",
        one.lines().zip(two.lines()).find(|(a, b)| a != b)
    );
    Ok(())
}

fn same_traces(program: &str, words: &str) -> Result<()> {
    let mut seeds = depth::seed()..depth::seed() + depth::rounds(10);
    seeds.try_for_each(|seed| same_twice(program, &format!("{words} --seed {seed}"), 1))
}

#[test]
fn some_seeds_of_each_simulator_are_clean() -> Result<()> {
    seeds(SIM, "", 100)?;
    seeds(SIM, "--services --ops 50", 5)?;
    seeds(SIM, "--restores", 20)?;
    seeds(SIM, "--snapshots", 10)?;
    seeds(SIM, "--checksums", 20)?;
    seeds(SIM, "--volumes 3 --ops 300", 10)?;
    seeds(SIM, "--lockstep", 10)?;
    seeds(SIM_CONTROL, "", 10)
}

#[test]
fn a_node_may_lose_its_store_before_it_is_admitted() -> Result<()> {
    output(SIM_CONTROL, "--services --first 9216753").map(drop)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn whole_clusters() -> Result<()> {
    many_seeds(SIM, "", 1400)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn several_volumes_on_shared_links() -> Result<()> {
    many_seeds(SIM, "--volumes 3 --ops 300", 300)?;
    many_seeds(SIM, "--volumes 3 --ops 300 --lockstep", 20)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn large_volumes() -> Result<()> {
    many_seeds(SIM, "--blocks 1024", 500)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn restored_disks() -> Result<()> {
    many_seeds(SIM, "--restores", 300)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn snapshots() -> Result<()> {
    many_seeds(SIM, "--snapshots", 120)?;
    many_seeds(SIM, "--snapshots --restores --ops 300", 28)?;
    many_seeds(SIM, "--snapshots --blocks 1024 --ops 300", 6)?;
    many_seeds(SIM, "--snapshots --lockstep --ops 300", 6)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn checksums() -> Result<()> {
    let lies = "--checksums --always data_rot,lost_write,misdirected_write";
    many_seeds(SIM, lies, 400)?;
    many_seeds(SIM, &format!("{lies} --snapshots --ops 300"), 30)?;
    many_seeds(SIM, &format!("{lies} --blocks 1024 --restores --ops 300"), 40)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn grants() -> Result<()> {
    many_seeds(SIM, "--grants", 200)?;
    many_seeds(SIM, "--grants --snapshots --checksums --ops 300", 20)?;
    many_seeds(SIM, "--grants --lockstep", 20)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn everything_together() -> Result<()> {
    many_seeds(SIM, EVERYTHING, 20)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn services_and_lulls() -> Result<()> {
    many_seeds(SIM, "--services --ops 50", 100)?;
    many_seeds(SIM, "--lulls --ops 50", 200)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn the_control_plane_with_real_raft() -> Result<()> {
    many_seeds(SIM_CONTROL, "", 300)?;
    many_seeds(SIM_CONTROL, "--services", 20)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn whole_clusters_with_real_raft() -> Result<()> {
    many_seeds(SIM, "--lockstep", 300)?;
    many_seeds(SIM, "--lockstep --services --ops 50", 20)
}

#[test]
#[ignore = "many seeds: tests/run"]
fn a_seed_is_the_same_run_in_another_process() -> Result<()> {
    same_twice(SIM, &format!("--first {} --hashes 50", depth::seed()), 50)?;
    same_twice(SIM, &format!("--snapshots --ops 300 --first {} --hashes 5", depth::seed()), 5)?;
    same_twice(SIM, &format!("--volumes 3 --ops 300 --first {} --hashes 5", depth::seed()), 5)?;
    same_traces(SIM_CONTROL, "")?;
    same_traces(SIM, "--lockstep")
}

#[test]
fn processes_that_differ_fail_or_say_nothing_do_not_count_as_the_same() {
    same_twice("seq", "50", 50).unwrap();
    for (program, words) in [("cat", "/proc/self/stat"), ("false", ""), ("true", "")] {
        assert!(same_twice(program, words, 1).is_err(), "{program}");
    }
}
