//! Scenarios with failing disks, power loss and forced promotions.

use std::time::Duration;

use super::super::io::Event;
use super::super::primary::resync::{ResyncHistory, ResyncScope, judge};
use super::scenarios_force::blank_and_alone;
use super::{Options, World, node, two};
use crate::types::{Epoch, Health, LineageId, ProposalKind, SuperblockTrust};
use crate::wire::{BaseContent, InconsistentMark, PeerReport};

#[test]
fn a_write_error_hands_the_role_over_and_the_client_never_sees_it() {
    let mut world = two();
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = true;
    world.write(node(1), 1, false);
    world.run(20);
    assert_eq!(world.config.primary.unwrap().node, node(2));
    assert!(world.config.member(node(1)).is_none(), "taken out");
    assert_eq!(world.waiting(node(1)), 0, "closed, not failed");
    assert!(matches!(world.replica(node(1)).health(), Health::Unhealthy(_)));
    world.nodes.get_mut(&node(1)).unwrap().disk.write_error = false;
    world.crash(node(1));
    world.converge();
    assert_eq!(world.serving(), Some(node(2)), "no fail-back");
}

#[test]
fn whoever_has_joined_again_stays_secondary() {
    let mut world = two();
    world.crash(node(1));
    world.pass(Duration::from_millis(1700));
    assert!(world.failover());
    world.run(20);
    assert_eq!(world.serving(), Some(node(2)));
    world.start(node(1));
    world.run(100);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    assert_eq!(world.serving(), Some(node(2)), "no rule moves the role back");
}

#[test]
fn a_flush_error_fails_the_replica_at_once_and_is_not_retried() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.run(1);
    world.nodes.get_mut(&node(2)).unwrap().disk.flush_error = true;
    world.flush(node(1));
    world.settle();
    world.nodes.get_mut(&node(2)).unwrap().disk.flush_error = false;
    world.run(20);
    assert!(world.config.member(node(2)).is_none(), "out until it is restarted");
    assert_eq!(world.waiting(node(1)), 0, "the flush is answered by who is left");
    world.crash(node(2));
    world.converge();
}

#[test]
fn all_nodes_lose_power_and_what_was_flushed_is_there() {
    for seed in 0..40 {
        let mut world = World::new(&Options { seed, ..Options::default() });
        world.run(12);
        for block in 0..20 {
            world.write(node(1), block, false);
        }
        world.run(2);
        world.flush(node(1));
        world.run(2);
        for block in 10..30 {
            world.write(node(1), block, false);
        }
        let steps = world.rng.below(60);
        for _ in 0..steps {
            world.step();
        }
        world.power_off(node(1));
        world.power_off(node(2));
        world.history.power_lost();
        world.start(node(1));
        world.start(node(2));
        world.converge();
    }
}

#[test]
fn a_paused_replica_in_resync_is_never_promoted_but_by_force() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    world.write(node(1), 1, false);
    world.run(2);
    world.start(node(2));
    world.hold_proposals = true;
    world.run(10);
    world.crash(node(1));
    world.pass(Duration::from_millis(2000));
    assert!(!world.failover(), "node 2 is not in the set");
    world.converge();
}

#[test]
fn r17_forced_promotion_starts_a_lineage_and_the_other_side_gives_its_writes_up() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    for block in 0..4 {
        world.write(node(1), block, false); // only node 1 has these
    }
    world.run(2);
    world.crash(node(1));
    world.start(node(2));
    world.pass(Duration::from_millis(2000));
    assert!(!world.failover());
    world.force(node(2));
    world.history = super::History::default(); // the operator has thrown node 1's writes away
    world.run(4);
    assert_eq!(world.serving(), Some(node(2)));
    world.overwrite(node(2), 40);
    world.run(2);
    world.start(node(1));
    world.run(60);
    let events = &world.nodes[&node(2)].events;
    assert!(events.iter().any(|e| matches!(e, Event::Discarding { bytes, .. } if *bytes >= 4 * 4096)));
    assert_eq!(world.nodes[&node(1)].disk.data, world.nodes[&node(2)].disk.data);
}

