//! Tests of replacing replicas. A reused slot and its dirty bitmaps stand for the new replica, and a removed replica
//! that returns with its old disk is compared in full.

use crate::replica::error::CommandError;
use crate::types::{Nanos, ProposalKind, ProposalOutcome, ReplicaSlot};

use super::super::io::Event;
use super::world::{Hang, Node};
use super::{World, node, three, two};

fn ask(world: &mut World, at: u64, out: u64) -> Result<(), CommandError> {
    let now = Nanos(world.now);
    let said = world.replica(node(at)).begin_removal(now, node(out));
    world.collect(node(at));
    said
}

/// Removes a member and its replica from the volume, and ends its process. Returns the node with its disk.
fn take_out(world: &mut World, id: u64) -> Node {
    let primary = world.serving().expect("the volume is served");
    ask(world, primary.0, id).unwrap();
    world.run(4);
    assert!(world.config.replica(node(id)).is_none(), "{:#?}", world.summary());
    world.crash(node(id));
    world.nodes.remove(&node(id)).unwrap()
}

fn lacking(world: &mut World, at: u64, slot: u8) -> u64 {
    world.replica(node(at)).local.metadata.dirty(ReplicaSlot(slot)).unwrap().count()
}

fn blocks(world: &World) -> u64 {
    world.config.geometry.blocks()
}

#[test]
fn r9_r14_a_live_member_and_its_replica_leave_in_one_change_after_the_own_flush() {
    let mut world = two();
    world.write(node(1), 3, false);
    world.settle();
    world.hold_proposals = true;
    world.nodes.get_mut(&node(1)).unwrap().hangs.push(Hang::Flush);
    ask(&mut world, 1, 2).unwrap();
    world.settle();
    assert!(world.proposals.is_empty(), "before what was acknowledged is stable");
    world.nodes.get_mut(&node(1)).unwrap().hangs.clear();
    world.settle();
    let asked = world.proposals[0].1;
    assert!(matches!(asked.kind, ProposalKind::Drop(m) if m.node == node(2)));
    // While the removal is undecided, node 2 still gets writes, and the primary makes them stable as if it were alone.
    world.write(node(1), 4, false);
    world.settle();
    assert_eq!(world.acked_writes, 2);
    assert_eq!(world.nodes[&node(1)].disk.stable[4], world.nodes[&node(2)].disk.data[4]);
    // If the outcome is unknown, the primary resubmits the proposal under the same id.
    world.proposals.clear();
    world.outcome(node(1), asked.id, ProposalOutcome::Unknown);
    world.run(6);
    assert_eq!(world.proposals[0].1, asked);
    let epoch = world.config.epoch;
    world.hold_proposals = false;
    world.run(2);
    assert_eq!((world.config.in_sync.len(), world.config.replicas.len()), (1, 1));
    assert_eq!(world.config.epoch, epoch.next());
    world.crash(node(2));
    world.nodes.remove(&node(2));
    world.converge();
}

#[test]
fn only_a_member_other_than_the_primary_is_taken_out_and_only_by_the_primary() {
    let mut world = three();
    let says = |said: Result<(), CommandError>, text: &str| {
        let why = said.unwrap_err();
        assert!(why.to_string().contains(text), "{why:?} does not say {text:?}");
    };
    says(ask(&mut world, 2, 3), "not primary");
    says(ask(&mut world, 1, 1), "move the role");
    says(ask(&mut world, 1, 9), "not in sync");
    world.hold_proposals = true;
    ask(&mut world, 1, 2).unwrap();
    says(ask(&mut world, 1, 3), "under way");
    world.settle();
    says(ask(&mut world, 1, 3), "under way");
    // A refused removal has no effect.
    let id = world.proposals.remove(0).1.id;
    world.outcome(node(1), id, ProposalOutcome::Refused("another change came first".into()));
    world.hold_proposals = false;
    world.run(8);
    assert!(world.all_in_sync());
    world.crash(node(1));
    world.pass(std::time::Duration::from_millis(1700));
    assert!(world.failover());
    world.settle_without(node(3));
    says(ask(&mut world, 2, 3), "does not serve yet");
    world.converge();
}

#[test]
fn r12_whoever_gets_a_slot_again_lacks_everything_whatever_bitmaps_say_of_the_one_before() {
    let mut world = three();
    world.write(node(1), 5, false);
    world.run(60);
    drop(take_out(&mut world, 3));
    world.add_replica(node(4));
    assert_eq!(world.config.slot(node(4)), Some(ReplicaSlot(2)));
    assert_eq!([1, 2].map(|at| lacking(&mut world, at, 2)), [0, 0], "of node 3, which was in sync");
    world.settle();
    let all = blocks(&world);
    assert_eq!([1, 2].map(|at| lacking(&mut world, at, 2)), [all, all]);
    // The reset bitmap was never written to disk, but a restarted replica derives it from the config again.
    world.crash(node(2));
    world.start(node(2));
    world.give_config(node(2));
    assert_eq!(lacking(&mut world, 2, 2), all);
    world.add_node(node(4));
    world.converge();
    // After node 4's resync, the dirty bitmap of the reused slot is clear.
    assert_eq!(lacking(&mut world, 1, 2), 0);
}

