//! Scenarios that each replay one race: two or three events in an unlucky order.

use std::time::Duration;

use crate::types::{BlockIndex, Nanos, ProposalKind};
use crate::wire::PeerMsg;

use super::super::io::{DiskOp, PeerInput};
use super::world::BLOCK;
use super::{Options, World, node, returning, three, two, until_sent};

/// A world in which node 2 has missed some writes and has been resynced. Its join is proposed, but not committed.
fn joining() -> World {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    for block in [5, 6, 50] {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.hold_proposals = true;
    world.start(node(2));
    world.run(10);
    assert!(matches!(world.proposals[0].1.kind, ProposalKind::Join(m) if m.node == node(2)));
    world
}

#[test]
fn a_flush_covers_what_was_acknowledged_beside_an_older_write_in_flight() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.run(1);
    world.flush(node(1));
    world.run(1);
    // An older write hangs in the disk, a younger one overtakes it.
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = true;
    world.write(node(1), 2, false);
    let tag = world.write(node(1), 3, false);
    world.settle();
    world.complete_meta(node(1));
    world.settle();
    let is_younger =
        |op: &DiskOp| matches!(op, DiskOp::Write { blocks, .. } if blocks.start == BlockIndex(3));
    let at = world.nodes[&node(1)].pending.iter().position(|r| is_younger(&r.op)).unwrap();
    world.complete_disk(node(1), at);
    assert_eq!(world.acked_writes, 2);
    world.flush(node(1));
    world.settle();
    assert_eq!(world.waiting(node(1)), 2, "the flush is not answered before the younger write is stable");
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = false;
    world.run(2);
    for id in [node(1), node(2)] {
        assert_eq!(world.nodes[&id].disk.stable[3], tag);
    }
    world.converge();
}

#[test]
fn r15_a_data_object_replaced_in_the_middle_of_a_resync_is_copied_whole() {
    let mut world = joining();
    world.crash(node(2));
    world.nodes.get_mut(&node(2)).unwrap().disk.data = vec![77; 64];
    world.nodes.get_mut(&node(2)).unwrap().disk.stable = vec![77; 64];
    world.start_replaced(node(2));
    world.converge();
}

#[test]
fn r15_a_disk_replaced_in_the_middle_of_the_first_resync_is_copied_whole() {
    let mut world = World::new(&Options::default());
    world.hold_proposals = true;
    for block in [5, 6, 50] {
        world.write(node(1), block, false);
        world.run(2);
    }
    world.run(60);
    world.crash(node(2));
    world.replace_disk(node(2));
    world.start(node(2));
    world.converge();
}

#[test]
fn a_zero_request_whose_both_edges_cannot_be_read_is_mended_and_carried_out() {
    let mut world = two();
    for block in [10, 11, 12, 13] {
        world.write(node(1), block, false);
    }
    world.run(2);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10, 13];
    world.zero_bytes(node(1), 10 * BLOCK + 100, 3 * BLOCK);
    world.run(3);
    assert_eq!(world.acked_writes, 5);
    // Only one of the two partial blocks is unreadable.
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10];
    world.zero_bytes(node(1), 10 * BLOCK + 100, 3 * BLOCK);
    world.run(3);
    assert_eq!(world.acked_writes, 6);
    // A write with data whose last, partial block is unreadable.
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![13];
    world.write_bytes(node(1), 12 * BLOCK, BLOCK + 512, false);
    world.run(3);
    assert_eq!(world.acked_writes, 7);
    world.converge();
}

#[test]
fn r17_foreign_writes_are_found_by_a_source_that_once_had_them_itself() {
    let mut world = three();
    world.crash(node(2));
    world.run(20);
    for block in 0..4 {
        world.write(node(1), block, false); // only nodes 1 and 3 have these writes
    }
    world.run(60); // their intent bits are cleared
    world.crash(node(1));
    world.crash(node(3));
    world.start(node(2));
    world.pass(Duration::from_millis(2000));
    world.force(node(2));
    world.history = super::History::default(); // the operator has thrown their writes away
    world.run(4);
    world.start(node(1));
    world.run(60);
    // Node 1 has discarded these writes. As the new primary, it must find and overwrite them on node 3, too.
    let now = Nanos(world.now);
    world.replica(node(2)).begin_move(now, node(1)).unwrap();
    world.collect(node(2));
    world.run(40);
    assert_eq!(world.serving(), Some(node(1)), "{:#?}", world.summary());
    world.start(node(3));
    world.converge();
}

#[test]
fn a_joiner_that_falls_silent_in_the_ack_set_holds_no_write_for_ever() {
    let mut world = returning();
    until_sent(&mut world, "join_flush"); // node 2's answer is held back
    world.clogged.insert(node(2));
    world.write(node(1), 7, false);
    world.run(60);
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    world.converge();
}

