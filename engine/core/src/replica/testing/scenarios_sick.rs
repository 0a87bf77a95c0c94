//! Tests with an unreliable replica, whose disk hangs or whose link loses packets or flaps. Such a replica may stall
//! clients once, but not again and again.

use std::time::Duration;

use crate::types::{Nanos, ReplicaSlot, ResyncWait};

use super::super::io::Event;
use super::world::Hang;
use super::{Options, World, node, three, two, until_sent};

const BUDGET: Duration = Duration::from_millis(10);

fn hang(world: &mut World, id: u64, what: Hang) {
    world.nodes.get_mut(&node(id)).unwrap().hangs.push(what);
}

fn mend(world: &mut World, id: u64) {
    world.nodes.get_mut(&node(id)).unwrap().hangs.clear();
}

fn is_member(world: &World, id: u64) -> bool {
    world.config.member(node(id)).is_some()
}

fn lacks(world: &mut World, block: u64) -> bool {
    world.replica(node(1)).local.metadata.dirty(ReplicaSlot(1)).unwrap().get(block)
}

/// A world in which node 2 missed writes to `blocks`, and its resync has just sent the first message of `kind`.
fn returning(blocks: &[u64], kind: &str) -> World {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    for block in blocks {
        world.write(node(1), *block, false);
    }
    world.run(60);
    world.start(node(2));
    until_sent(&mut world, kind);
    world
}

/// Runs the world in steps of 10 ms until `done` is true, and returns the elapsed milliseconds.
fn time_until(world: &mut World, done: impl Fn(&mut World) -> bool) -> u64 {
    for ms in 0..12_000 {
        world.settle();
        if done(world) {
            return ms * 10;
        }
        world.pass(Duration::from_millis(10));
    }
    panic!("it does not come to that: {:#?}", world.summary());
}

/// Blocks all messages between the nodes until node 2 is removed from the in-sync set.
fn cut_until_removed(world: &mut World) {
    world.cut_wire(node(1), node(2));
    world.cut_wire(node(2), node(1));
    time_until(world, |w| !is_member(w, 2));
    world.restore_wires();
}

/// Runs `cut_until_removed`, and returns the milliseconds until node 2 is in sync again.
fn fall_silent(world: &mut World) -> u64 {
    cut_until_removed(world);
    time_until(world, |w| is_member(w, 2))
}

#[test]
fn whoever_held_clients_up_waits_twice_as_long_each_time() {
    let mut world = two();
    let pauses: Vec<u64> = (0..4).map(|_| fall_silent(&mut world)).collect();
    for (n, pause) in pauses.iter().enumerate() {
        let expected = 1000 << n;
        assert!((expected..expected + 200).contains(pause), "{pauses:?}");
    }
    // Several minutes without a failure reset the backoff.
    for _ in 0..1600 {
        world.pass(Duration::from_millis(200));
        world.settle();
    }
    assert!(is_member(&world, 2));
    assert!(fall_silent(&mut world) < 1200);
    world.converge();
}

/// The last reason for which the primary does not resync node 2.
fn why_refused(world: &World) -> String {
    let refused = |event: &Event| match event {
        Event::Refused { reason, .. } => Some(reason.clone()),
        _ => None,
    };
    world.nodes[&node(1)].events.iter().rev().find_map(refused).unwrap_or_default()
}

/// Why the primary does not resync node 2 at the moment, as its status says.
fn waits(world: &mut World) -> Option<ResyncWait> {
    world.replica(node(1)).status().peers[0].resync_waits.clone()
}

#[test]
fn status_and_an_event_say_how_long_a_resync_waits_and_why() {
    let mut world = two();
    fall_silent(&mut world);
    assert_eq!(waits(&mut world), None);
    cut_until_removed(&mut world);
    time_until(&mut world, |w| waits(w).is_some_and(|w| w.seconds_left.is_some()));
    let wait = waits(&mut world).unwrap();
    assert!(wait.reason.contains("held up clients") && wait.seconds_left <= Some(2), "{wait:?}");
    time_until(&mut world, |w| is_member(w, 2));
    assert_eq!(waits(&mut world), None);
    let reason = why_refused(&world);
    assert!(reason.contains("2 times") && reason.contains("waits 2000 ms"), "{reason}");
    world.converge();
}

