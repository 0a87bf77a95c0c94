//! Tests with a disk that hangs or is slow while the other replica's disk works: how long clients wait, and who stays.

use std::ops::Range;

use super::world::Hang;
use super::{Options, World, node, three, two};
use crate::replica::io::TICK;
use crate::types::{NodeId, ProposalKind, ProposalOutcome};

const TICK_MS: u64 = 50;

fn pause_disk(world: &mut World, id: u64, is_paused: bool) {
    world.nodes.get_mut(&node(id)).unwrap().disk_paused = is_paused;
}

fn primary(world: &World) -> NodeId {
    world.config.primary.unwrap().node
}

/// What a client saw that sends a write and a flush in turn, one at each tick unless the last one still waits.
#[derive(Debug, Default)]
struct Seen {
    /// For how many milliseconds requests waited in all.
    waited: u64,
    /// How often a replica left the in-sync set.
    removals: u32,
}

/// Runs that client for `ms` milliseconds. The disks of the nodes `sick` answer nothing during `stalls`.
fn load(world: &mut World, ms: u64, sick: &[u64], stalls: &[Range<u64>]) -> Seen {
    let mut seen = Seen::default();
    for tick in 0..ms / TICK_MS {
        let members = world.config.in_sync.len();
        let is_stalled = stalls.iter().any(|stall| stall.contains(&(tick * TICK_MS)));
        sick.iter().for_each(|id| pause_disk(world, *id, is_stalled));
        world.settle();
        if let Some(server) = world.serving().filter(|server| world.waiting(*server) == 0) {
            if tick % 2 == 0 {
                world.overwrite(server, tick % 64);
            } else {
                world.flush(server);
            }
        }
        world.settle();
        if world.serving().is_none_or(|server| world.waiting(server) > 0) {
            seen.waited += TICK_MS;
        }
        world.pass(TICK);
        world.settle();
        seen.removals += u32::from(world.config.in_sync.len() < members);
    }
    sick.iter().for_each(|id| pause_disk(world, *id, false));
    seen
}

/// Runs a load until it is known that all disks usually answer at once. Then waits until the intent bits are cleared,
/// so that a disk has no work of its own to answer.
fn on_flash(mut world: World) -> World {
    assert_eq!(load(&mut world, 5000, &[], &[]).waited, 0);
    world.run(40);
    world
}

/// `count` stalls of `ms` milliseconds, one every `period` milliseconds.
fn stalls(count: u64, period: u64, ms: u64) -> Vec<Range<u64>> {
    (0..count).map(|n| n * period..n * period + ms).collect()
}

#[test]
fn three_hangs_of_nine_seconds_cost_clients_less_than_three() {
    for (sick, most) in [(2, 2500), (1, 2900)] {
        let mut world = on_flash(two());
        let seen = load(&mut world, 40_000, &[sick], &stalls(3, 13_000, 9000));
        assert!(seen.removals == 3 && seen.waited <= most, "node {sick}: {seen:?}");
        assert_ne!(primary(&world), node(sick));
        world.converge();
    }
}

#[test]
fn a_disk_that_is_usually_slow_gets_more_time() {
    for sick in [1, 2] {
        let mut world = on_flash(two());
        let mut slow = stalls(10, 1000, 500);
        slow.push(10_000..12_000);
        let seen = load(&mut world, 13_000, &[sick], &slow);
        assert!(seen.removals == 0 && primary(&world) == node(1), "node {sick}: {seen:?}");
        let seen = load(&mut world, 10_000, &[sick], &stalls(1, 0, 9000));
        assert!(seen.removals == 1 && (7900..=8200).contains(&seen.waited), "the ceiling holds: {seen:?}");
        world.converge();
    }
}

#[test]
fn a_disk_that_turns_out_to_be_slow_is_removed_only_once() {
    // The stalls begin with a write or with a flush.
    for (sick, shift) in [(1, 0), (2, 0), (2, TICK_MS)] {
        let mut world = on_flash(two());
        let slow = stalls(6, 8000, 1500).into_iter().map(|stall| stall.start + shift..stall.end);
        let seen = load(&mut world, 48_000, &[sick], &slow.collect::<Vec<_>>());
        let expected = if sick == 1 { 2 } else { 1 }; // once in each role
        assert_eq!(seen.removals, expected, "node {sick}, {shift}: {seen:?}");
        world.converge();
    }
}