#[test]
fn r10_r12_a_replica_of_earlier_times_in_another_slot_is_compared_as_a_whole() {
    let mut world = three();
    world.write(node(1), 5, false);
    world.run(60);
    let away = take_out(&mut world, 2);
    world.write(node(1), 5, false);
    world.write(node(1), 6, false);
    world.run(60);
    // Node 2's slot goes to a new replica. Node 2 gets a slot that was never used, and returns with its old disk.
    world.add_replica(node(4));
    world.add_node(node(4));
    world.run(40);
    world.add_replica(node(2));
    let mine = world.config.slot(node(2));
    assert_eq!((world.config.slot(node(4)), mine), (Some(ReplicaSlot(1)), Some(ReplicaSlot(3))));
    world.nodes.insert(node(2), away);
    world.start(node(2));
    world.converge();
    let began = world.nodes[&node(1)].events.iter().rev().find_map(|event| match event {
        Event::ResyncStarted { node: target, bytes, reason } if *target == node(2) => Some((*bytes, reason)),
        _ => None,
    });
    let (bytes, reason) = began.unwrap();
    assert_eq!(bytes, world.config.geometry.size());
    assert!(reason.contains("not the copy that was last in sync"), "{reason}");
    assert_eq!(Some(world.image(node(2)).superblock.slot), mine);
    // As primary, node 2 marks the dirty bitmaps by the new slot numbers.
    world.crash(node(4));
    world.run(20);
    let now = Nanos(world.now);
    world.replica(node(1)).begin_move(now, node(2)).unwrap();
    world.collect(node(1));
    world.run(20);
    world.write(node(2), 9, false);
    world.run(4);
    assert!(world.replica(node(2)).local.metadata.dirty(ReplicaSlot(1)).unwrap().get(9));
    world.converge();
}

/// Node 3 misses the config without node 2. It must still see that node 2's replica is new, and lacks every block.
#[test]
fn r12_a_replica_that_was_taken_out_and_added_again_unheard_is_another_one() {
    let mut world = three();
    world.nodes.get_mut(&node(3)).unwrap().cut_off = true;
    world.cut(node(1), node(3));
    world.cut(node(2), node(3));
    let away = take_out(&mut world, 2);
    world.add_replica(node(2));
    assert_eq!(world.config.slot(node(2)), Some(ReplicaSlot(1)));
    world.nodes.insert(node(2), away);
    world.start(node(2));
    world.heal();
    world.give_config(node(3));
    let all = blocks(&world);
    assert_eq!(lacking(&mut world, 3, 1), all);
    world.converge();
}

/// Node 1 never sees the config without the replica, and the successor has the same slot on the same node.
#[test]
fn r10_the_session_of_a_replica_does_not_count_for_its_successor_in_the_slot() {
    let mut world = three();
    let session = |w: &mut World| w.replica(node(1)).local.peers[&node(3)].session.map(|s| s.id);
    assert!(session(&mut world).is_some());
    let slot = world.config.slot(node(3));
    let mut without = world.config.clone();
    without.in_sync.retain(|m| m.node != node(3));
    without.replicas.retain(|r| r.node != node(3));
    world.commit(without);
    world.add_replica(node(3));
    assert_eq!(world.config.slot(node(3)), slot);
    world.give_config(node(1));
    assert_eq!(session(&mut world), None);
    assert!(world.replica(node(1)).local.peers[&node(3)].report.is_none(), "that was said of the old copy");
    world.crash(node(3));
    world.converge();
}

/// Node 4 has a reused slot, and is down while the replica on node 5 is created.
#[test]
fn r12_a_replica_that_is_made_anew_is_told_how_little_another_one_lacks_and_believes_it() {
    let mut world = three();
    drop(take_out(&mut world, 3));
    world.add_replica(node(4));
    world.add_node(node(4));
    world.run(40);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world.crash(node(4));
    world.run(20);
    world.write(node(1), 5, false);
    world.run(60);
    drop(take_out(&mut world, 2));
    world.add_replica(node(5));
    world.add_node(node(5));
    world.run(40);
    assert!(world.config.member(node(5)).is_some(), "{:#?}", world.summary());
    assert!((1..blocks(&world)).contains(&lacking(&mut world, 5, 2)));
    world.converge();
}

#[test]
fn a_volume_survives_a_hundred_replacements_of_its_replicas() {
    let mut world = two();
    for new in 3..103 {
        let primary = world.serving().expect("the volume is served");
        let old = *world.nodes.keys().find(|id| **id != primary).unwrap();
        drop(take_out(&mut world, old.0));
        world.add_replica(node(new));
        world.add_node(node(new));
        world.write(primary, new % 60, false);
        world.run(16);
        assert!(world.all_in_sync(), "{new}: {:#?}", world.summary());
        // Move the primary role to the new replica, so that the next round replaces the older replica.
        let now = Nanos(world.now);
        world.replica(primary).begin_move(now, node(new)).unwrap();
        world.collect(primary);
        world.run(8);
    }
    assert!(world.config.replicas.iter().all(|r| r.since.0 > 0 && r.node >= node(101)));
    world.converge();
}
