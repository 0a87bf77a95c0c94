//! Tests of the reasons that a primary gives for losing a replica: they name what was at fault.

use std::time::Duration;

use super::super::io::Event;
use super::{World, node, two};

/// Ticks of the world in a second.
const SECOND: u32 = 20;

/// The reasons in a node's events, and why it does not resync its peer at the moment.
fn reasons(world: &mut World, id: u64) -> String {
    let waits = world.replica(node(id)).status().peers[0].resync_waits.clone().map(|wait| wait.reason);
    let of_event = |event: &Event| match event {
        Event::Removing { reason, .. } | Event::Refused { reason, .. } => Some(reason.clone()),
        _ => None,
    };
    world.nodes[&node(id)].events.iter().filter_map(of_event).chain(waits).collect::<Vec<_>>().join("; ")
}

/// A machine without power closes no connection, so its session stays up for a while after the failover.
#[test]
fn a_power_cut_of_the_primary_is_not_blamed_on_the_network() {
    for idle_seconds in [0, 21] {
        let mut world = two();
        world.write(node(1), 3, false);
        world.run(idle_seconds * SECOND);
        world.cut_wire(node(1), node(2));
        world.cut_wire(node(2), node(1));
        world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
        // The old primary proposes nothing any more.
        world.hold_proposals = true;
        for _ in 0..8 * SECOND {
            world.run(1);
            world.hold_proposals = world.hold_proposals && !world.failover();
            let reasons = reasons(&mut world, 2);
            assert!(!reasons.contains("MTU"), "after {idle_seconds} s without work: {reasons}");
        }
        assert!(world.config.member(node(1)).is_none(), "{:#?}", world.summary());
    }
}

#[test]
fn a_primary_that_was_paused_does_not_blame_its_secondary() {
    let mut world = two();
    world.write(node(1), 3, false);
    world.run(SECOND);
    world.pass(Duration::from_millis(1200));
    world.run(2 * SECOND);
    let said = reasons(&mut world, 1);
    assert!(said.contains("this node stood still for 1200 ms"), "{said}");
    assert!(!said.contains("nothing heard") && !said.contains("held up clients"), "{said}");
    world.converge();

    // The pause excuses nothing that comes later.
    world.write(node(1), 3, false);
    world.nodes.get_mut(&node(1)).unwrap().events.clear();
    world.cut_wire(node(1), node(2));
    world.cut_wire(node(2), node(1));
    world.run(2 * SECOND);
    let said = reasons(&mut world, 1);
    assert!(said.contains("nothing heard of it") && !said.contains("stood still"), "{said}");
}
