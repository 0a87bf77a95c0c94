//! Tests of which blocks are in doubt after a crash. If only the process has crashed, the recent map names them.

use std::time::Duration;

use super::scenarios_sums::{content, counts, plant, reads, serve_alone, status};
use super::{Options, ROTTEN, World, node};
use crate::types::BlockRange;

/// The ticks after which a block is no longer marked.
const FORGOTTEN: u32 = 110;

/// A world in sync, in which the first 8 blocks were written so long ago that only their intent bit is left.
fn paused(replicas: u64) -> World {
    let intent_keep = Duration::from_secs(60);
    let mut options = Options { replicas, blocks: 2500, intent_keep, ..Options::default() };
    options.settings.checksums = true;
    let mut world = World::new(&options);
    world.run(20);
    (0..8).for_each(|block| _ = world.write(node(1), block, false));
    world.run(FORGOTTEN);
    assert!(world.all_in_sync() && world.image(node(1)).intent.count() > 0, "{:#?}", world.summary());
    world
}

/// Starts node 1 again, and returns how many blocks are in doubt there.
fn restart(world: &mut World) -> u64 {
    world.start(node(1));
    world.run(2);
    status(world, 1).in_doubt
}

fn crash_and_restart(world: &mut World) -> u64 {
    (1..=world.nodes.len() as u64).for_each(|n| world.crash(node(n)));
    restart(world)
}

#[test]
fn c16_after_a_crash_of_the_process_only_recent_writes_are_in_doubt() {
    for replicas in [1, 2] {
        let mut world = paused(replicas);
        // A writer that never pauses keeps no other block of its region in doubt.
        world.write(node(1), 3, false);
        for _ in 0..FORGOTTEN + 10 {
            world.write(node(1), 4, true);
            world.run(1);
        }
        [2, 3].into_iter().for_each(|block| plant(&mut world, 1, block, ROTTEN));
        assert_eq!(crash_and_restart(&mut world), 1);
        serve_alone(&mut world);
        assert_eq!([2, 3].map(|block| reads(&mut world, block)), [false; 2]);
        assert!(reads(&mut world, 4));
        assert_eq!(counts(&mut world, 1), [2, 0, 1, 2]);
    }
}

#[test]
fn c16_a_write_after_a_pause_waits_for_nothing_but_its_data() {
    let mut world = paused(1);
    world.write(node(1), 3, false);
    world.complete_disk(node(1), 0);
    assert_eq!((world.waiting(node(1)), world.nodes[&node(1)].pending.len()), (0, 0));
}

#[test]
fn c16_a_replica_that_returns_late_still_heals_what_has_rotted() {
    let mut world = paused(2);
    let right = content(&world, 1, 3);
    plant(&mut world, 1, 3, ROTTEN);
    assert_eq!(crash_and_restart(&mut world), 0);
    serve_alone(&mut world);
    world.run(60);
    assert!(!reads(&mut world, 3));
    world.repairs.push(BlockRange::between(3, 4));
    world.start(node(2));
    world.run(60);
    assert!(reads(&mut world, 3));
    assert_eq!(content(&world, 1, 3), right);
}

#[test]
fn c17_a_block_stays_marked_until_its_content_and_its_sum_are_stable() {
    for ticks in (95..FORGOTTEN).chain([0]) {
        let mut world = paused(2);
        // The other writes keep the volume from pausing, which would save and flush everything.
        let tag = world.write(node(1), 3, false);
        for _ in 0..ticks {
            world.run(1);
            world.write(node(1), 4, false);
        }
        world.settle();
        [1, 2].into_iter().for_each(|n| world.crash(node(n)));
        // The disk loses its cache, but the machine stays up.
        let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
        disk.data.clone_from(&disk.stable);
        disk.sums.clone_from(&disk.stable_sums);
        world.history.power_lost();
        if restart(&mut world) == u64::from(ticks > 0) {
            assert_eq!(content(&world, 1, 3), tag, "after {ticks} ticks");
        }
        serve_alone(&mut world);
        assert!(reads(&mut world, 3) && reads(&mut world, 4), "after {ticks} ticks");
    }
}

#[test]
fn c17_a_write_that_hangs_stays_marked() {
    let mut world = paused(1);
    world.write(node(1), 3, false);
    let n = world.nodes.get_mut(&node(1)).unwrap();
    let write = n.pending.pop_front().unwrap();
    world.run(3 * FORGOTTEN);
    world.nodes.get_mut(&node(1)).unwrap().pending.push_back(write);
    assert_eq!(crash_and_restart(&mut world), 1);
}

#[test]
fn c17_doubt_outlasts_further_crashes_and_does_not_grow() {
    let mut world = paused(2);
    world.write(node(1), 3, true);
    world.settle();
    assert_eq!(crash_and_restart(&mut world), 1);
    serve_alone(&mut world);
    for block in [4, 5] {
        world.write(node(1), block, true);
        world.run(FORGOTTEN);
    }
    world.crash(node(1));
    assert_eq!(restart(&mut world), 1);
}

#[test]
fn c17_the_map_proves_nothing_after_a_reboot_a_process_without_it_or_a_restore() {
    let reboot: fn(&mut World) = |world| world.power_off(node(1));
    let other_process: fn(&mut World) = |world| {
        world.crash(node(1));
        let memory = world.nodes.get_mut(&node(1)).unwrap().recent.take();
        restart(world);
        world.crash(node(1));
        world.nodes.get_mut(&node(1)).unwrap().recent = memory;
    };
    let restore: fn(&mut World) = |world| {
        world.write(node(1), 3, false);
        world.settle();
        let copy = world.nodes[&node(1)].disk.clone();
        world.run(FORGOTTEN);
        world.crash(node(1));
        world.nodes.get_mut(&node(1)).unwrap().disk = copy;
    };
    for happen in [reboot, other_process, restore] {
        let mut world = paused(1);
        let region = world.config.geometry.blocks_per_region();
        let intended = world.image(node(1)).intent.count() * region;
        happen(&mut world);
        assert_eq!(restart(&mut world), intended);
        world.crash(node(1));
        assert_eq!(restart(&mut world), intended, "the new map has these blocks");
    }
}

#[test]
fn c18_an_only_copy_that_has_paused_has_nothing_in_doubt_after_a_power_loss() {
    let [mut alone, mut pair] = [1, 2].map(paused);
    for world in [&mut alone, &mut pair] {
        // In all, the pause lasts 12 s.
        world.run(FORGOTTEN + 20);
    }
    assert!(pair.image(node(1)).intent.count() > 0, "another member can tell rot from a write");
    plant(&mut alone, 1, 3, ROTTEN);
    alone.power_off(node(1));
    assert_eq!(restart(&mut alone), 0);
    serve_alone(&mut alone);
    assert_eq!([2, 3].map(|block| reads(&mut alone, block)), [true, false]);
}