fn report(world: &World) -> PeerReport {
    PeerReport {
        trust: SuperblockTrust::Sound,
        epoch: world.config.epoch,
        lineage: world.config.lineage,
        member: world.config.replicas[1].last_member,
        base: BaseContent::Member,
        inconsistent: None,
        damaged_pages: 0,
    }
}

#[test]
fn a_returning_replica_has_three_outcomes() {
    let mut world = two();
    let me = world.member_now(node(1));
    world.crash(node(2));
    world.run(20);
    let good = report(&world);
    let fresh = ResyncHistory { untouched: true, copied_to: false };
    let judged = |r: &PeerReport| judge(r, node(2), me, &world.config, fresh);
    assert!(matches!(judged(&good), ResyncScope::Known { foreign: false, .. }));
    let doubtful = PeerReport { trust: SuperblockTrust::Doubtful, ..good };
    assert!(matches!(judged(&doubtful), ResyncScope::Everything { .. }), "[R16]");
    let replaced = PeerReport { member: None, base: BaseContent::Unknown, ..good };
    assert!(matches!(judged(&replaced), ResyncScope::Everything { .. }), "[R15]");
    let blank = PeerReport { member: None, base: BaseContent::Zero, ..good };
    assert!(matches!(judged(&blank), ResyncScope::Everything { .. }), "a new disk in an old member's place");
    let mark = InconsistentMark { epoch: Epoch(1), reign: world.config.reign, source: me };
    let half_done = PeerReport { inconsistent: Some(mark), ..replaced };
    assert!(matches!(judged(&half_done), ResyncScope::Everything { .. }), "by whom it began has forgotten");
    let copied = ResyncHistory { untouched: false, copied_to: true };
    let resumed = judge(&half_done, node(2), me, &world.config, copied);
    assert!(matches!(resumed, ResyncScope::Known { foreign: false, reason: "its resync goes on" }));
    let stranger = PeerReport { lineage: LineageId(5), ..good };
    assert!(matches!(judged(&stranger), ResyncScope::Refused(_)));
    let mut forked = world.config.clone();
    forked.history.push(crate::types::LineageFork { lineage: forked.lineage, fork_epoch: Epoch(2) });
    forked.lineage = LineageId(101);
    assert!(matches!(judge(&good, node(2), me, &forked, fresh), ResyncScope::Known { foreign: true, .. }));
    let before_fork = PeerReport { epoch: Epoch(2), ..good };
    assert!(matches!(
        judge(&before_fork, node(2), me, &forked, fresh),
        ResyncScope::Known { foreign: false, .. }
    ));
}

#[test]
fn r15_a_replaced_data_object_is_copied_whole() {
    let mut world = two();
    for block in [5, 50] {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.crash(node(2));
    world.nodes.get_mut(&node(2)).unwrap().disk.data = vec![77; 64];
    world.nodes.get_mut(&node(2)).unwrap().disk.stable = vec![77; 64];
    world.run(20);
    world.start_replaced(node(2));
    world.converge();
}

#[test]
fn damaged_bitmap_pages_make_a_resync_longer_never_shorter() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    for block in [5, 50] {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.crash(node(1));
    world.damage_bitmaps(node(1));
    world.start(node(1));
    world.start(node(2));
    world.converge();
    let started = world.nodes[&node(1)].events.iter().rev().find_map(|e| match e {
        Event::ResyncStarted { bytes, .. } => Some(*bytes),
        _ => None,
    });
    assert_eq!(started, Some(64 * 4096), "the damaged page reads all-set");
}

#[test]
fn a_bounded_intent_map_holds_writers_back_and_loses_nothing() {
    let mut options = Options { blocks: 64 * 16, ..Options::default() };
    options.settings.intent_regions_max = 4;
    let mut world = World::new(&options);
    world.run(12);
    for region in 0..40 {
        world.write(node(1), region * 16, false);
    }
    world.run(20);
    assert_eq!(world.acked_writes, 40, "{:#?}", world.summary());
    assert!(world.replica(node(1)).status().intent_regions <= 4);
    world.converge();
}

#[test]
fn a_clean_stop_flushes_clears_and_marks() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.run(1);
    let now = crate::types::Nanos(world.now);
    for id in [node(1), node(2)] {
        world.replica(id).begin_stop(now);
        world.collect(id);
    }
    world.run(30);
    for id in [node(1), node(2)] {
        assert!(world.nodes[&id].stopped, "{:#?}", world.summary());
        let image = world.image(id);
        assert!(image.superblock.clean.is_some());
        world.crash(id);
    }
    world.power_off(node(1));
    world.power_off(node(2));
    world.converge();
}

