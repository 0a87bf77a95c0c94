//! A new primary serves while it is compared with the other members [R11].

use std::time::Duration;

use crate::types::{Nanos, ReplicaSlot};

use super::world::Hang;
use super::{Options, World, node};

const DIFFERS: u64 = 30;
/// A second differing block, two regions after `DIFFERS`.
const DIFFERS_TOO: u64 = 60;

/// Builds a world in which only nodes 2 and 3 of `replicas` are alive. Two unacknowledged writes reached only node 2,
/// which is the new primary. Node 3 follows node 2, but the comparison of the first region never ends, because node 3's
/// disk reads hang. Also returns the tag that node 2 has in block `DIFFERS`.
fn compared_without_end(replicas: u64) -> (World, u64) {
    let mut options = Options { replicas, ..Options::default() };
    options.settings.resync_window_bytes = 65_536; // one chunk at a time
    options.settings.intent_regions_max = 2;
    let mut world = World::new(&options);
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    for other in 3..=replicas {
        world.cut_wire(node(1), node(other));
    }
    let tag = world.write(node(1), DIFFERS, false);
    world.write(node(1), DIFFERS_TOO, false);
    world.settle();
    assert_eq!(world.nodes[&node(2)].disk.data[30], tag);
    for gone in (1..=replicas).filter(|n| ![2, 3].contains(n)) {
        world.crash(node(gone));
    }
    world.restore_wires();
    world.nodes.get_mut(&node(3)).unwrap().hangs.push(Hang::Read);
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    world.run(4);
    assert_eq!(world.serving(), Some(node(2)), "{:#?}", world.summary());
    (world, tag)
}

fn return_reads(world: &mut World) {
    world.nodes.get_mut(&node(3)).unwrap().hangs.clear();
}

fn intents(world: &mut World, at: u64) -> u64 {
    world.replica(node(at)).status().intent_regions
}

#[test]
fn r11_a_block_is_read_only_once_it_is_equal_on_all_members() {
    let (mut world, tag) = compared_without_end(3);
    assert!(world.replica(node(2)).status().comparing);
    world.read(node(2), DIFFERS);
    world.read(node(2), 3);
    world.extents(node(2));
    world.run(4);
    assert_eq!(world.waiting(node(2)), 1, "only what was not compared yet waits");
    assert!(world.extents.iter().all(|extent| !extent.hole), "a hole would say what is read there");
    return_reads(&mut world);
    world.run(2);
    assert_eq!(world.waiting(node(2)), 0, "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(3)].disk.data[30], tag);
    world.converge();
    assert!(!world.replica(node(2)).status().comparing);
}

#[test]
fn a_write_waits_for_no_comparison_and_makes_its_blocks_equal() {
    let (mut world, _) = compared_without_end(3);
    let before = world.acked_writes;
    world.read(node(2), DIFFERS_TOO);
    world.run(2);
    assert_eq!(world.waiting(node(2)), 1);
    world.write(node(2), DIFFERS_TOO, false);
    world.run(2);
    assert_eq!((world.acked_writes, world.waiting(node(2))), (before + 1, 0), "{:#?}", world.summary());
    return_reads(&mut world);
    world.converge();
}

#[test]
fn a_full_intent_map_keeps_no_write_waiting_while_members_are_compared() {
    let (mut world, _) = compared_without_end(3);
    let before = world.acked_writes;
    world.write(node(2), 3, false);
    world.run(2);
    assert_eq!(
        world.acked_writes,
        before + 1,
        "room is made only once all are equal: {:#?}",
        world.summary()
    );
    return_reads(&mut world);
    world.converge();
}

#[test]
fn a_member_that_lost_its_session_is_compared_from_where_it_was() {
    let (mut world, tag) = compared_without_end(3);
    world.write(node(2), DIFFERS_TOO, false);
    world.run(1);
    world.disconnect(node(2), node(3));
    return_reads(&mut world);
    let compared = |world: &World| world.sent.get("compare").copied().unwrap_or_default();
    let before = compared(&world);
    world.run(10);
    assert!(world.config.member(node(3)).is_some());
    assert_eq!(world.nodes[&node(3)].disk.data[30], tag);
    assert!(compared(&world) - before <= 3, "what was written since is equal");
    world.converge();
}

#[test]
fn r5_no_intent_is_cleared_before_all_members_are_equal() {
    let (mut world, _) = compared_without_end(3);
    world.write(node(2), DIFFERS_TOO, false);
    world.flush(node(2));
    world.run(60);
    assert_eq!(world.acked_flushes, 1);
    assert!(world.config.member(node(3)).is_some());
    // Node 2 has the intent bits of both differing regions, and node 3 that of the region that was written again.
    assert_eq!((intents(&mut world, 2), intents(&mut world, 3)), (2, 1));
    return_reads(&mut world);
    world.run(60);
    assert_eq!((intents(&mut world, 2), intents(&mut world, 3)), (0, 0), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r12_what_makes_a_member_equal_is_marked_for_the_missing() {
    let (mut world, tag) = compared_without_end(4);
    assert!(world.config.member(node(4)).is_none(), "removed before node 3 got the block");
    return_reads(&mut world);
    world.run(60);
    assert_eq!(world.nodes[&node(3)].disk.data[30], tag);
    assert_eq!(intents(&mut world, 3), 0);
    // Node 3 got the block only after node 4 was removed, and must still mark it as dirty for node 4.
    assert!(world.replica(node(3)).local.metadata.dirty(ReplicaSlot(3)).unwrap().get(DIFFERS));
    world.converge();
}

#[test]
fn a_move_does_not_wait_until_members_are_equal() {
    let (mut world, _) = compared_without_end(3);
    let now = Nanos(world.now);
    world.replica(node(2)).begin_move(now, node(3)).unwrap();
    world.collect(node(2));
    world.run(6);
    assert_eq!(world.config.primary.unwrap().node, node(3), "{:#?}", world.summary());
    return_reads(&mut world);
    world.run(4);
    assert_eq!(world.serving(), Some(node(3)), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn a_block_that_a_client_reads_is_compared_first() {
    let mut options = Options { blocks: 64 * 256, ..Options::default() };
    options.settings.intent_regions_max = 256;
    options.settings.resync_window_bytes = 256 << 10; // one chunk at a time
    let mut world = World::new(&options);
    world.run(20);
    let blocks = || (0..200).map(|region| region * 16);
    blocks().for_each(|block| {
        world.write(node(1), block, false);
    });
    world.run(2);
    world.crash(node(1));
    world.pass(Duration::from_millis(1700));
    world.start(node(1));
    assert!(world.failover());
    world.pass(Duration::from_millis(20));
    // Node 1 has restarted, so it is removed and resynced. Once it is a member again, a second failover promotes it.
    world.run(100);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    blocks().for_each(|block| {
        world.write(node(2), block, false);
    });
    world.run(2);
    world.nodes.get_mut(&node(2)).unwrap().cut_off = true;
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    world.nodes.get_mut(&node(2)).unwrap().cut_off = false;
    while world.serving() != Some(node(1)) {
        assert!(world.step(), "{:#?}", world.summary());
    }
    let compared = |world: &World| world.sent.get("compare").copied().unwrap_or_default();
    let before = compared(&world);
    world.read(node(1), 199 * 16);
    while world.waiting(node(1)) > 0 {
        assert!(world.step(), "{:#?}", world.summary());
    }
    assert!(compared(&world) - before < 20, "it waited for {} others", compared(&world) - before);
    world.converge();
}
