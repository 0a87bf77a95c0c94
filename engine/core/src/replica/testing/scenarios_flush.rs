//! Scenarios in which a client's flush is answered without a round of its own [R32].

use super::world::Hang;
use super::{Options, World, node};
use crate::types::Durability;

/// A world in sync, in which the round that every reign needs once has been made.
fn flushed(options: &Options) -> World {
    let mut world = World::new(options);
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    rounds_of_flush(&mut world, 1);
    world
}

/// Flushes at the primary `id`, checks that every disk is stable then, and returns the number of `Flush` messages.
fn rounds_of_flush(world: &mut World, id: u64) -> u64 {
    let sent = |world: &World| world.sent.get("flush").copied().unwrap_or_default();
    let before = sent(world);
    world.flush(node(id));
    world.settle();
    assert_eq!(world.waiting(node(id)), 0);
    for (id, n) in world.nodes.iter().filter(|(_, n)| n.replica.is_some()) {
        assert_eq!(n.disk.data, n.disk.stable, "{id} has an unflushed write");
    }
    sent(world) - before
}

fn write(world: &mut World, block: u64, fua: bool) {
    world.write(node(1), block, fua);
    world.settle();
}

#[test]
fn r32_a_flush_takes_a_round_unless_every_member_has_the_write_stable() {
    let cases: [(&[u64], u16, u64); 5] =
        [(&[], 3, 1), (&[1], 3, 1), (&[2], 3, 1), (&[1, 2], 2, 1), (&[1, 2], 3, 0)];
    for (writes_through, version, rounds) in cases {
        let mut world = flushed(&Options { writes_through, version, ..Options::default() });
        write(&mut world, 3, false);
        assert_eq!(rounds_of_flush(&mut world, 1), rounds, "{writes_through:?}, version {version}");
    }
    let mut world = flushed(&Options { replicas: 3, writes_through: &[1, 2], ..Options::default() });
    write(&mut world, 3, false);
    assert_eq!(rounds_of_flush(&mut world, 1), 2, "one message for each secondary");
}

#[test]
fn r32_a_flush_after_durable_writes_takes_no_round_in_any_protocol_version() {
    for (durability, fua, version) in
        [(Durability::Always, false, 3), (Durability::Always, false, 1), (Durability::Flush, true, 1)]
    {
        let mut options = Options { version, ..Options::default() };
        options.settings.durability = durability;
        let mut world = flushed(&options);
        write(&mut world, 3, fua);
        assert_eq!(rounds_of_flush(&mut world, 1), 0, "{durability:?}, version {version}");
    }
}

#[test]
fn r32_a_durable_write_does_not_hide_a_plain_write_before_it() {
    let mut world = flushed(&Options::default());
    write(&mut world, 3, false);
    write(&mut world, 4, true);
    assert_eq!(rounds_of_flush(&mut world, 1), 1);
}

#[test]
fn r32_the_first_flush_of_a_reign_covers_the_writes_of_the_reign_before() {
    let mut world = flushed(&Options { replicas: 3, ..Options::default() });
    world.nodes.get_mut(&node(3)).unwrap().hangs.push(Hang::Flush);
    write(&mut world, 3, false);
    world.crash(node(1));
    assert!(world.failover());
    for _ in 0..60 {
        if world.serving().is_none() {
            world.run(1);
        }
    }
    assert_eq!(world.serving(), Some(node(2)));
    world.flush(node(2));
    world.settle();
    assert_eq!(world.waiting(node(2)), 1, "node 3 has the write only in its cache");
    world.nodes.get_mut(&node(3)).unwrap().hangs.clear();
    rounds_of_flush(&mut world, 2);
}

#[test]
fn r32_a_flush_shares_the_round_under_way_only_if_that_covers_every_committed_write() {
    for (writes_between, rounds) in [(false, 1), (true, 2)] {
        let mut world = flushed(&Options::default());
        write(&mut world, 3, false);
        world.nodes.get_mut(&node(2)).unwrap().hangs.push(Hang::Flush);
        let before = world.sent.get("flush").copied().unwrap_or_default();
        world.flush(node(1));
        world.settle();
        if writes_between {
            write(&mut world, 4, false);
        }
        world.flush(node(1));
        world.nodes.get_mut(&node(2)).unwrap().hangs.clear();
        world.settle();
        assert_eq!((world.waiting(node(1)), world.sent["flush"] - before), (0, rounds));
    }
}

#[test]
fn a_client_that_flushes_after_each_write_pays_one_round_trip_for_both() {
    let mut world = flushed(&Options::default());
    let mut commit = |writes: u64| {
        (0..writes).for_each(|block| write(&mut world, block, false));
        rounds_of_flush(&mut world, 1)
    };
    assert_eq!([1, 1, 1, 1, 1, 2, 1].map(&mut commit), [1, 1, 1, 0, 0, 1, 1]);
}

#[test]
fn intent_bits_are_cleared_although_no_flush_of_a_client_takes_a_round() {
    let mut world = flushed(&Options { writes_through: &[1, 2], ..Options::default() });
    write(&mut world, 3, false);
    assert_eq!(rounds_of_flush(&mut world, 1), 0);
    world.run(60);
    assert_eq!([1, 2].map(|id| world.replica(node(id)).status().intent_regions), [0, 0]);
}
