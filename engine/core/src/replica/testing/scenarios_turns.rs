//! Resyncs that wait for a turn from their node, or lose it [R35].

use crate::types::{Nanos, PeerStatus, WINDOW_SHARES};

use super::world::{BLOCK, Hang};
use super::{Options, World, node, three};

const BLOCKS: u64 = 1024;
/// Longer than every timeout of a peer.
const LONG: u32 = 400;

/// Gives the resync from `from` to `to` this many shares, and no other resync any.
fn give(world: &mut World, from: u64, to: u64, shares: u8) {
    let now = Nanos(world.now);
    world.replica(node(from)).set_resync_turns(now, vec![(node(to), shares)]);
    world.collect(node(from));
}

fn seen(world: &mut World) -> PeerStatus {
    world.replica(node(1)).status().peers.remove(0)
}

fn is_queued(world: &mut World) -> bool {
    seen(world).resync_waits.is_some_and(|waits| waits.ahead.is_some())
}

fn failures(world: &mut World) -> u32 {
    let now = Nanos(world.now);
    world.replica(node(1)).local.peers[&node(2)].backoff.failures(now)
}

/// A world in which node 2 has returned, lacks every block, and has no turn.
fn queued() -> World {
    let mut world = World::new(&Options { blocks: BLOCKS, ..Options::default() });
    world.run(12);
    world.crash(node(2));
    world.run(20);
    world.write_bytes(node(1), 0, BLOCKS * BLOCK, false);
    world.run(60);
    give(&mut world, 1, 2, 0);
    world.start(node(2));
    world.run(LONG);
    world
}

/// Gives a turn while the target's disk hangs on every write. Returns the number of chunks in flight.
fn begin_hung(world: &mut World, shares: u8) -> u64 {
    world.nodes.get_mut(&node(2)).unwrap().hangs = (0..BLOCKS).map(Hang::Write).collect();
    let copies = |world: &World| world.sent.get("copy").copied().unwrap_or_default();
    let before = copies(world);
    give(world, 1, 2, shares);
    world.settle();
    copies(world) - before
}

fn end_hang(world: &mut World) {
    world.nodes.get_mut(&node(2)).unwrap().hangs.clear();
}

#[test]
fn a_queued_resync_leaves_its_target_consistent_and_counts_as_no_failure() {
    let mut world = queued();
    let peer = seen(&mut world);
    assert!(is_queued(&mut world) && peer.connected && peer.resync.is_none(), "{peer:?}");
    assert_eq!(peer.resync_claim.map(|claim| (claim.copies, claim.bytes_left)), Some((1, BLOCKS * BLOCK)));
    assert!(!world.replica(node(2)).report().inconsistent);
    let before = failures(&mut world);
    world.write(node(1), 7, false);
    world.run(LONG);
    assert_eq!((world.waiting(node(1)), failures(&mut world)), (0, before));
    give(&mut world, 1, 2, 1);
    world.converge();
    assert_eq!(seen(&mut world).resync_claim, None);
}

#[test]
fn the_shares_of_a_turn_limit_the_chunks_in_flight() {
    assert_eq!([1, 5, WINDOW_SHARES].map(|shares| begin_hung(&mut queued(), shares)), [1, 5, 16]);
}

#[test]
fn a_resync_that_loses_its_turn_pauses_without_a_failure_and_goes_on_later() {
    let mut world = queued();
    let before = failures(&mut world);
    begin_hung(&mut world, 2);
    give(&mut world, 1, 2, 0);
    end_hang(&mut world);
    world.run(2);
    let paused = seen(&mut world);
    assert_eq!(paused.resync_claim.map(|claim| claim.steps), Some(2));
    world.write(node(1), 0, false);
    world.run(LONG);
    assert!(is_queued(&mut world));
    assert_eq!((seen(&mut world).dirty_bytes, failures(&mut world)), (paused.dirty_bytes, before));
    give(&mut world, 1, 2, WINDOW_SHARES);
    world.converge();
}

#[test]
fn a_replica_that_lacks_nothing_joins_without_a_turn() {
    let mut world = World::new(&Options::default());
    give(&mut world, 1, 2, 0);
    world.run(12);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
}

#[test]
fn r35_a_target_that_clients_wait_for_needs_no_turn() {
    let mut world = queued();
    begin_hung(&mut world, 1);
    world.replica(node(1)).primary.as_mut().unwrap().targets.get_mut(&node(2)).unwrap().rounds = u32::MAX / 2;
    world.run(1);
    assert!(world.replica(node(1)).primary.as_ref().unwrap().acks.contains_key(&node(2)));
    give(&mut world, 1, 2, 0);
    end_hang(&mut world);
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
}

#[test]
fn r35_the_comparison_after_a_failover_needs_no_turn() {
    let mut world = three();
    give(&mut world, 2, 3, 0);
    world.cut_wire(node(1), node(3));
    let tag = world.write(node(1), 30, false);
    world.settle();
    world.crash(node(1));
    world.restore_wires();
    world.pass(std::time::Duration::from_millis(1700));
    assert!(world.failover());
    world.run(4);
    assert_eq!(world.serving(), Some(node(2)), "{:#?}", world.summary());
    assert!(!world.replica(node(2)).status().comparing);
    assert_eq!(world.nodes[&node(3)].disk.data[30], tag);
}
