//! Tests of idle replicas: they need almost no ticks, and still detect every failure that an active replica detects.

use std::time::Duration;

use crate::types::Nanos;

use super::{World, node, three, two};

/// Ticks of the world in a second.
const SECOND: u32 = 20;

fn rest(mut world: World) -> World {
    world.write(node(1), 3, false);
    world.run(21 * SECOND);
    assert!(all_rest(&world), "{:#?}", world.summary());
    world
}

fn all_rest(world: &World) -> bool {
    world.nodes.values().filter_map(|n| n.replica.as_ref()).all(|replica| replica.is_idle())
}

fn pings(world: &World) -> u64 {
    world.sent.get("ping").copied().unwrap_or_default()
}

/// Runs the world until `holds` is true, and returns the number of ticks that this took.
fn ticks_until(world: &mut World, holds: impl Fn(&World) -> bool) -> u32 {
    let ticks = (1..=30 * SECOND).find(|_| {
        world.run(1);
        holds(world)
    });
    ticks.unwrap_or_else(|| panic!("it never holds: {:#?}", world.summary()))
}

/// Runs the world until the next ping has been sent and answered.
fn after_a_ping(world: &mut World) {
    let before = pings(world);
    ticks_until(world, |world| pings(world) > before);
}

fn silence(world: &mut World, a: u64, b: u64) {
    world.cut_wire(node(a), node(b));
    world.cut_wire(node(b), node(a));
}

#[test]
fn at_rest_a_pair_sends_one_ping_in_ten_seconds_and_stays_as_it_is() {
    let mut world = rest(two());
    after_a_ping(&mut world);
    let before = pings(&world);
    let epoch = world.config.epoch;
    let session = world.session(node(1), node(2));
    for n in [1, 2] {
        let now = Nanos(world.now);
        assert!(world.replica(node(n)).poll_deadline().unwrap().since(now) >= Duration::from_secs(10));
    }
    world.run(60 * SECOND);
    assert_eq!(pings(&world) - before, 6);
    world.run(9 * SECOND);
    world.write(node(1), 4, true);
    assert!(!world.replica(node(1)).is_idle());
    world.converge();
    assert_eq!((world.config.epoch, world.session(node(1), node(2))), (epoch, session));
}

#[test]
fn at_rest_two_secondaries_keep_their_session() {
    let mut world = rest(three());
    let epoch = world.config.epoch;
    let session = world.session(node(2), node(3));
    world.run(95 * SECOND);
    world.write(node(1), 4, true);
    world.converge();
    assert_eq!((world.config.epoch, world.session(node(2), node(3))), (epoch, session));
}

#[test]
fn at_rest_a_silent_member_goes_a_time_out_after_the_next_ping() {
    let mut world = rest(two());
    after_a_ping(&mut world);
    silence(&mut world, 1, 2);
    assert_eq!(ticks_until(&mut world, |world| world.config.in_sync.len() == 1), 11 * SECOND);
    world.converge();
}

#[test]
fn at_rest_a_write_waits_for_a_silent_member_as_long_as_ever() {
    let mut world = rest(two());
    after_a_ping(&mut world);
    silence(&mut world, 1, 2);
    world.run(5 * SECOND);
    world.write(node(1), 4, false);
    assert_eq!(ticks_until(&mut world, |world| world.waiting(node(1)) == 0), SECOND);
    world.converge();
}

#[test]
fn at_rest_a_failover_waits_a_quarter_of_the_time_out_for_the_old_primary() {
    let mut world = rest(three());
    after_a_ping(&mut world);
    silence(&mut world, 1, 2);
    silence(&mut world, 1, 3);
    world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
    world.run(2 * SECOND);
    assert!(world.failover());
    let serves = |world: &World| world.nodes[&node(2)].replica.as_ref().unwrap().serving();
    assert_eq!(ticks_until(&mut world, serves), SECOND / 4);
    assert_eq!(world.config.in_sync.len(), 2, "the other secondary stays");
    world.write(node(2), 3, false);
    world.settle();
    world.read(node(1), 3);
    world.run(SECOND);
    assert_eq!(world.waiting(node(1)), 1, "the old primary slept through the end of its lease");
    world.converge();
}

#[test]
fn at_rest_a_move_keeps_the_old_primary_in_sync() {
    let mut world = rest(two());
    after_a_ping(&mut world);
    world.run(8 * SECOND);
    let now = Nanos(world.now);
    let epoch = world.config.epoch;
    world.replica(node(1)).begin_move(now, node(2)).unwrap();
    world.collect(node(1));
    world.run(3 * SECOND);
    assert_eq!((world.serving(), world.config.epoch), (Some(node(2)), epoch.next()));
}

#[test]
fn at_rest_a_crash_is_noticed_at_once_and_a_primary_alone_wants_no_tick() {
    let mut world = rest(two());
    world.crash(node(2));
    assert_eq!(ticks_until(&mut world, |world| world.config.in_sync.len() == 1), SECOND / 2);
    let mut world = rest(world);
    assert_eq!(world.replica(node(1)).poll_deadline(), None);
    world.start(node(2));
    assert!(ticks_until(&mut world, World::all_in_sync) <= SECOND);
    world.converge();
}

#[test]
fn no_rest_begins_while_the_disk_holds_a_request() {
    let mut world = rest(two());
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = true;
    world.read(node(1), 3);
    world.close_clients(node(1));
    world.run(25 * SECOND);
    assert!(!world.replica(node(1)).is_idle(), "its health hangs on time");
    world.converge();
}

#[test]
fn no_write_waits_for_a_member_whose_process_is_known_to_have_ended() {
    for (other_boot, waiting) in [(0, 0), (1, 1)] {
        let mut world = rest(two());
        let now = Nanos(world.now);
        let mut ended = world.member_now(node(2));
        ended.incarnation.boot += other_boot;
        world.crash(node(2));
        world.replica(node(1)).handle_end(now, ended);
        world.write(node(1), 4, false);
        world.run(2);
        assert_eq!(world.waiting(node(1)), waiting);
    }
}