#[test]
fn a_resync_names_the_block_that_it_cannot_read_and_copies_those_beside_it() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    for block in 0..8 {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![5];
    world.start(node(2));
    time_until(&mut world, |w| (0..8).all(|block| lacks(w, block) == (block == 5)));
    let offset = format!("at offset {}", 5 * world.config.geometry.block_size());
    time_until(&mut world, |w| waits(w).is_some_and(|wait| wait.reason.contains(&offset)));
    world.write(node(1), 5, false);
    time_until(&mut world, |w| is_member(w, 2));
}

/// Node 2 crashes repeatedly, and is restarted each time, as by systemd.
#[test]
fn whoever_crashes_again_and_again_waits_for_some_seconds() {
    let mut world = two();
    let pauses = [0; 5].map(|_| crash_and_return(&mut world));
    for (pause, expected) in pauses.iter().zip([1000, 2000, 4000, 5000, 5000]) {
        assert!((expected..expected + 200).contains(pause), "{pauses:?}");
    }
    world.converge();
}

/// Crashes node 2, and restarts it after its removal. Returns the milliseconds until it is in sync again.
fn crash_and_return(world: &mut World) -> u64 {
    world.crash(node(2));
    time_until(world, |w| !is_member(w, 2));
    world.start(node(2));
    time_until(world, |w| is_member(w, 2))
}

#[test]
fn a_node_that_stops_in_order_does_not_wait() {
    for is_out in [false, true] {
        let mut world = two();
        for _ in 0..4 {
            fall_silent(&mut world);
        }
        if is_out {
            cut_until_removed(&mut world);
            world.pass(BUDGET);
        }
        let now = Nanos(world.now);
        world.replica(node(2)).begin_stop(now);
        world.collect(node(2));
        time_until(&mut world, |w| w.nodes[&node(2)].stopped);
        assert!(crash_and_return(&mut world) < 200);
        world.converge();
    }
}

#[test]
fn r21_a_write_waits_for_a_copy_no_longer_than_the_latency_budget() {
    let mut world = returning(&[5], "copy");
    hang(&mut world, 2, Hang::Write(5));
    world.settle();
    world.read(node(1), 5);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "a read changes nothing, so it does not wait at all");
    let newest = world.write(node(1), 5, false);
    world.settle();
    assert_eq!(world.waiting(node(1)), 1);
    world.pass(BUDGET);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "the chunk has given its lock up");
    // No new chunk begins that could stall a client.
    world.write(node(1), 6, false);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0);
    // The target gets the copy before the client's write, and must write them to its disk in that order.
    mend(&mut world, 2);
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(2)].disk.data[5], newest);
    world.converge();
}

#[test]
fn r21_the_late_answer_to_a_copy_that_was_given_up_clears_nothing() {
    let mut world = returning(&[5], "copy");
    hang(&mut world, 2, Hang::Write(5));
    world.settle();
    world.cut_wire(node(1), node(2)); // the write does not arrive yet
    let newest = world.write(node(1), 5, false);
    world.settle();
    world.pass(BUDGET);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0);
    mend(&mut world, 2);
    world.settle(); // the old content is written, and the answer comes
    assert_ne!(world.nodes[&node(2)].disk.data[5], newest);
    assert!(lacks(&mut world, 5), "it holds what was there before");
    assert!(!is_member(&world, 2));
    world.restore_wires();
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(2)].disk.data[5], newest);
    world.converge();
}

#[test]
fn r21_what_a_chunk_had_still_to_send_when_it_was_given_up_is_not_sent() {
    let mut world = two();
    world.write(node(1), 0, false);
    world.settle();
    world.crash(node(2)); // the region's intent bit is set, so the resync compares all of it
    world.run(20);
    world.write(node(1), 5, false);
    world.write(node(1), 9, false);
    world.settle();
    world.start(node(2));
    until_sent(&mut world, "compare");
    hang(&mut world, 1, Hang::Read);
    hang(&mut world, 2, Hang::Write(5));
    world.settle(); // both blocks differ and are being read
    let reads = |w: &World| w.nodes[&node(1)].pending.len();
    assert_eq!(reads(&world), 2);
    world.complete_disk(node(1), 0);
    world.settle();
    let copies = world.sent["copy"];
    let newest = world.write(node(1), 9, false);
    world.pass(BUDGET);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "the first copy is not answered");
    world.complete_disk(node(1), 0);
    world.settle();
    assert_eq!(world.sent["copy"], copies, "what was read is older than the write");
    mend(&mut world, 1);
    mend(&mut world, 2);
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(2)].disk.data[9], newest);
    world.converge();
}