#[test]
fn a_disk_of_which_nothing_is_known_gets_the_ceiling() {
    for sick in [1, 2] {
        let mut world = two();
        let seen = load(&mut world, 10_000, &[sick], &stalls(1, 0, 9000));
        assert!(seen.removals == 1 && (7900..=8200).contains(&seen.waited), "node {sick}: {seen:?}");
        world.converge();
    }
}

#[test]
fn disks_that_hang_together_stay_as_they_are() {
    for first in [1, 2] {
        let mut world = on_flash(two());
        (1..=2).for_each(|id| pause_disk(&mut world, id, true));
        world.write(node(1), 55, false);
        world.run(60);
        pause_disk(&mut world, first, false);
        world.settle();
        pause_disk(&mut world, 3 - first, false);
        world.run(4);
        assert!(world.all_in_sync() && primary(&world) == node(1), "{:#?}", world.summary());
    }
}

#[test]
fn only_the_zeroing_of_a_large_range_may_take_long() {
    for (sick, blocks, members) in [(1, 1025, 2), (2, 1025, 2), (1, 1024, 1), (2, 1024, 1)] {
        let mut world = World::new(&Options { blocks: 2048, ..Options::default() });
        world.run(12);
        let mut world = on_flash(world);
        world.nodes.get_mut(&node(sick)).unwrap().hangs.push(Hang::Write(5));
        world.zero_bytes(node(1), 0, blocks * 4096);
        world.run(40);
        assert_eq!(world.config.in_sync.len(), members, "node {sick}, {blocks} blocks");
    }
}

#[test]
fn a_short_cut_of_the_link_is_no_hang() {
    let mut world = on_flash(two());
    world.cut_wire(node(1), node(2));
    world.write(node(1), 5, false);
    world.run(18);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
}

#[test]
fn a_primary_whose_reads_hang_hands_over_to_a_member_that_works() {
    let mut world = on_flash(three());
    pause_disk(&mut world, 2, true);
    world.nodes.get_mut(&node(1)).unwrap().hangs.push(Hang::Read);
    world.read(node(1), 5);
    world.run(24);
    assert_eq!(primary(&world), node(3));
    world.converge();
}

/// A world in which the primary's disk hangs in a read, and its proposal to hand over is not decided yet.
fn handing_over() -> World {
    let mut world = on_flash(two());
    world.hold_proposals = true;
    world.nodes.get_mut(&node(1)).unwrap().hangs.push(Hang::Read);
    world.read(node(1), 6);
    world.run(50);
    let kinds: Vec<_> = world.proposals.iter().map(|(_, proposal)| proposal.kind).collect();
    assert!(matches!(kinds[..], [ProposalKind::HandOver(_)]), "{kinds:?}");
    world
}

#[test]
fn r18_a_primary_that_has_proposed_to_hand_over_answers_nothing_until_that_has_failed() {
    for outcome in [ProposalOutcome::Refused("no".into()), ProposalOutcome::Unknown] {
        let mut world = handing_over();
        world.nodes.get_mut(&node(1)).unwrap().hangs.clear();
        world.run(4);
        assert_eq!((world.waiting(node(1)), world.serving()), (1, None));
        let (_, proposal) = world.proposals.remove(0);
        world.outcome(node(1), proposal.id, outcome);
        world.hold_proposals = false;
        world.run(4);
        assert_eq!((world.waiting(node(1)), world.serving()), (0, Some(node(1))));
        world.converge();
    }
}

#[test]
fn r9_the_successor_of_a_hanging_primary_has_flushed_what_was_acknowledged() {
    let mut world = on_flash(two());
    world.nodes.get_mut(&node(1)).unwrap().hangs.push(Hang::Read);
    world.nodes.get_mut(&node(2)).unwrap().hangs.push(Hang::Flush);
    world.write(node(1), 5, false);
    world.settle();
    world.read(node(1), 6);
    world.run(40);
    assert_eq!(primary(&world), node(1));
    world.converge();
}