#[test]
fn a_target_that_falls_silent_holds_no_range_lock_for_ever() {
    let mut world = returning();
    until_sent(&mut world, "copy");
    world.clogged.insert(node(2));
    world.read(node(1), 5);
    world.run(60);
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r11_a_member_whose_disk_hangs_does_not_hold_a_take_over_for_ever() {
    let mut world = three();
    world.nodes.get_mut(&node(3)).unwrap().disk_paused = true;
    world.write(node(1), 20, false);
    world.settle();
    world.complete_meta(node(3));
    world.settle(); // a disk write hangs on node 3, but its sessions work
    world.crash(node(1));
    for _ in 0..400 {
        world.pass(Duration::from_millis(50));
        world.settle();
        world.complete_meta(node(3));
        world.failover();
    }
    assert_eq!(world.serving(), Some(node(2)), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn a_member_whose_flush_hangs_does_not_hold_a_flush_for_ever() {
    let mut world = two();
    world.write(node(1), 20, false);
    world.run(1);
    world.nodes.get_mut(&node(2)).unwrap().disk_paused = true;
    world.flush(node(1));
    world.run(300);
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    world.converge();
}

#[test]
fn a_peer_that_confuses_its_answers_does_no_harm() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    world.write(node(1), 5, false);
    world.run(1);
    world.start(node(2));
    until_sent(&mut world, "compare");
    let reign = world.config.reign;
    let session = world.session(node(1), node(2));
    let now = Nanos(world.now);
    for id in 0..200 {
        for msg in [
            PeerMsg::CopyAck { reign, id },
            PeerMsg::JoinFlushAck { reign, id },
            PeerMsg::FlushAck { reign, id },
            PeerMsg::ReadReply { reign, id, payload: None },
        ] {
            world.replica(node(1)).handle_peer(now, PeerInput::Msg(session, msg));
        }
        world.collect(node(1));
    }
    world.settle();
    world.converge();
}

#[test]
fn a_write_error_of_the_only_member_leaves_no_difference_to_the_joiner() {
    let mut world = joining();
    world.errors_allowed = true;
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = true;
    world.write(node(1), 30, false);
    world.settle();
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = false;
    world.hold_proposals = false;
    world.run(100);
    if world.replica(node(1)).status().failure.is_some() {
        world.crash(node(1));
    }
    world.converge();
}

#[test]
fn a_write_error_of_the_only_member_is_told_and_a_resync_under_way_begins_anew() {
    let mut world = two();
    world.errors_allowed = true;
    world.crash(node(2));
    world.run(20);
    world.write(node(1), 5, false);
    world.run(60);
    world.start(node(2));
    until_sent(&mut world, "copy");
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = true;
    world.write(node(1), 30, false);
    world.write(node(1), 31, false);
    world.run(2);
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = false;
    assert_eq!(world.waiting(node(1)), 0, "told");
    world.run(100);
    if world.replica(node(1)).status().failure.is_some() {
        world.crash(node(1));
    }
    world.converge();
}

/// If a partial block is still unreadable after its repair, the primary must hand over instead of returning an I/O
/// error, because the other member has the block.
#[test]
fn r20_a_disk_that_does_not_keep_a_mended_edge_hands_the_role_over() {
    let mut world = two();
    world.write(node(1), 10, false);
    world.run(2);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.bad = vec![10];
    disk.bad_for_good = true;
    world.write_bytes(node(1), 10 * BLOCK + 100, 200, false);
    world.run(5);
    let failure = world.replica(node(1)).status().failure.unwrap_or_default();
    assert!(failure.contains("rewritten"), "{failure}");
    assert_eq!(world.config.primary.map(|m| m.node), Some(node(2)));
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.bad = Vec::new();
    disk.bad_for_good = false;
    world.crash(node(1));
    world.converge();
}

/// Every replica has bad blocks in the range, but each block is readable on some replica.
#[test]
fn r20_blocks_that_are_bad_on_different_disks_are_mended_from_each_other() {
    let mut world = three();
    let tags: Vec<u64> = (8..16).map(|block| world.write(node(1), block, false)).collect();
    world.run(2);
    for (n, bad) in [(1, vec![9, 10, 14]), (2, vec![8, 10, 13]), (3, vec![9, 11, 14])] {
        world.nodes.get_mut(&node(n)).unwrap().disk.bad = bad;
    }
    world.nodes.get_mut(&node(1)).unwrap().disk.data[9..11].fill(0);
    world.read_blocks(node(1), 8, 6);
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0);
    assert_eq!(world.nodes[&node(1)].disk.data[8..14], tags[..6]);
    // For an unaligned write, only the partial blocks at its ends are repaired. The blocks between are overwritten.
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10, 14];
    world.write_bytes(node(1), 10 * BLOCK + 100, 4 * BLOCK, false);
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0);
    world.converge();
}