#[test]
fn r4_a_joiner_that_hangs_holds_writes_and_flushes_no_longer_than_the_latency_budget() {
    let mut world = returning(&[5], "join_flush");
    world.clogged.insert(node(2)); // node 2's answers are held back
    world.write(node(1), 7, false);
    world.settle();
    world.flush(node(1));
    world.settle();
    assert_eq!(world.waiting(node(1)), 1, "the only member's earlier writes are stable");
    for _ in 0..3 {
        world.pass(BUDGET);
        world.settle();
    }
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    for _ in 0..10 {
        world.write(node(1), 8, false);
        world.flush(node(1));
        world.settle();
        assert_eq!(world.waiting(node(1)), 0, "it is not waited for again before it answers");
        world.pass(BUDGET);
    }
    world.clogged.clear();
    world.run(20);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r4_a_joiner_that_hangs_holds_a_flush_round_no_longer_than_the_latency_budget() {
    let mut world = three();
    world.crash(node(3));
    world.run(20);
    world.start(node(3));
    world.write(node(1), 7, false);
    until_sent(&mut world, "join_flush");
    world.clogged.insert(node(3));
    world.flush(node(1));
    world.settle();
    assert_eq!(world.waiting(node(1)), 1, "{:#?}", world.summary());
    for _ in 0..3 {
        world.pass(BUDGET);
        world.settle();
    }
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    world.clogged.clear();
    world.converge();
}

/// Milliseconds for which a write waits for node 2, which hangs when it is about to join.
fn held_up_by_joiner(world: &mut World) -> u64 {
    until_sent(world, "join_flush");
    world.clogged.insert(node(2));
    world.write(node(1), 7, false);
    let waited = time_until(world, |w| w.waiting(node(1)) == 0);
    world.clogged.clear();
    waited
}

#[test]
fn a_joiner_gets_twice_the_time_at_each_of_some_tries() {
    let mut world = returning(&[5], "resync_start");
    let waited = [0; 3].map(|_| held_up_by_joiner(&mut world));
    assert_eq!(waited, [10, 20, 40]);
    // Node 2 still owes answers. After its restart the primary does not wait for those of the old incarnation.
    world.crash(node(2));
    world.start(node(2));
    let waited = [0; 6].map(|_| held_up_by_joiner(&mut world));
    assert_eq!(waited, [10, 20, 40, 80, 160, 320]);
    let reason = why_refused(&world);
    assert!(reason.contains("held up clients 2 times"), "{reason}"); // the crash counts as the first time
    world.converge();
}

/// Each disk request of the target takes longer than the latency budget, and a client keeps writing to one of the dirty
/// blocks. The resync must still copy the other blocks.
#[test]
fn r21_a_slow_target_gets_what_lies_beside_a_block_in_use() {
    let blocks: Vec<u64> = (0..16).collect();
    let mut world = returning(&blocks, "resync_start");
    world.nodes.get_mut(&node(2)).unwrap().disk_paused = true;
    for requests in 0.. {
        if !blocks.iter().any(|block| *block != 3 && lacks(&mut world, *block)) {
            break;
        }
        assert!(requests < 60, "{:#?}", world.summary());
        for _ in 0..4 {
            world.write(node(1), 3, false);
            world.settle();
            world.pass(BUDGET);
            world.settle();
            assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
        }
        for _ in 0..world.nodes[&node(2)].pending.len() {
            world.complete_disk(node(2), 0);
        }
        world.settle();
    }
    world.nodes.get_mut(&node(2)).unwrap().disk_paused = false;
    world.converge();
}

/// A target that falls behind enters the ack set while it still lacks blocks, so it is no safe source for a repair.
#[test]
fn r20_nothing_is_mended_from_a_joiner_that_lacks_the_block() {
    let mut options = Options::default();
    options.settings.resync_window_bytes = 4096; // one chunk at a time
    let mut world = World::new(&options);
    world.run(12);
    world.crash(node(2));
    world.run(20);
    let tags = [5, 40].map(|block| world.write(node(1), block, false));
    world.run(60);
    world.start(node(2));
    until_sent(&mut world, "copy");
    hang(&mut world, 2, Hang::Write(5));
    let primary = world.replica(node(1)).primary.as_mut().unwrap();
    primary.targets.get_mut(&node(2)).unwrap().rounds = 2;
    world.pass(BUDGET);
    world.settle();
    assert!(world.replica(node(1)).primary.as_ref().unwrap().acks.contains_key(&node(2)));
    assert!(lacks(&mut world, 40));
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![40];
    world.errors_allowed = true;
    world.read(node(1), 40);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "nobody has it in reach");
    assert_eq!(world.nodes[&node(1)].disk.data[40], tags[1], "its old content does not come back");
    world.converge();
}

