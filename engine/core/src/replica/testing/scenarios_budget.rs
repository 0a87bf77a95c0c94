//! Tests of a resync at its minimum rate, the floor, which applies while client requests exceed the latency budget.

use std::time::Duration;

use crate::types::ReplicaSlot;

use super::world::Hang;
use super::{Options, World, node};

const BLOCKS: u64 = 64 * 256;

fn lacking(world: &mut World) -> u64 {
    world.replica(node(1)).local.metadata.dirty(ReplicaSlot(1)).unwrap().count()
}

/// Runs one tick in which `reads` client reads exceed the budget. Returns how many blocks the resync copied meanwhile.
fn tick_of_late_reads(world: &mut World, reads: u64) -> u64 {
    let before = lacking(world);
    world.nodes.get_mut(&node(1)).unwrap().hangs.push(Hang::Read);
    (0..reads).for_each(|n| world.read(node(1), BLOCKS - 1 - n));
    world.settle();
    world.pass(Duration::from_millis(50));
    world.nodes.get_mut(&node(1)).unwrap().hangs.clear();
    world.settle();
    before - lacking(world)
}

/// A resync of dirty runs of `run` blocks, which has fallen to its floor under `reads` late reads per tick. Its first
/// two chunks still hang.
fn at_floor(run: u64, reads: u64) -> World {
    let mut options = Options { blocks: BLOCKS, ..Options::default() };
    options.settings.resync_latency_budget = Duration::from_millis(10);
    let mut world = World::new(&options);
    world.run(12);
    world.crash(node(2));
    world.run(20);
    for n in 0..500 {
        world.zero_bytes(node(1), n * 16 * 4096, run * 4096);
        world.settle();
    }
    world.run(60);
    // The first two chunks hang, so that the resync makes no progress until its limit has fallen to the floor.
    world.nodes.get_mut(&node(2)).unwrap().hangs = vec![Hang::Write(0), Hang::Write(16)];
    world.read(node(1), BLOCKS - 1);
    world.start(node(2));
    world.run(6);
    for _ in 0..8 {
        tick_of_late_reads(&mut world, reads);
    }
    world
}

/// The blocks per tick that a resync copies at its floor, with dirty runs of `run` blocks and `reads` late reads per
/// tick.
fn floor(run: u64, reads: u64) -> u64 {
    let mut world = at_floor(run, reads);
    world.nodes.get_mut(&node(2)).unwrap().hangs.clear();
    world.settle();
    for _ in 0..2 {
        tick_of_late_reads(&mut world, reads);
    }
    let brought: Vec<u64> = (0..5).map(|_| tick_of_late_reads(&mut world, reads)).collect();
    assert!(brought.iter().all(|blocks| *blocks == brought[0]), "{brought:?}");
    world.run(100);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    brought[0]
}

#[test]
fn at_its_floor_a_resync_copies_one_run_more_for_eight_answers_to_clients() {
    assert_eq!([4, 8, 64].map(|reads| floor(1, reads)), [1, 2, 9]);
}

#[test]
fn at_its_floor_a_resync_keeps_to_its_window_and_to_256_kib_a_tick() {
    assert_eq!(floor(1, 200), 16);
    assert_eq!(floor(8, 200), 64);
}

#[test]
fn an_abandoned_chunk_takes_one_tick_at_the_floor_although_its_blocks_go_one_by_one() {
    let mut world = at_floor(16, 2);
    world.write(node(1), 0, false);
    world.settle();
    tick_of_late_reads(&mut world, 2);
    assert_eq!(world.waiting(node(1)), 0, "the chunk is abandoned");
    world.nodes.get_mut(&node(2)).unwrap().hangs.clear();
    world.settle();
    tick_of_late_reads(&mut world, 2);
    let dirty = world.replica(node(1)).local.metadata.dirty(ReplicaSlot(1)).unwrap();
    let first = dirty.next_set(0).unwrap();
    assert!((32..256).contains(&first), "the resync is at block {first}");
}
