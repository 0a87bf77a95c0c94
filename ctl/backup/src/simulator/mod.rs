//! Runs the pure parts of backups for years of simulated time: two sites of a mirror with plans, timers and backups by
//! hand, and one target. Machines and the target go back in time, clocks step, writers lose their locks, and the target
//! fills up. docs/internals/backups.md has the rules B1 to B3.
//!
//! ```text
//! world      the machines and the target, and what a backup, a look and a restore do to them
//! events     what happens to that world
//! checks     the rules, judged by what each backup really holds
//! ```

mod checks;
mod events;
mod world;

use std::collections::BTreeMap;

use blkrepl_core::mutation::{self, Mutation};

use self::world::{DAY, World};
use crate::manifest::Owner;

/// The simulated time of one seed.
const DAYS: u64 = 2 * 365;

/// A rule that is broken, and how.
#[derive(Debug, PartialEq, Eq)]
struct Violation {
    rule: &'static str,
    text: String,
}

type Checked = Result<(), Violation>;

/// Runs a seed. Returns how often it has reached each situation.
fn run(seed: u64) -> Result<BTreeMap<&'static str, u64>, Violation> {
    let mut world = World::new(seed);
    let end = world.now + DAYS * DAY;
    while world.now < end {
        world.step().map_err(|violation| {
            let log = world.log.join("\n");
            Violation { text: format!("seed {seed}: {}\n{log}", violation.text), ..violation }
        })?;
    }
    Ok(world.reached)
}

/// `BLKREPL_SEED` is the first seed, and `BLKREPL_ROUNDS` multiplies their number.
#[test]
fn seeds_are_clean() {
    let number = |variable| std::env::var(variable).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("BLKREPL_SEED").unwrap_or(1);
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in first..first + 4 * number("BLKREPL_ROUNDS").unwrap_or(1) {
        let counts = run(seed).unwrap_or_else(|Violation { rule, text }| panic!("{rule}: {text}"));
        counts.into_iter().for_each(|(what, count)| *reached.entry(what).or_default() += count);
    }
    blkrepl_testkit::report::measured("backup_seeds", &format!("{reached:?}"));
    let advice = ["advice: choose", "advice: restore", "advice: run", "advice: plan", "advice: check"];
    let others = [
        "healthy",
        "fork",
        "refused restore",
        "grace",
        "removed",
        "lost lock",
        "new plan",
        "restore elsewhere",
        "full put off",
        "no room",
    ];
    for what in advice.iter().chain(&others) {
        assert!(reached.contains_key(what), "no seed has reached '{what}': {reached:?}");
    }
}

#[test]
fn a_restore_from_another_directory_begins_a_branch_also_if_this_one_has_gone_back() {
    let mut world = World::new(2);
    let back_up = |world: &mut World| {
        assert_eq!(world.run(0, Owner::Hand, None), Ok(true));
        world.target.manifest.images.last().unwrap().clone()
    };
    let [first, head] = [(); 2].map(|()| back_up(&mut world));
    let earlier = world.target.clone();
    back_up(&mut world);
    world.target = earlier;
    world.restore_elsewhere(0, &first);
    assert_ne!(back_up(&mut world).branch(), head.branch());
    assert!(world.chosen(None).is_ok(), "the branches are rivals");
}

#[test]
fn a_rule_that_is_set_back_within_a_day_of_a_longer_one_has_a_grace() {
    let mut world = World::new(2);
    world.machines[0].plan.every_s = Some(world::HOUR);
    let mut backups_after = |keep: &str, hours| {
        world.machines[0].plan.keep = keep.parse().ok();
        for _ in 0..hours {
            world.now += world::HOUR;
            assert_eq!(world.turn(0, None), Ok(()));
        }
        (world.listing().backups.len(), world.machines[0].record.holding.removal.is_some())
    };
    assert_eq!(backups_after("1x1d", 2), (2, false));
    assert_eq!(backups_after("24x1h", 4), (6, false));
    assert_eq!(backups_after("1x1d", 1), (7, true));
    assert_eq!(backups_after("1x1d", 25), (2, false));
}

/// They have found a restore that outlasted `mirror follow`, and good health while all branches were closed. They have
/// also found branches that went on after the mirror had overwritten their volume, or after a restore and a switch.
#[test]
fn the_seeds_that_once_failed_are_clean() {
    for seed in [9, 13, 31, 121, 5014] {
        assert_eq!(run(seed).err(), None);
    }
}

#[test]
fn each_rule_catches_its_mutation() {
    for (mutation, rule) in [(Mutation::B1, "B1"), (Mutation::B2, "B2"), (Mutation::B3, "B3")] {
        mutation::set(Some(mutation));
        let is_caught = (1..100).any(|seed| run(seed).is_err_and(|violation| violation.rule == rule));
        mutation::set(None);
        assert!(is_caught, "no seed breaks {rule}");
    }
}
