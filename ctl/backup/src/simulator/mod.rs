//! Runs the pure parts of backups for years of simulated time: two sites of a mirror with plans, timers and backups by
//! hand, and one target. Machines and the target go back in time, clocks step, writers lose their locks, and the target
//! fills up. docs/internals/backups.md has the rules B1 to B3.
//!
//! ```text
//! world      the machines and the target, and what a backup, a look and a restore do to them
//! events     what happens to that world
//! checks     the rules, judged by what each backup really holds
//! moves      a smaller world, in which a volume moves among the directories of a plan by label
//! ```

mod checks;
mod events;
mod moves;
mod world;

use std::collections::BTreeMap;

use blkrepl_core::mutation::{self, Mutation};

use self::world::{DAY, World};
use crate::manifest::{Image, Owner};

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
fn run(seed: u64, days: u64) -> Result<BTreeMap<&'static str, u64>, Violation> {
    let mut world = World::new(seed);
    let end = world.now + days * DAY;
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
        let counts = run(seed, DAYS).unwrap_or_else(|Violation { rule, text }| panic!("{rule}: {text}"));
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

/// A backup by hand of this machine.
fn back_up(world: &mut World, at: usize) -> Image {
    assert_eq!(world.run(at, Owner::Hand, None), Ok(true));
    world.target.manifest.images.last().unwrap().clone()
}

#[test]
fn a_site_that_has_followed_the_other_does_not_continue_its_own_branch() {
    let mut world = World::new(2);
    // As after it has gone back in time.
    world.machines[1].is_source = true;
    let own = back_up(&mut world, 1);
    world.switch();
    assert!(!world.machines[1].is_source);
    world.switch();
    assert_ne!(back_up(&mut world, 1).branch(), own.branch());
}

#[test]
fn a_switch_does_not_hide_a_restore_whose_backups_the_directory_has_lost() {
    for restorer in [0, 1] {
        let mut world = World::new(2);
        let head = back_up(&mut world, 0);
        let earlier = world.target.clone();
        for site in [0, 1] {
            if site == restorer {
                world.restore_elsewhere(site, &head);
                back_up(&mut world, site);
            }
            if site == 0 {
                world.switch();
            }
        }
        world.target = earlier;
        assert_ne!(back_up(&mut world, 1).branch(), head.branch(), "site {restorer} has restored");
    }
}

#[test]
fn a_restore_from_another_directory_begins_a_branch_also_if_this_one_has_gone_back() {
    let mut world = World::new(2);
    let [first, head] = [(); 2].map(|()| back_up(&mut world, 0));
    let earlier = world.target.clone();
    back_up(&mut world, 0);
    world.target = earlier;
    world.restore_elsewhere(0, &first);
    assert_ne!(back_up(&mut world, 0).branch(), head.branch());
    assert!(world.chosen(None).is_ok(), "the branches are rivals");
}

#[test]
fn a_backup_from_before_a_restore_is_not_continued_whatever_the_record_lacks() {
    type Act = fn(&mut World);
    let nothing: Act = |_| ();
    let is_killed: Act = |world| {
        assert_eq!(world.back_up(0, Owner::Hand, None, None, Some(world::Mishap::Killed)), Ok(true));
    };
    let is_promoted_by_force: Act = |world| world.machines[0].lineage.0 += 1;
    let target_goes_back: Act = |world| {
        let earlier = world.target.clone();
        let bookmarks = world.machines[0].bookmarks.clone();
        back_up(world, 0);
        world.target = earlier;
        world.machines[0].bookmarks.splice(..0, bookmarks);
    };
    let cases = [(is_killed, nothing), (is_promoted_by_force, nothing), (nothing, target_goes_back)];
    for (case, (before, after)) in cases.into_iter().enumerate() {
        let mut world = World::new(2);
        let first = back_up(&mut world, 0);
        before(&mut world);
        world.restore_elsewhere(0, &first);
        after(&mut world);
        assert_ne!(back_up(&mut world, 0).branch(), first.branch(), "case {case}");
        assert!(world.chosen(None).is_ok(), "case {case}: the branches are rivals");
    }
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

#[test]
fn the_shorter_rule_of_a_machine_that_has_gone_back_has_a_grace_after_the_fork() {
    fn work(world: &mut World, hours: u64) {
        for _ in 0..hours {
            world.now += world::HOUR;
            assert_eq!(world.turn(0, None), Ok(()));
        }
    }
    let mut world = World::new(2);
    world.machines[0].plan.every_s = Some(world::HOUR);
    world.machines[0].plan.keep = "1x1d".parse().ok();
    work(&mut world, 1);
    let image = world.machines[0].clone();
    world.machines[0].plan.keep = "24x1h".parse().ok();
    work(&mut world, 4);
    let before = Vec::from_iter(world.listing().backups.iter().map(|backup| backup.id()));
    let newest = world.target.manifest.images.last().unwrap().clone();
    world.machines[0] = image;
    work(&mut world, 1);
    world.restore(0, &newest, false);
    work(&mut world, 1);
    let after = Vec::from_iter(world.listing().backups.iter().map(|backup| backup.id()));
    assert!(before.len() == 5 && before.iter().all(|id| after.contains(id)), "{before:?} became {after:?}");
    assert!(world.machines[0].record.holding.removal.is_some());
}

/// They have found a restore that outlasted `mirror follow`, and good health while all branches were closed. They have
/// also found branches that went on after the mirror had overwritten their volume, or after a restore and a switch,
/// and the advice to choose a backup of an earlier release.
#[test]
fn the_seeds_that_once_failed_are_clean() {
    for seed in [9, 13, 31, 121, 5014] {
        assert_eq!(run(seed, DAYS).err(), None);
    }
    assert_eq!(run(980_039, 60).err(), None);
}

#[test]
fn each_rule_catches_its_mutation() {
    for (mutation, rule) in [(Mutation::B1, "B1"), (Mutation::B2, "B2"), (Mutation::B3, "B3")] {
        mutation::set(Some(mutation));
        let is_caught = (1..100).any(|seed| run(seed, DAYS).is_err_and(|violation| violation.rule == rule));
        mutation::set(None);
        assert!(is_caught, "no seed breaks {rule}");
    }
}
