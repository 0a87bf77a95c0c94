//! Tests of growing a volume [R25].

use super::super::io::Event;
use super::world::Link;
use super::{Options, World, node, returning, two};
use crate::types::{Health, NodeId};

const MORE: u64 = 100;

/// Every replica gets ready, then the new size is committed.
fn grow(world: &mut World, blocks: u64) {
    world.prepare(blocks);
    for _ in 0..2000 {
        world.run(1);
        if world.resize(blocks) {
            return world.run(2);
        }
    }
    panic!("not ready: {:#?}", world.summary());
}

fn sizes(world: &World) -> Vec<u64> {
    let of = |id: &NodeId| world.nodes[id].replica.as_ref().unwrap().geometry().blocks();
    world.nodes.keys().map(of).collect()
}

fn away(world: &mut World, id: NodeId) {
    world.crash(id);
    world.run(40);
    assert!(world.config.member(id).is_none(), "{:#?}", world.summary());
}

/// Runs failovers until a primary serves, and returns that primary.
fn served_again(world: &mut World) -> NodeId {
    for _ in 0..200 {
        if let Some(primary) = world.serving() {
            return primary;
        }
        world.failover();
        world.run(1);
    }
    panic!("nobody serves: {:#?}", world.summary());
}

#[test]
fn r25_a_volume_grows_under_its_clients_and_nothing_is_copied() {
    for is_device in [false, true] {
        let mut world = two();
        world.nodes.values_mut().for_each(|n| n.disk.is_device = is_device);
        let before = world.config.clone();
        let compared = world.sent.get("compare").copied();
        world.write(node(1), 63, false);
        grow(&mut world, MORE);
        assert_eq!(sizes(&world), [MORE; 2]);
        world.read(node(1), 80);
        for block in [63, 64, MORE - 1] {
            world.write(node(1), block, false);
        }
        world.run(2);
        assert_eq!((world.acked_writes, world.waiting(node(1))), (4, 0));
        assert_eq!((&before.primary, &before.in_sync), (&world.config.primary, &world.config.in_sync));
        assert_eq!((world.sent.get("copy"), world.sent.get("compare").copied()), (None, compared));
        world.power_off(node(1));
        world.converge();
        assert_eq!(sizes(&world), [MORE; 2], "the superblock says so");
    }
}

#[test]
fn r25_nothing_is_committed_while_a_member_is_not_ready() {
    let mut world = two();
    world.nodes.get_mut(&node(2)).unwrap().disk.is_full = true;
    world.prepare(MORE);
    world.run(4);
    assert!(!world.resize(MORE));
    let growth = world.replica(node(2)).status().growth;
    assert!(growth.ready == growth.size && growth.failure.unwrap().contains("no space left"));
    assert_eq!(world.replica(node(2)).health(), Health::Healthy, "it serves what there is");
    // The operator frees some space and asks again.
    world.nodes.get_mut(&node(2)).unwrap().disk.is_full = false;
    grow(&mut world, MORE);
    world.write(node(1), MORE - 1, false);
    world.converge();
}

#[test]
fn r25_a_joiner_that_is_not_ready_for_the_new_size_does_not_join() {
    for is_full in [true, false] {
        let mut world = returning();
        world.hold_proposals = true;
        world.run(60);
        assert!(world.config.member(node(2)).is_none() && !world.proposals.is_empty());
        world.nodes.get_mut(&node(2)).unwrap().disk.is_full = is_full;
        world.prepare(MORE);
        world.run(2);
        // Node 2 hears nothing, as if its process stood still.
        world.silent.insert(Link(node(1), node(2)));
        world.nodes.get_mut(&node(2)).unwrap().cut_off = true;
        assert!(world.resize(MORE));
        world.hold_proposals = false;
        world.settle();
        assert!(world.config.member(node(2)).is_none(), "it has joined with the old size");
        world.silent.clear();
        world.nodes.get_mut(&node(2)).unwrap().cut_off = false;
        world.settle();
        assert_eq!(world.config.member(node(2)).is_some(), !is_full, "{:#?}", world.summary());
    }
}

