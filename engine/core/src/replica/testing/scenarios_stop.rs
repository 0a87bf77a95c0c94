//! Clean stops: of the primary, of a secondary, of all at once.

use std::time::Duration;

use super::world::Hang;
use crate::types::{Nanos, SuperblockTrust};

use super::{Options, World, node, three, two};

fn stop(world: &mut World, id: u64) {
    let now = Nanos(world.now);
    world.replica(node(id)).begin_stop(now);
    world.collect(node(id));
}

fn is_over(world: &World, id: u64) -> bool {
    world.nodes[&node(id)].stopped
}

/// Runs the world in steps of 10 ms until `done` is true, and returns the number of steps.
fn ticks_until(world: &mut World, done: impl Fn(&World) -> bool) -> u32 {
    for tick in 0..1000 {
        world.settle();
        if done(world) {
            return tick;
        }
        world.pass(Duration::from_millis(10));
    }
    panic!("it does not come to that: {:#?}", world.summary());
}

#[test]
fn a_primary_that_stops_hands_its_role_over_first() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.settle();
    stop(&mut world, 1);
    let handed_over = ticks_until(&mut world, |w| w.serving() == Some(node(2)));
    assert!(handed_over <= 5, "{handed_over} ticks");
    let over = ticks_until(&mut world, |w| is_over(w, 1));
    assert!(handed_over + over <= 35, "{over} ticks more; it stays in the set for 25");
    assert!(world.image(node(1)).superblock.clean.is_some());
    assert!(world.config.member(node(1)).is_none(), "nobody waits for it");
    world.crash(node(1));
    world.write(node(2), 2, false);
    world.settle();
    assert_eq!(world.waiting(node(2)), 0);
    world.start(node(1));
    world.run(40);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.serving(), Some(node(2)), "no rule moves the role back");
    world.converge();
}

#[test]
fn a_secondary_that_stops_holds_no_write_up() {
    let mut world = two();
    stop(&mut world, 2);
    world.write(node(1), 4, false);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "no time has passed");
    ticks_until(&mut world, |w| is_over(w, 2));
    assert!(world.config.member(node(2)).is_none());
    assert!(world.image(node(2)).superblock.clean.is_some());
    world.crash(node(2));
    world.converge();
}

#[test]
fn the_role_goes_to_a_member_that_stays() {
    let mut world = three();
    stop(&mut world, 2);
    stop(&mut world, 1);
    ticks_until(&mut world, |w| w.serving() == Some(node(3)));
    ticks_until(&mut world, |w| is_over(w, 1) && is_over(w, 2));
    world.crash(node(1));
    world.crash(node(2));
    world.converge();
}

/// Whatever the order and timing of the stops, all nodes stop soon, and the volume recovers without an operator.
#[test]
fn a_whole_cluster_that_is_stopped_at_once_stops_soon_and_comes_back() {
    for seed in 0..24 {
        let mut world = World::new(&Options { seed, replicas: 2 + seed % 2, ..Options::default() });
        world.run(20);
        world.write(node(1), 1, false);
        let mut ids: Vec<u64> = (1..=2 + seed % 2).collect();
        let first = usize::try_from(seed).unwrap() / 2 % ids.len();
        ids.rotate_left(first);
        for id in &ids {
            stop(&mut world, *id);
            for _ in 0..world.rng.below(30) {
                world.step();
            }
        }
        let ticks = ticks_until(&mut world, |w| ids.iter().all(|id| is_over(w, *id)));
        assert!(ticks <= 60, "{ticks} ticks with seed {seed}: {:#?}", world.summary());
        ids.iter().for_each(|id| world.crash(node(*id)));
        world.converge();
    }
}

/// `blkrepl volume recreate` stops a replica and reopens it under the same incarnation.
#[test]
fn a_copy_that_is_opened_again_in_the_run_that_stopped_it_is_resynced() {
    let mut world = two();
    stop(&mut world, 2);
    ticks_until(&mut world, |w| is_over(w, 2));
    world.crash(node(2));
    world.start_in_same_run(node(2));
    world.converge();
}

