//! Scenarios with forced promotions, during which the promoted copy or another copy changes.

use std::time::Duration;

use crate::types::{Health, Nanos};

use super::{History, World, node, returning, three, two};

/// A world in which node 2 has a blank disk that was never in sync, and node 1 is down.
pub(super) fn blank_and_alone() -> World {
    let mut world = two();
    world.write(node(1), 20, false);
    world.run(60);
    world.crash(node(2));
    world.replace_disk(node(2));
    world.cut(node(1), node(2));
    world.start(node(2));
    world.crash(node(1));
    world.give_config(node(2));
    world.settle();
    world
}

/// Node 2 discards a write after node 3 is promoted by force. When node 1, which has the write, is promoted by force
/// later, node 2 must get the write back, although node 1 had recorded a difference only for node 3.
#[test]
fn r17_a_copy_may_have_become_like_any_other_of_the_lineage_that_is_left_behind() {
    let mut world = three();
    world.crash(node(3));
    world.run(20);
    let tag = world.write(node(1), 5, false); // only nodes 1 and 2 have this write
    world.run(60); // its intent bit is cleared
    world.crash(node(1));
    world.crash(node(2));
    world.start(node(3));
    world.pass(Duration::from_secs(2));
    world.force(node(3));
    world.history = History::default();
    world.run(4);
    world.start(node(2)); // its resync discards the write
    world.run(60);
    world.write(node(3), 40, false);
    world.run(100);
    assert_eq!(world.replica(node(2)).status().intent_regions, 0, "no intent map remembers that either");
    assert_eq!(world.config.in_sync.len(), 2, "{:#?}", world.summary());
    assert_ne!(world.nodes[&node(2)].disk.data[5], tag);
    world.crash(node(2));
    world.crash(node(3));
    world.start(node(1));
    world.pass(Duration::from_secs(2));
    world.force(node(1));
    world.history.power_lost();
    world.run(4);
    world.start(node(2));
    world.start(node(3));
    world.converge();
    assert_eq!(world.nodes[&node(2)].disk.data[5], tag);
}

/// The forcibly promoted incarnation crashes before its superblock records the promotion. The next incarnation must
/// still take over.
#[test]
fn r17_a_copy_that_was_never_in_sync_takes_over_by_force_after_a_restart_too() {
    let mut world = blank_and_alone();
    let forced = world.judge_force(node(2));
    world.commit(forced);
    world.history.power_lost();
    world.crash(node(2));
    world.start(node(2));
    world.run(4);
    assert!(world.failover(), "{:#?}", world.summary());
    world.run(20);
    assert_eq!(world.serving(), Some(node(2)), "{:#?}", world.summary());
    world.converge();
}

/// Node 1 has a replaced data object, so it was not a member when it was opened. It must stay in sync when others join.
#[test]
fn r10_a_copy_that_was_forced_belongs_to_the_set_from_then_on() {
    let mut world = two();
    world.crash(node(1));
    world.crash(node(2));
    world.start_replaced(node(1));
    world.pass(Duration::from_secs(2));
    world.force(node(1));
    world.history.power_lost();
    world.run(4);
    world.start(node(2));
    world.run(60);
    assert_eq!(world.replica(node(1)).status().failure, None);
    assert_eq!((world.serving(), world.all_in_sync()), (Some(node(1)), true), "{:#?}", world.summary());
    world.converge();
}

/// The forced promotion was assessed for a copy that shared content with the old lineage, but a blank copy replaced it.
#[test]
fn r6_a_copy_that_was_made_anew_does_not_take_over_for_the_forced_one_after_a_restart() {
    let mut world = two();
    world.write(node(1), 20, false);
    world.run(60);
    world.crash(node(1));
    world.crash(node(2));
    world.start(node(2));
    let forced = world.judge_force(node(2));
    world.crash(node(2));
    world.replace_disk(node(2));
    world.start_in_same_run(node(2));
    world.commit(forced);
    world.crash(node(2));
    world.start(node(2));
    world.run(4);
    assert!(!world.failover(), "{:#?}", world.summary());
    world.run(60);
    assert_eq!(world.serving(), None, "{:#?}", world.summary());
}

/// The old primary is back while a forced promotion is pending. Its resync must not overwrite the copy that the
/// operator has assessed.
#[test]
fn r17_no_resync_begins_before_a_force_is_decided() {
    let mut world = returning();
    world.give_config(node(2));
    let now = Nanos(world.now);
    world.replica(node(2)).begin_force(now, false).unwrap();
    world.run(40);
    assert!(!world.replica(node(2)).report().inconsistent, "{:#?}", world.summary());
    assert!(world.config.member(node(2)).is_none());
    // The forced promotion is refused, so the postponed resync begins.
    let now = Nanos(world.now);
    world.replica(node(2)).end_force(now);
    world.collect(node(2));
    world.run(60);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r17_a_force_whose_fate_nobody_tells_holds_a_resync_up_for_a_while_only() {
    let mut world = returning();
    world.give_config(node(2));
    let now = Nanos(world.now);
    world.replica(node(2)).begin_force(now, false).unwrap();
    world.run(40);
    assert!(world.config.member(node(2)).is_none());
    world.run(620);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world.converge();
}

#[test]
fn r17_a_copy_that_a_resync_has_half_overwritten_is_not_promoted_as_the_whole_one_that_was_judged() {
    let mut world = returning();
    world.give_config(node(2));
    let now = Nanos(world.now);
    world.replica(node(2)).begin_force(now, false).unwrap();
    let forced = world.judge_force(node(2));
    // The forced promotion takes so long that the resync begins after all. The join cannot commit.
    world.hold_proposals = true;
    world.run(700);
    assert!(world.replica(node(2)).report().inconsistent, "{:#?}", world.summary());
    world.crash(node(1));
    world.commit(forced);
    world.run(20);
    assert_eq!(world.serving(), None);
    assert!(matches!(world.replica(node(2)).health(), Health::Unhealthy(_)), "{:#?}", world.summary());
    let now = Nanos(world.now);
    world.crash(node(2));
    world.start(node(2));
    let refused = world.replica(node(2)).begin_force(now, false).unwrap_err();
    assert!(refused.to_string().contains("--discard-inconsistent"), "{refused}");
    assert!(world.replica(node(2)).begin_force(now, true).unwrap().inconsistent);
}
