//! The simulator of two sites. It runs this crate and the real rules of a mirror's record, on a model of the volumes
//! that keeps the promises of the rules P1 to P16. One seed decides everything.
//!
//! ```text
//! run -> node, link -> world -> volume
//! ```
//!
//! `BLKREPL_SEED` is the first seed, and `BLKREPL_ROUNDS` multiplies their number. The steps of a failed seed are
//! printed. A further call to a site changes all steps, so check then that the fixed seeds still find their faults.

mod link;
mod node;
mod run;
mod volume;
mod world;

use std::collections::BTreeMap;

const SEEDS: u64 = 400;
/// What the seeds must have reached, or they show nothing.
const COVERAGE: &[&str] = &[
    "exact pass",
    "loose pass",
    "pass resumed",
    "voucher cut",
    "pass from a common point",
    "pass that compares everything",
    "forced promotion",
    "switch",
    "volume joins",
    "volume leaves",
    "promotion during a change",
    "volume restored",
    "follow",
    "site set back",
    "site set back to another era",
    "recovery point given up",
    "rot",
    "comparison ends",
    "healed at both sites",
    "deletion",
    "caught up",
];

fn number(variable: &str) -> u64 {
    std::env::var(variable).map_or(1, |text| text.parse().unwrap())
}

#[test]
fn seeds_are_clean() {
    let first = number("BLKREPL_SEED");
    let mut seen = BTreeMap::new();
    for seed in first..first + SEEDS * number("BLKREPL_ROUNDS") {
        let world = run::run(seed);
        if let Some(violation) = world.violation {
            panic!("{}\nseed {seed}: {violation}", world.trace.join("\n"));
        }
        world.coverage.into_iter().for_each(|(what, count)| *seen.entry(what).or_insert(0) += count);
    }
    println!("{seen:?}");
    assert!(COVERAGE.iter().all(|what| seen.contains_key(what)), "{seen:?}");
}

#[test]
fn a_seed_always_takes_the_same_steps() {
    assert_eq!(run::run(7).trace, run::run(7).trace);
}

#[test]
fn a_volume_that_leaves_right_after_a_change_and_returns_keeps_the_common_point() {
    assert_eq!(run::run(706).violation, None);
}