#[test]
fn without_a_control_plane_a_stop_is_bounded() {
    let mut world = two();
    world.hold_proposals = true;
    stop(&mut world, 1);
    let ticks = ticks_until(&mut world, |w| is_over(w, 1));
    assert!(ticks <= 310, "{ticks} ticks");
    world.crash(node(1));
    world.converge();
}

/// The proposed join may commit. The joiner then has all data and can take over, so clients need not see an error.
#[test]
fn a_failed_primary_tells_no_error_while_a_join_is_undecided() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    world.write(node(1), 3, false);
    world.run(2);
    world.start(node(2));
    world.hold_proposals = true;
    world.run(20);
    assert!(!world.proposals.is_empty(), "its join is proposed");
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = true;
    world.write(node(1), 4, false);
    world.run(2);
    assert!(world.replica(node(1)).local.ailment.is_some(), "the error has reached the replica");
    assert!(world.waiting(node(1)) > 0, "held, not failed");
    world.hold_proposals = false;
    world.run(20);
    assert_eq!(world.config.primary.unwrap().node, node(2));
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = false;
    world.converge();
}

/// After a restart of all nodes, the cluster prefers a replica with the clean mark.
#[test]
fn a_stop_whose_last_flush_fails_ends_without_the_clean_mark() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.run(1);
    stop(&mut world, 2);
    world.nodes.get_mut(&node(2)).unwrap().disk.flush_error = true;
    ticks_until(&mut world, |w| is_over(w, 2));
    assert!(world.replica(node(2)).status().failure.is_some(), "the flush has not failed");
    assert_eq!(world.image(node(2)).superblock.clean, None);
}

#[test]
fn a_stop_ends_if_the_clean_mark_cannot_be_written() {
    let mut world = two();
    world.run(1);
    stop(&mut world, 1);
    stop(&mut world, 2);
    world.nodes.get_mut(&node(2)).unwrap().disk.meta_error = true;
    ticks_until(&mut world, |w| is_over(w, 2));
    assert!(world.replica(node(2)).status().failure.is_some(), "no write of metadata has failed");
    assert_eq!(world.image(node(2)).superblock.clean, None);
}

#[test]
fn r16_a_clean_stop_leaves_a_doubtful_superblock_doubtful() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    assert!(world.config.member(node(2)).is_none(), "its superblock no longer matches the config");
    // Without the primary, no resync rewrites the superblock.
    world.crash(node(1));
    world.nodes.get_mut(&node(2)).unwrap().disk.meta.get_mut(&4096).unwrap()[200] ^= 1;
    world.start(node(2));
    world.run(20);
    assert_eq!(world.image(node(2)).trust, SuperblockTrust::Doubtful, "while it runs");
    stop(&mut world, 2);
    ticks_until(&mut world, |w| is_over(w, 2));
    assert_eq!(world.image(node(2)).trust, SuperblockTrust::Doubtful, "after the stop");
}

/// Without the mark the replica gets no seal, so the next start cannot tell whether another program has written to it.
#[test]
fn a_config_that_arrives_while_the_clean_mark_is_written_leaves_the_mark() {
    let mut world = two();
    world.hold_proposals = true;
    world.nodes.get_mut(&node(2)).unwrap().hangs.push(Hang::Meta(0, 8192));
    stop(&mut world, 2);
    ticks_until(&mut world, |w| {
        w.nodes[&node(2)].replica.as_ref().unwrap().local.metadata.superblock().clean.is_some()
    });
    world.config.epoch.0 += 1;
    world.config.index.0 += 1;
    world.give_config(node(2));
    world.nodes.get_mut(&node(2)).unwrap().hangs.clear();
    ticks_until(&mut world, |w| is_over(w, 2));
    let superblock = world.image(node(2)).superblock;
    assert_eq!(superblock.epoch, world.config.epoch);
    assert_eq!(superblock.clean.map(|mark| mark.epoch), Some(superblock.epoch));
}
