//! The simulator of the planner: the real `place`, `Planner::next` and cluster state, on a model of nodes and disks.
//!
//! A run has four parts. First, operators give commands while disks fill, hang and fail, and nodes and leaders go.
//! Then the faults stop, and the cluster has to come to rest. Next, a job has to do what its dry run has told.
//! At last, the first two parts are repeated with clones and imports among the commands.
//! docs/internals/planner.md has the rules L1 to L7.

mod checks;
mod fills;
mod machines;
mod operator;
mod runner;
mod world;

use std::time::Duration;

use self::world::{Checked, World};
pub use self::world::{Counts, Violation};

/// How long the cluster may take to come to rest. It exceeds the longest time for which a node is barred.
const REST_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// Runs one seed, and returns how often each thing has happened. `trace` gets a line for each.
///
/// # Errors
/// The first rule that is broken.
pub fn run(seed: u64, trace: Option<&mut String>) -> Result<Counts, Violation> {
    let mut world = World::new(seed, trace.is_some());
    let result = live(&mut world);
    if let Some(trace) = trace {
        *trace = world.trace.take().unwrap_or_default();
    }
    result.map(|()| world.counts)
}

fn live(world: &mut World) -> Checked {
    world.found()?;
    struggle(world, (100, 500), None)?;
    if let Some((task, outlook)) = world.dry_run() {
        rest(world)?;
        world.check_outlook(&task, &outlook)?;
    }
    world.is_calm = false;
    struggle(world, (30, 100), Some(150))
}

/// Faults and commands for a number of ticks within these bounds, and then the rest. `fills` is the chance of a command
/// that fills a volume.
fn struggle(world: &mut World, ticks: (u64, u64), fills: Option<u64>) -> Checked {
    let faults = world.rng.pick(&[0, 10, 30, 60]);
    let commands = world.rng.pick(&[20, 60, 150]);
    for _ in 0..world.rng.between(ticks.0, ticks.1) {
        if world.rng.chance(faults) {
            world.strike();
        }
        if world.rng.chance(commands) {
            world.command()?;
        }
        if fills.is_some_and(|fills| world.rng.chance(fills)) {
            world.fill_command()?;
        }
        world.write()?;
        world.tick()?;
    }
    world.calm_down();
    rest(world)?;
    world.check_rest()
}

/// Runs until the planner has nothing left to decide, or for [`REST_TIMEOUT`].
fn rest(world: &mut World) -> Checked {
    let end = world.now + REST_TIMEOUT;
    // A copy that has begun shortly before the end may finish.
    while world.now < end || world.is_busy && world.now < end + REST_TIMEOUT {
        world.tick()?;
        if !world.is_busy && world.planner.needs(&world.state).is_none() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_clean_and_reach_each_kind_of_work() {
        let first = blkrepl_tests::depth::seed();
        let mut all = Counts::new();
        for seed in first..first + blkrepl_tests::depth::rounds(200) {
            match run(seed, None) {
                Ok(counts) => {
                    counts.into_iter().for_each(|(what, count)| *all.entry(what).or_default() += count)
                }
                Err(violation) => panic!("{violation}\nreplay: cargo sim-planner --seed {seed}"),
            }
        }
        let kinds =
            ["add: missing", "add: rebuild", "add: move", "add: inherit", "copy given up", "void step"];
        let ends = [
            "done: drain",
            "done: empty node",
            "done: empty pool",
            "done: rebalance",
            "done: remove",
            "dry run",
            "done: fill",
            "filled",
            "snapshot deleted",
        ];
        for what in kinds.iter().chain(&ends) {
            assert!(all.contains_key(what), "no seed has reached '{what}': {all:?}");
        }
    }

    /// They have found:
    /// - a stalled job without a warning;
    /// - a barred node that had no fault;
    /// - a replica that kept to a crowded zone;
    /// - a copy whose data counted twice;
    /// - a rebalance that went back and forth between two waits;
    /// - a step that a new limit had overtaken;
    /// - a move that was dropped, although a later one would have freed its room;
    /// - a crowded zone whose nodes were all drained;
    /// - a copy that one job began and another one undid, for ever;
    /// - a rebalance that took the room which an heir needed;
    /// - a drain and a removal that passed a primary back and forth;
    /// - a rebalance that found more to move when it was done, or foretold a move for which there was no room;
    /// - a job that tried to move a volume without a primary again and again, and never said so;
    /// - two volumes that failed in turn, and so hid that their job was stuck.
    #[test]
    fn the_seeds_that_once_failed_are_clean() {
        for seed in [
            277, 844, 1669, 2436, 3879, 4435, 7_018_599, 9_503_327, 9_505_238, 9_612_616, 9_702_194,
            9_710_919, 11_004_448, 12_001_949, 12_002_035, 13_000_718, 14_008_592, 14_018_252, 18_002_073,
            18_002_457, 19_001_765, 19_002_168, 19_003_659, 19_005_304,
        ] {
            assert_eq!(run(seed, None).err(), None, "seed {seed}");
        }
    }

    #[test]
    fn a_seed_gives_the_same_run_twice() {
        let [one, other] = [(); 2].map(|()| {
            let mut trace = String::new();
            let _is_checked_elsewhere = run(7, Some(&mut trace));
            trace
        });
        assert!(one.lines().count() > 20 && one == other);
    }
}