#[test]
fn r20_a_read_that_failed_is_tried_again_after_a_write_that_came_in_between() {
    let mut world = two();
    world.crash(node(2));
    world.run(30);
    world.write(node(1), 10, false);
    world.run(1);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![10];
    world.read(node(1), 10);
    world.overwrite(node(1), 10);
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0, "and nobody was told of an error");
}

#[test]
fn r17_everything_is_compared_if_a_lineage_began_from_a_copy_that_was_never_in_sync() {
    let mut world = blank_and_alone();
    world.force(node(2));
    world.history.power_lost();
    world.converge();
}

/// A primary without a lease must not decide that a read has failed, because a replica with the block may join before
/// the error can be sent.
#[test]
fn r20_r26_an_error_is_not_decided_before_it_can_be_told() {
    let mut world = two();
    let tag = world.write(node(1), 10, false);
    world.run(60);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.bad = vec![10];
    disk.data[10] = 0;
    world.cut(node(1), node(2));
    world.read(node(1), 10);
    world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
    world.pass(Duration::from_millis(1700));
    world.settle();
    assert!(world.config.member(node(2)).is_none(), "{:#?}", world.summary());
    // Node 2, which has the block, rejoins while the primary still has no lease.
    world.heal();
    world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
    for _ in 0..10 {
        world.pass(Duration::from_millis(200));
        world.settle();
    }
    assert_eq!(world.config.in_sync.len(), 2, "{:#?}", world.summary());
    assert_eq!(world.waiting(node(1)), 1, "neither failed nor answered");
    world.nodes.get_mut(&node(1)).unwrap().cut_off = false;
    world.run(2);
    assert_eq!(world.waiting(node(1)), 0);
    assert_eq!(world.nodes[&node(1)].disk.data[10], tag);
    world.converge();
}

/// After two forced promotions in a row, the blank copy from which the lineage in between began must be compared in
/// full.
#[test]
fn r17_everything_is_compared_if_the_lineage_before_began_from_a_copy_that_was_never_in_sync() {
    let mut world = blank_and_alone();
    world.force(node(2));
    world.history.power_lost();
    world.run(20);
    assert_eq!(world.serving(), Some(node(2)));
    world.crash(node(2));
    world.start(node(1));
    world.give_config(node(1));
    world.settle();
    world.force(node(1));
    world.history.power_lost();
    world.converge();
}

#[test]
fn a_small_intent_map_makes_room_without_waiting_until_a_region_is_idle() {
    let mut options = Options::default();
    options.settings.intent_regions_max = 1;
    let mut world = World::new(&options);
    world.run(20);
    for block in [0, 20, 40] {
        world.write(node(1), block, false);
        world.settle();
        assert_eq!(world.waiting(node(1)), 0, "block {block}");
    }
}

#[test]
fn a_replica_that_is_opened_anew_in_one_run_counts_its_proposals_on() {
    let mut world = two();
    let first = world.replica(node(1)).local.next_proposal;
    world.crash(node(1));
    world.pass(Duration::from_millis(10));
    world.start_in_same_run(node(1));
    assert!(world.replica(node(1)).local.next_proposal > first);
}