#[test]
fn a_replica_that_was_away_grows_when_it_is_back_and_gets_what_was_written() {
    for is_device in [false, true] {
        let mut world = two();
        world.nodes.get_mut(&node(2)).unwrap().disk.is_device = is_device;
        away(&mut world, node(2));
        grow(&mut world, MORE);
        world.write(node(1), 5, false);
        world.write(node(1), 90, false);
        world.run(1);
        world.start(node(2));
        world.run(60);
        assert!(world.all_in_sync(), "{:#?}", world.summary());
        // The resync copies no more than the two writes that node 2 has missed.
        assert!(world.sent.get("copy").is_none_or(|copies| *copies <= 2), "{:?}", world.sent);
        world.converge();
        assert_eq!(sizes(&world), [MORE; 2]);
    }
}

#[test]
fn a_replica_without_room_for_what_was_committed_says_what_to_do() {
    let mut world = two();
    away(&mut world, node(2));
    grow(&mut world, MORE);
    world.nodes.get_mut(&node(2)).unwrap().disk.is_full = true;
    world.start(node(2));
    world.run(20);
    let failure = world.replica(node(2)).status().failure.unwrap();
    assert!(failure.contains("409600 bytes") && failure.contains("failed: no space left"), "{failure}");
    world.nodes.get_mut(&node(2)).unwrap().disk.is_full = false;
    world.converge();
}

#[test]
fn whoever_takes_over_before_it_has_grown_grows_first() {
    // All members crash after the new size is committed, and before any superblock records it.
    for is_device in [false, true] {
        let mut world = two();
        world.nodes.values_mut().for_each(|n| n.disk.is_device = is_device);
        world.prepare(MORE);
        while !world.resize(MORE) {
            world.run(1);
        }
        for id in [node(1), node(2)] {
            world.crash(id);
            world.start(id);
        }
        assert_eq!(sizes(&world), [64; 2]);
        let primary = served_again(&mut world);
        assert_eq!(world.replica(primary).geometry().blocks(), MORE);
        world.read(primary, MORE - 1);
        world.write(primary, MORE - 1, false);
        world.converge();
    }
}

#[test]
fn r12_whoever_is_added_before_a_member_has_grown_lacks_the_new_space_too() {
    let mut world = two();
    away(&mut world, node(2));
    world.prepare(MORE);
    while !world.resize(MORE) {
        world.run(1);
    }
    world.crash(node(1));
    world.add_replica(node(4));
    let slot = world.config.slot(node(4)).unwrap();
    world.start(node(1));
    assert_eq!(world.replica(node(1)).geometry().blocks(), 64);
    assert_eq!(served_again(&mut world), node(1));
    assert_eq!(world.replica(node(1)).local.metadata.dirty(slot).unwrap().count(), MORE);
}

#[test]
fn a_volume_grows_again_and_again_into_many_groups_of_its_bitmaps() {
    let mut world = World::new(&Options { replicas: 3, ..Options::default() });
    world.run(20);
    let mut last = 64;
    let mut written = 0;
    for blocks in [65, 30_000, 31_000, 61_441, 130_000] {
        if blocks == 31_000 {
            away(&mut world, node(3));
        }
        grow(&mut world, blocks);
        for block in [last - 1, last, blocks - 1] {
            if !world.history.busy(block) {
                world.write(node(1), block, false);
                world.run(1);
                written += 1;
            }
        }
        last = blocks;
    }
    assert_eq!(world.acked_writes, written);
    world.start(node(3));
    world.run(100);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert!(world.sent.get("copy").is_none_or(|copies| *copies < 2 * written), "{:?}", world.sent);
    world.power_off(node(1));
    world.converge();
    assert_eq!(sizes(&world), [130_000; 3]);
    let damaged = |e: &Event| matches!(e, Event::MetadataDamaged(_));
    assert!(!world.nodes.values().any(|n| n.events.iter().any(damaged)));
}

#[test]
fn a_replica_of_which_the_superblock_is_in_doubt_claims_nothing_after_it_has_grown() {
    let mut world = two();
    world.write(node(1), 3, false);
    away(&mut world, node(2));
    grow(&mut world, MORE);
    // One copy of its superblock is damaged.
    world.nodes.get_mut(&node(2)).unwrap().disk.meta.get_mut(&0).unwrap()[100] ^= 1;
    world.start(node(2));
    world.settle();
    let report = world.replica(node(2)).report();
    assert_eq!(report.member, None);
    world.converge();
}