#[test]
fn r20_a_disk_that_does_not_keep_mended_blocks_hands_the_role_over() {
    let mut world = three();
    for block in 8..16 {
        world.write(node(1), block, false);
    }
    world.run(2);
    for (n, bad) in [(1, 9), (2, 8), (3, 8)] {
        world.nodes.get_mut(&node(n)).unwrap().disk.bad = vec![bad];
    }
    world.nodes.get_mut(&node(1)).unwrap().disk.bad_for_good = true;
    world.read_blocks(node(1), 8, 6);
    world.run(5);
    let failure = world.replica(node(1)).status().failure.unwrap_or_default();
    assert!(failure.contains("rewritten"), "{failure}");
    assert_ne!(world.config.primary.map(|m| m.node), Some(node(1)));
    world.nodes.get_mut(&node(1)).unwrap().disk.bad_for_good = false;
    world.converge();
}

#[test]
fn a_repair_that_a_change_of_reign_interrupts_releases_its_buffer_once() {
    let mut world = two();
    world.write(node(1), 10, false);
    world.run(2);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10];
    world.cut_wire(node(2), node(1)); // node 2's answer with the block is held back
    world.write_bytes(node(1), 10 * BLOCK + 100, 200, false);
    world.settle();
    world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    world.restore_wires();
    world.nodes.get_mut(&node(1)).unwrap().cut_off = false;
    world.nodes.get_mut(&node(1)).unwrap().disk.bad.clear();
    world.run(10);
    world.converge();
}

#[test]
fn r20_a_repair_waits_for_a_member_that_is_not_connected_at_the_moment() {
    let mut world = two();
    let tag = world.write(node(1), 10, false);
    world.run(2);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.bad = vec![10];
    disk.data[10] = 0;
    world.cut(node(1), node(2));
    world.read(node(1), 10);
    world.settle();
    assert_eq!(world.waiting(node(1)), 1, "not failed");
    world.heal();
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0);
    assert_eq!(world.nodes[&node(1)].disk.data[10], tag);
    // The session is lost after the primary has asked for the block, and before the answer arrives.
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10];
    world.cut_wire(node(2), node(1));
    world.read(node(1), 10);
    world.settle();
    world.disconnect(node(1), node(2));
    world.restore_wires();
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0);
    world.converge();
}

#[test]
fn r20_a_repair_does_not_wait_for_ever_for_a_member_whose_disk_hangs() {
    let mut world = two();
    world.errors_allowed = true;
    world.write(node(1), 10, false);
    world.run(2);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10];
    world.nodes.get_mut(&node(2)).unwrap().hangs.push(super::world::Hang::Read);
    world.read(node(1), 10);
    world.run(20);
    assert_eq!(world.waiting(node(1)), 1);
    world.run(220);
    assert_eq!(world.waiting(node(1)), 0, "node 2 was removed: nobody has a copy in reach");
    world.converge();
}

#[test]
fn r20_a_block_that_a_resync_cannot_read_at_its_source_is_mended_from_another_member() {
    let mut world = three();
    world.crash(node(3));
    world.run(20);
    let tag = world.write(node(1), 10, false);
    world.run(60);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.bad = vec![10];
    disk.data[10] = 0;
    world.start(node(3));
    world.run(120);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(1)].disk.data[10], tag);
    assert_eq!(world.nodes[&node(3)].disk.data[10], tag);
    world.converge();
}

#[test]
fn a_replica_that_the_volume_did_not_have_before_gets_everything() {
    let mut world = two();
    for block in [3, 40] {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.add_replica(node(3));
    world.add_node(node(3));
    world.converge();
}

#[test]
fn a_new_primary_that_cannot_read_what_it_has_to_compare_leaves_the_role_to_another() {
    let mut world = three();
    world.write(node(1), 20, false);
    world.run(1);
    world.nodes.get_mut(&node(2)).unwrap().disk.bad = vec![20];
    world.crash(node(1));
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    world.run(80);
    assert_eq!(world.serving(), Some(node(3)), "{:#?}", world.summary());
    world.crash(node(2));
    world.nodes.get_mut(&node(2)).unwrap().disk.bad.clear();
    world.converge();
}

#[test]
fn a_stopping_secondary_writes_nothing_after_its_clean_mark() {
    let mut world = two();
    world.hold_proposals = true; // node 2's removal does not commit before it stops
    let now = Nanos(world.now);
    world.replica(node(2)).begin_stop(now);
    world.collect(node(2));
    world.run(12);
    assert!(world.nodes[&node(2)].stopped);
    let tag = world.write(node(1), 4, false);
    world.settle();
    assert_ne!(world.nodes[&node(2)].disk.data[4], tag);
    assert_eq!(world.acked_writes, 0, "it waits for the removal");
    world.crash(node(2));
    world.converge();
}

#[test]
fn after_a_take_over_nothing_is_kept_of_the_members_that_were_made_equal() {
    let mut world = three();
    world.write(node(1), 5, false);
    world.crash(node(1));
    world.pass(Duration::from_secs(2));
    assert!(world.failover());
    world.run(60);
    let primary = world.serving().expect("another member took over");
    assert_eq!(world.config.in_sync.len(), 2, "{:#?}", world.summary());
    assert!(!world.replica(primary).primary.as_ref().unwrap().is_changing(), "writes would be slow for ever");
    world.converge();
}