/// A reopened primary has forgotten that it copied to node 2, and must not assume that node 2's new disk lacks nothing.
#[test]
fn a_primary_that_was_opened_anew_in_its_first_run_does_not_know_what_it_copied() {
    let mut world = World::new(&Options::default());
    // Node 2 is resynced and its dirty bits are cleared, but its join never commits.
    world.hold_proposals = true;
    world.run(2);
    world.write(node(1), 20, false);
    world.run(60);
    assert!(world.config.member(node(2)).is_none() && !world.proposals.is_empty(), "{:#?}", world.summary());
    world.proposals.clear();
    world.hold_proposals = false;
    world.crash(node(2));
    world.replace_disk(node(2));
    world.crash(node(1));
    world.start_in_same_run(node(1));
    world.start(node(2));
    world.run(60);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r10_a_copy_that_was_made_anew_is_not_taken_for_the_member_that_its_run_was() {
    let mut world = two();
    world.write(node(1), 20, false);
    world.run(60);
    // Recreate node 2's copy without changing its incarnation.
    world.crash(node(2));
    world.replace_disk(node(2));
    world.start_in_same_run(node(2));
    world.run(20);
    assert!(matches!(world.replica(node(2)).health(), Health::Unhealthy(_)));
    assert!(world.config.member(node(2)).is_none(), "removed, and not in sync again");
    world.converge();
}

/// The forced promotion records the fork of the copy that the operator assessed, so a recreated copy must not serve.
#[test]
fn r17_a_copy_that_was_made_anew_is_not_taken_for_the_one_that_was_to_be_forced() {
    let mut world = two();
    world.write(node(1), 20, false);
    world.run(60);
    world.crash(node(1));
    world.crash(node(2));
    world.start(node(2));
    let forced = world.judge_force(node(2));
    // Recreate the copy under the same incarnation, before the forced promotion commits.
    world.crash(node(2));
    world.replace_disk(node(2));
    world.start_in_same_run(node(2));
    world.commit(forced);
    world.run(40);
    assert!(matches!(world.replica(node(2)).health(), Health::Unhealthy(_)), "{:#?}", world.summary());
    world.start(node(1));
    world.run(2);
    world.force(node(1));
    world.history.power_lost();
    world.converge();
}

#[test]
fn a_primary_whose_flush_failed_sends_nothing_that_it_read_since() {
    let mut world = two();
    let tag = world.write(node(1), 5, false);
    world.run(1);
    world.nodes.get_mut(&node(1)).unwrap().disk.flush_error = true;
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = true;
    world.flush(node(1));
    world.settle();
    // This partial write fills its block from the disk, which loses its cached data when the flush fails.
    world.write_bytes(node(1), 5 * 4096, 512, false);
    let is_flush = |r: &crate::replica::DiskRequest| r.op == crate::replica::DiskOp::Flush;
    let at = world.nodes[&node(1)].pending.iter().position(is_flush).unwrap();
    world.complete_disk(node(1), at);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.data = disk.stable.clone();
    world.nodes.get_mut(&node(1)).unwrap().disk_paused = false;
    world.settle();
    assert_eq!(world.nodes[&node(2)].disk.data[5], tag, "the good copy is as it was");
}

/// A reopened primary has the same incarnation, but its dirty bitmap on disk does not show that the target lacks
/// everything. So it must not resume the full resync from that bitmap.
#[test]
fn r15_a_copy_of_everything_begins_again_if_its_source_was_opened_anew() {
    let mut world = two();
    for block in [5, 50] {
        world.write(node(1), block, false);
    }
    world.run(60);
    world.crash(node(2));
    world.run(20);
    world.replace_disk(node(2));
    world.start(node(2));
    for _ in 0..1000 {
        if world.replica(node(2)).report().inconsistent {
            break;
        }
        if !world.step() {
            world.pass(Duration::from_millis(50));
        }
    }
    assert!(world.replica(node(2)).report().inconsistent, "{:#?}", world.summary());
    // Reopen the primary's replica without changing its incarnation.
    world.crash(node(1));
    world.start_in_same_run(node(1));
    world.converge();
}

/// A failed primary without a lease must close its connections instead of returning errors, because another replica may
/// be serving after a forced promotion.
#[test]
fn r26_a_failed_replica_tells_no_error_without_a_lease() {
    let mut world = two();
    world.crash(node(2));
    world.run(60);
    assert_eq!(world.config.in_sync.len(), 1, "{:#?}", world.summary());
    world.replica(node(1)).fail(crate::replica::DiskErrorKind::Io.failure("its disk is gone".into()));
    world.errors_allowed = true;
    world.flush(node(1));
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "nobody else could answer");
    world.nodes.get_mut(&node(1)).unwrap().cut_off = true;
    world.pass(Duration::from_secs(2));
    world.errors_allowed = false;
    world.read(node(1), 5);
    world.settle();
    assert_eq!(world.waiting(node(1)), 0, "closed, not failed");
}