/// A joiner whose disk always exceeds the latency budget could never join if its time limit did not grow with each try.
#[test]
fn a_joiner_that_is_only_slow_gets_more_time_and_joins_under_load() {
    let mut world = returning(&[5], "resync_start");
    let mut steps = 0;
    while !is_member(&world, 2) {
        steps += 1;
        assert!(steps < 2000, "{:#?}", world.summary());
        if !world.history.busy(7) {
            world.write(node(1), 7, false);
        }
        // Each request of node 2 takes 40 ms.
        hang(&mut world, 2, Hang::Write(7));
        hang(&mut world, 2, Hang::Flush);
        for _ in 0..4 {
            world.settle();
            world.pass(BUDGET);
        }
        mend(&mut world, 2);
        world.settle();
    }
    world.converge();
}

#[test]
fn no_replica_joins_over_a_path_that_loses_large_packets() {
    let mut world = two();
    world.crash(node(2));
    world.run(40); // nothing is written: there is nothing to copy that could be lost
    world.narrow(node(1), node(2));
    world.start(node(2));
    for round in 0..100 {
        world.write(node(1), round % 8, false);
        world.settle();
        world.pass(BUDGET);
        world.settle();
        assert_eq!(world.waiting(node(1)), 0, "nobody waits for it");
        world.run(2);
    }
    assert!(!is_member(&world, 2));
    assert!(why_refused(&world).contains("MTU"), "{}", why_refused(&world));
    world.converge();
}

#[test]
fn a_member_whose_path_begins_to_lose_large_packets_is_out_in_two_seconds() {
    let mut world = two();
    world.narrow(node(1), node(2));
    world.write(node(1), 5, false);
    let stall = time_until(&mut world, |w| w.waiting(node(1)) == 0);
    assert!(stall < 2000, "{stall} ms");
    world.run(200);
    assert!(!is_member(&world, 2), "it stays out");
    // The primary also removes the member if no client writes after the path begins to lose large packets.
    world.converge();
    world.narrow(node(1), node(2));
    let found = time_until(&mut world, |w| !is_member(w, 2));
    assert!(found < 12_000, "{found} ms");
    world.converge();
}

/// The peer's report dates from before it joined, so after a removal the primary must ask for a new report.
#[test]
fn whoever_is_taken_out_and_stays_connected_is_judged_by_what_it_is_now() {
    let mut world = two();
    hang(&mut world, 2, Hang::Write(5));
    world.write(node(1), 5, false);
    time_until(&mut world, |w| !is_member(w, 2));
    mend(&mut world, 2);
    world.nodes.get_mut(&node(1)).unwrap().events.clear();
    time_until(&mut world, |w| is_member(w, 2));
    let started = world.nodes[&node(1)].events.iter().find_map(|event| match event {
        Event::ResyncStarted { bytes, reason, .. } => Some((*bytes, reason.clone())),
        _ => None,
    });
    let (bytes, reason) = started.expect("a resync");
    assert_eq!(reason, "it was in sync before");
    assert!(bytes <= 16 * 4096, "one region of 16 blocks, not all of the volume: {bytes} bytes");
    world.converge();
}

#[test]
fn a_resumed_resync_does_not_count_what_an_earlier_run_has_brought() {
    let mut options = Options { blocks: 64 * 64, ..Options::default() };
    options.settings.resync_window_bytes = 4096;
    let mut world = World::new(&options);
    world.run(12);
    world.crash(node(2));
    world.run(20);
    for block in (0..2048).step_by(16) {
        world.write(node(1), block, false);
        world.settle();
    }
    world.run(60);
    world.start(node(2));
    until_sent(&mut world, "copy");
    let left = |w: &mut World| w.replica(node(1)).status().peers[0].dirty_bytes;
    let all = left(&mut world);
    while left(&mut world) > all / 4 {
        world.step();
    }
    world.disconnect(node(1), node(2));
    let lacking = left(&mut world);
    world.nodes.get_mut(&node(1)).unwrap().events.clear();
    world.run(100);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    let progress = world.nodes[&node(1)].events.iter().find_map(|event| match event {
        Event::ResyncFinished { progress, .. } => Some(*progress),
        _ => None,
    });
    let progress = progress.expect("a resync");
    assert!(progress.done_bytes <= lacking, "{progress:?}, {lacking} bytes were lacking");
    assert_eq!(progress.done_bytes, progress.total_bytes);
    world.converge();
}
