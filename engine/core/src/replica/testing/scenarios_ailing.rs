//! Disk errors that strike all members at once, and pass [R36]. No node is restarted to get the volume back.

use std::time::Duration;

use super::{Options, TestDisk, World, node, three, two};
use crate::replica::Event;
use crate::types::{Health, Nanos, NodeId, ProposalOutcome};

fn change_disks(world: &mut World, ids: &[u64], change: impl Fn(&mut TestDisk)) {
    ids.iter().for_each(|id| change(&mut world.nodes.get_mut(&node(*id)).unwrap().disk));
}

fn members(world: &World) -> Vec<NodeId> {
    world.config.in_sync.iter().map(|member| member.node).collect()
}

fn is_healthy(world: &mut World, id: u64) -> bool {
    world.replica(node(id)).health() == Health::Healthy
}

/// Writes a block through the primary, and expects an acknowledgement.
fn assert_writes(world: &mut World, block: u64) {
    let primary = world.config.primary.unwrap().node;
    let acked = world.acked_writes;
    world.overwrite(primary, block);
    world.run(2);
    assert_eq!(world.acked_writes, acked + 1, "{:#?}", world.summary());
}

/// Node 1 is the only member, and has nothing unflushed.
fn alone() -> World {
    let mut world = two();
    world.crash(node(2));
    world.run(60);
    assert_eq!(members(&world), [node(1)]);
    world
}

#[test]
fn r36_disks_that_fill_together_behave_like_one_full_disk() {
    for (seed, replicas) in (0..40).zip([2, 3].into_iter().cycle()) {
        let mut world = World::new(&Options { seed, replicas, ..Options::default() });
        let all: Vec<u64> = (1..=replicas).collect();
        world.run(20);
        assert_writes(&mut world, 1);
        change_disks(&mut world, &all, |disk| disk.lacks_blocks = true);
        world.errors_allowed = true;
        world.write(node(1), 2, false);
        world.write(node(1), 40, true);
        world.read(node(1), 1);
        world.run(2);
        assert_eq!((world.errors, world.waiting(node(1))), (2, 0), "{:#?}", world.summary());
        world.errors_allowed = false;
        assert_writes(&mut world, 1);
        world.zero_bytes(node(1), 4096, 4096);
        world.flush(node(1));
        world.run(2);
        assert!(world.waiting(node(1)) == 0 && is_healthy(&mut world, 1), "{:#?}", world.summary());
        change_disks(&mut world, &all, |disk| disk.lacks_blocks = false);
        assert_writes(&mut world, 2);
        world.converge();
    }
}

#[test]
fn r36_a_successor_that_fills_during_the_handover_serves() {
    let mut world = two();
    change_disks(&mut world, &[1], |disk| disk.lacks_blocks = true);
    world.hold_proposals = true;
    world.write(node(1), 2, false);
    world.run(2);
    assert_eq!(world.proposals.len(), 1, "{:#?}", world.summary());
    change_disks(&mut world, &[2], |disk| disk.meta_error = true);
    world.hold_proposals = false;
    world.run(100);
    assert_eq!(members(&world), [node(2)]);
    change_disks(&mut world, &[2], |disk| disk.meta_error = false);
    world.run(12);
    assert_writes(&mut world, 2);
    change_disks(&mut world, &[1], |disk| disk.lacks_blocks = false);
    world.converge();
}

#[test]
fn r36_a_secondary_that_could_not_write_takes_over_from_a_dead_primary() {
    let mut world = two();
    change_disks(&mut world, &[2], |disk| disk.write_error = true);
    world.hold_proposals = true;
    world.write(node(1), 2, false);
    world.run(2);
    world.crash(node(1));
    world.proposals.clear();
    world.hold_proposals = false;
    change_disks(&mut world, &[2], |disk| disk.write_error = false);
    world.run(40);
    assert!(!is_healthy(&mut world, 2), "a third member would come first");
    world.run(30);
    assert!(is_healthy(&mut world, 2) && world.failover(), "{:#?}", world.summary());
    world.run(20);
    assert_writes(&mut world, 2);
    world.converge();
}