/// A copy whose flush failed may have lost writes. If it is reopened under the incarnation that the in-sync set still
/// names, it must stay failed, so that it cannot take over.
#[test]
fn r10_a_copy_that_failed_does_not_come_back_in_the_same_run() {
    let mut world = two();
    world.write(node(1), 1, false);
    world.run(1);
    world.hold_proposals = true;
    world.nodes.get_mut(&node(2)).unwrap().disk.flush_error = true;
    world.flush(node(1));
    world.settle();
    let failure = world.replica(node(2)).status().failure;
    assert!(failure.is_some(), "{:#?}", world.summary());
    world.crash(node(2));
    world.failed = failure;
    world.start_in_same_run(node(2));
    world.run(4);
    assert!(matches!(world.replica(node(2)).health(), Health::Unhealthy(_)), "{:#?}", world.summary());
    world.converge();
}

/// While a join is proposed, the joiner's copy is recreated. The primary must not repair a bad block from that blank
/// copy.
#[test]
fn r10_r20_nothing_is_mended_from_a_copy_that_was_made_anew_while_its_run_joins() {
    let mut world = two();
    world.crash(node(2));
    world.run(20);
    let tag = world.write(node(1), 5, false);
    world.run(60);
    world.hold_proposals = true;
    world.start(node(2));
    world.run(20);
    assert!(matches!(world.proposals[0].1.kind, ProposalKind::Join(_)), "{:#?}", world.summary());
    // Recreate node 2's copy without changing its incarnation.
    world.crash(node(2));
    world.replace_disk(node(2));
    world.start_in_same_run(node(2));
    world.run(10);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![5];
    world.errors_allowed = true;
    world.read(node(1), 5);
    world.run(4);
    assert_eq!(world.waiting(node(1)), 0, "{:#?}", world.summary());
    assert_eq!(world.nodes[&node(1)].disk.data[5], tag);
    // Drop the proposed join, and restart both nodes so that the world can converge.
    world.proposals.clear();
    for id in [node(1), node(2)] {
        world.crash(id);
        world.start(id);
    }
    world.converge();
}

/// A rolled-back disk is detected by the write count of its metadata, so that count must rise while data is written.
#[test]
fn metadata_is_written_while_data_is_and_not_on_an_idle_volume() {
    let mut world = two();
    let writes = |w: &World| [1, 2].map(|id| w.image(node(id)).writes());
    world.write(node(1), 5, false);
    world.run(2);
    for _ in 0..3 {
        let before = writes(&world);
        // Write to one region for twelve seconds, often enough that its intent bit stays set.
        for _ in 0..24 {
            world.write(node(1), 5, false);
            world.run(10);
        }
        let after = writes(&world);
        assert!(before.iter().zip(&after).all(|(before, after)| before < after), "{before:?}, {after:?}");
    }
    world.run(600);
    let idle = writes(&world);
    world.run(600);
    assert_eq!(writes(&world), idle);
}
