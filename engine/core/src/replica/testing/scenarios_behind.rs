//! Tests of a resync whose target is slower than the clients.

use std::time::Duration;

use super::world::Link;
use super::{Options, World, node};

const BLOCKS: u64 = 7000;
/// Client writes in flight.
const DEPTH: usize = 128;
/// Disk requests that the primary completes in each step. With `DEPTH` writes in flight, each exceeds the budget.
const PRIMARY_RATE: usize = 32;
const STEP: Duration = Duration::from_millis(4);

/// One step, in which clients write to random blocks, and the target takes `target_rate` messages.
fn step(world: &mut World, target_rate: usize) {
    for _ in world.waiting(node(1))..DEPTH {
        let block = world.rng.below(BLOCKS);
        if !world.history.busy(block) {
            world.write(node(1), block, false);
        }
    }
    world.pass(STEP);
    for _ in 0..PRIMARY_RATE.min(world.nodes[&node(1)].pending.len()) {
        world.complete_disk(node(1), 0);
    }
    for _ in 0..target_rate {
        world.deliver(node(1), node(2));
    }
    world.settle();
}

/// The clients write twice as fast as the target can, to blocks all over the volume, and never stop.
#[test]
fn a_target_that_is_slower_than_the_clients_joins_in_one_resync() {
    let mut options = Options { blocks: BLOCKS, ..Options::default() };
    options.settings.resync_latency_budget = Duration::from_millis(10);
    let mut world = World::new(&options);
    world.run(12);
    world.crash(node(2));
    world.run(20);
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = true;
    world.silent.insert(Link(node(1), node(2)));
    (0..250).for_each(|_| step(&mut world, 0));
    let resyncs = world.sent["resync_start"];
    world.start(node(2));
    let mut took = Duration::ZERO;
    while !world.all_in_sync() {
        step(&mut world, 8);
        took += STEP;
        assert!(took < Duration::from_secs(40), "{:#?}", world.summary());
    }
    assert_eq!(world.sent["resync_start"], resyncs + 1, "the resync was stopped");
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = false;
    world.silent.clear();
    world.converge();
}