#[test]
fn r36_a_secondary_that_was_not_removed_gets_its_write_again() {
    let mut world = two();
    change_disks(&mut world, &[2], |disk| disk.write_error = true);
    world.hold_proposals = true;
    world.write(node(1), 2, false);
    world.run(2);
    change_disks(&mut world, &[2], |disk| disk.write_error = false);
    assert_eq!(world.acked_writes, 0);
    world.run(70);
    assert_eq!((world.acked_writes, members(&world).len()), (1, 2), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r9_r36_a_full_primary_keeps_the_role_if_its_member_cannot_flush() {
    let mut world = two();
    assert_writes(&mut world, 1);
    change_disks(&mut world, &[1], |disk| disk.lacks_blocks = true);
    change_disks(&mut world, &[2], |disk| disk.flush_error = true);
    world.errors_allowed = true;
    world.write(node(1), 2, false);
    world.run(4);
    assert_eq!((members(&world), world.errors), (vec![node(1)], 1), "{:#?}", world.summary());
    change_disks(&mut world, &[1], |disk| disk.lacks_blocks = false);
    world.converge();
}

#[test]
fn an_error_of_a_durable_write_counts_as_a_failed_flush() {
    let mut world = two();
    assert_writes(&mut world, 1);
    change_disks(&mut world, &[2], |disk| disk.write_error = true);
    world.hold_proposals = true;
    world.write(node(1), 2, true);
    world.settle();
    assert!(world.replica(node(2)).status().failure.is_some(), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r36_the_role_goes_to_the_member_that_has_room() {
    let mut world = three();
    change_disks(&mut world, &[1, 2], |disk| disk.lacks_blocks = true);
    world.write(node(1), 2, false);
    world.run(20);
    assert_eq!((members(&world), world.serving()), (vec![node(3)], Some(node(3))));
    for id in [1, 2] {
        let failure = world.replica(node(id)).status().failure.unwrap();
        assert!(failure.starts_with("writing data failed: no space left; free"), "{failure}");
    }
    change_disks(&mut world, &[1, 2], |disk| disk.lacks_blocks = false);
    world.converge();
}

#[test]
fn r36_an_ailing_primary_leaves_a_silent_member_time_to_take_over() {
    let mut world = two();
    world.cut(node(1), node(2));
    change_disks(&mut world, &[1], |disk| disk.write_error = true);
    world.write(node(1), 2, false);
    world.run(150);
    assert_eq!((members(&world).len(), is_healthy(&mut world, 1)), (2, false));
    world.errors_allowed = true;
    world.run(20);
    assert_eq!((members(&world), world.errors, is_healthy(&mut world, 1)), (vec![node(1)], 1, true));
    world.converge();
}

#[test]
fn r36_the_only_member_repeats_a_write_of_metadata_and_is_read_meanwhile() {
    let mut world = alone();
    change_disks(&mut world, &[1], |disk| disk.meta_error = true);
    world.write(node(1), 40, false);
    world.read(node(1), 1);
    world.run(100);
    assert_eq!((world.waiting(node(1)), is_healthy(&mut world, 1)), (1, true), "{:#?}", world.summary());
    let told = world.nodes[&node(1)].events.iter().filter(|event| matches!(event, Event::Ailing(_)));
    assert_eq!(told.count(), 1);
    world.pass(world.config.settings.disk_timeout);
    assert!(!is_healthy(&mut world, 1), "errors without end count as a hang");
    change_disks(&mut world, &[1], |disk| disk.meta_error = false);
    world.run(12);
    assert_eq!((world.acked_writes, is_healthy(&mut world, 1)), (1, true), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r36_the_only_member_repeats_a_flush_that_has_nothing_to_lose() {
    let mut options = Options::default();
    options.settings.checksums = true;
    let mut world = World::new(&options);
    world.run(20);
    world.crash(node(2));
    world.run(60);
    assert_writes(&mut world, 1);
    world.run(200);
    assert_writes(&mut world, 1);
    change_disks(&mut world, &[1], |disk| disk.flush_error = true);
    world.run(100);
    assert!(world.replica(node(1)).local.ailment.is_some(), "no flush was tried: {:#?}", world.summary());
    assert_writes(&mut world, 2);
    change_disks(&mut world, &[1], |disk| disk.flush_error = false);
    world.run(100);
    assert_eq!(world.replica(node(1)).status().intent_regions, 0, "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r36_a_restarted_member_outlasts_a_disk_that_refuses_its_first_write() {
    let mut world = alone();
    world.crash(node(1));
    change_disks(&mut world, &[1], |disk| disk.meta_error = true);
    world.start(node(1));
    world.run(100);
    assert!(!world.failover());
    change_disks(&mut world, &[1], |disk| disk.meta_error = false);
    world.run(12);
    assert!(world.failover(), "{:#?}", world.summary());
    world.run(2);
    assert_writes(&mut world, 2);
    world.converge();
}

#[test]
fn r36_a_new_primary_that_cannot_read_waits_for_its_disk_if_its_member_goes() {
    let mut world = three();
    assert_writes(&mut world, 1);
    world.crash(node(1));
    change_disks(&mut world, &[2], |disk| disk.bad = vec![1]);
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    while world.replica(node(2)).local.ailment.is_none() {
        assert!(world.step(), "{:#?}", world.summary());
    }
    world.crash(node(3));
    for (id, proposal) in std::mem::take(&mut world.proposals) {
        world.outcome(id, proposal.id, ProposalOutcome::Refused("it has restarted".into()));
    }
    change_disks(&mut world, &[2], |disk| disk.bad.clear());
    world.run(100);
    assert_eq!(members(&world), [node(2)], "{:#?}", world.summary());
    assert_writes(&mut world, 1);
    world.converge();
}

#[test]
fn an_ailing_replica_stops_without_the_clean_mark() {
    let mut world = alone();
    change_disks(&mut world, &[1], |disk| disk.meta_error = true);
    world.write(node(1), 40, false);
    world.run(2);
    let now = Nanos(world.now);
    world.replica(node(1)).begin_stop(now);
    world.run(30);
    assert!(world.nodes[&node(1)].stopped, "{:#?}", world.summary());
    assert_eq!(world.image(node(1)).superblock.clean, None);
}
