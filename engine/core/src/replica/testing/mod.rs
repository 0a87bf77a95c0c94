//! A small simulated cluster, the *world*, for unit and scenario tests. It has disks with a volatile cache, links, a
//! committed config that reaches the nodes late, leases, crashes and power loss. One seed decides every random choice,
//! and scenarios inject their faults explicitly.
//!
//! A block holds a *tag*, a number that identifies a write, instead of bytes. The world records the answers to clients,
//! and checks that no acknowledged write is lost and that no read returns stale data.

mod breaks;
mod committed;
mod disk;
mod driver;
mod history;
mod intended;
mod power;
mod random;
mod scenarios;
mod scenarios_ailing;
mod scenarios_behind;
mod scenarios_budget;
mod scenarios_doubt;
mod scenarios_equal;
mod scenarios_extents;
mod scenarios_faults;
mod scenarios_flush;
mod scenarios_force;
mod scenarios_grow;
mod scenarios_hang;
mod scenarios_intent;
mod scenarios_reasons;
mod scenarios_refusals;
mod scenarios_replace;
mod scenarios_rest;
mod scenarios_rules;
mod scenarios_schedules;
mod scenarios_sick;
mod scenarios_stop;
mod scenarios_sums;
mod scenarios_turns;
mod scenarios_verify;
mod world;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

pub(super) use disk::TestDisk;
pub(super) use history::History;
pub(super) use world::{Options, World, node};

/// The tag of a silently corrupted block, which the disk returns without an error.
const ROTTEN: u64 = 0xbad << 32;

/// A world with two replicas in sync; node 1 is primary.
pub(super) fn two() -> World {
    let mut world = World::new(&Options::default());
    world.run(12);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world
}

/// A world with three replicas in sync; node 1 is primary.
pub(super) fn three() -> World {
    let mut world = World::new(&Options { replicas: 3, ..Options::default() });
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world
}

/// A world in which node 2 was removed from the in-sync set, lacks block 5, and has restarted but not reconnected yet.
pub(super) fn returning() -> World {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    world.write(node(1), 5, false);
    world.run(60);
    world.start(node(2));
    world
}

/// Runs the world until one more message of this kind has been sent.
pub(super) fn until_sent(world: &mut World, kind: &str) {
    let count = |w: &World| w.sent.get(kind).copied().unwrap_or_default();
    let before = count(world);
    for _ in 0..10_000 {
        if count(world) > before {
            return;
        }
        if !world.step() {
            world.pass(std::time::Duration::from_millis(10));
        }
    }
    panic!("no {kind} is sent: {:#?}", world.summary());
}

/// Deterministic random numbers.
#[derive(Debug, Clone)]
pub(super) struct Rng(SplitMix64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}
