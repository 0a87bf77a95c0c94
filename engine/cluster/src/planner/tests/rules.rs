//! One schedule for each of the rules L1 to L7.

use super::*;
use crate::Duty;
use crate::pools::PoolLimits;
use crate::state::findings::{FindingKey, FindingKind, HealthOp, OpenFinding, Subject};

/// A volume of 40 MiB on the first two of these nodes. It is rebuilt after 5 s, and its second node has died.
fn after_a_loss(zones: &str) -> Bench {
    let mut b = Bench::new(zones, [(40, vec![0, 1])]);
    b.restore_after(5);
    b.ill.insert(node(1), Condition::Away);
    b
}

#[test]
fn l1_the_old_replica_stays_while_another_one_is_out_of_sync() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.c.must(Purpose::Move(node(0)).command(&b.c.state, b.volume(), node(2), None));
    b.ill.insert(node(1), Condition::Away);
    b.run(30);
    assert_eq!(b.members(), [0, 2]);
    b.ill.clear();
    b.run(30);
    assert_eq!(b.members(), [1, 2]);
}

#[test]
fn l1_a_replica_that_an_operator_adds_takes_the_place_of_the_lost_one() {
    let mut b = after_a_loss("aaaa");
    b.run(2);
    b.c.must(ClusterOp::AddReplica { volume: V, expected_epoch: b.volume().epoch, node: node(3) });
    b.run(30);
    assert_eq!((b.members(), b.volume().replicas.len(), b.added), (vec![0, 3], 2, vec![]));
}

#[test]
fn l3_a_replica_whose_file_was_deleted_is_moved_while_it_can_be_read() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    let key = FindingKey { kind: FindingKind::FileDeleted, subject: Subject::Replica(V, node(0)) };
    let finding = OpenFinding { key, name: "v100".into(), text: "gone".into(), advice: String::new() };
    b.c.must(ClusterOp::Health(HealthOp::Record { begun: vec![finding], ended: Vec::new() }));
    b.run(30);
    assert_eq!(b.members(), [0, 1]);
    assert_eq!(b.c.state.successor_rank(b.volume(), node(0)), u64::MAX, "it would take over before another");
    b.restore_after(3600);
    b.run(30);
    assert_eq!((b.members(), b.added.len()), (vec![1, 2], 1));
}

#[test]
fn l3_a_drained_node_is_expected_back_and_the_volume_says_so() {
    let mut b = after_a_loss("aaa");
    b.c.must(ClusterOp::SetDuty { node: node(1), duty: Some(Duty::Drained) });
    b.run(30);
    assert!(b.added.is_empty() && b.waits[&V].text.contains("node undrain"), "{:?}", b.waits);
}

#[test]
fn l2_a_rebuild_takes_no_promised_room_unless_the_pool_allows_it() {
    let mut b = after_a_loss("aaa");
    b.add_pool("fast", &[2]);
    b.sizes.insert((node(2), Some("fast".into())), 30 * MIB);
    b.run(70);
    assert_eq!(b.added, []);
    let limits = PoolLimits { overbook_percent: 200, ..PoolLimits::default() };
    b.c.must(ClusterOp::Pool(PoolOp::Limit { name: "fast".into(), limits }));
    b.run(2);
    assert_eq!(b.added.len(), 1, "the rebuild waits for the end of its pause");
    b.run(30);
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn l3_a_replica_without_progress_is_lost() {
    let mut b = after_a_loss("aaa");
    b.ill.insert(node(1), Condition::Behind { done: MIB, lacks: Some(MIB) });
    b.run(30);
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn l3_a_slow_or_queued_resync_is_not_lost() {
    let mut b = after_a_loss("aaa");
    for done in 0..30 {
        b.ill.insert(node(1), Condition::Behind { done: done / 3, lacks: None });
        b.run(1);
    }
    b.ill.insert(node(1), Condition::Queued);
    b.run(30);
    assert_eq!(b.added, []);
}

#[test]
fn l3_a_spare_that_fails_is_tried_once() {
    let mut b = after_a_loss("aaaa");
    b.sizes.insert((node(2), None), 2 << 40);
    b.ill.insert(node(2), Condition::Failed("input/output error".into()));
    b.run(75);
    assert_eq!(Vec::from_iter(b.added.iter().map(|new| new.node)), [node(2), node(3)]);
    assert_eq!((b.members(), b.volume().replicas.len()), (vec![0, 3], 2));
}

#[test]
fn l3_a_failed_copy_that_cannot_be_removed_bars_its_node_only_once() {
    let mut b = after_a_loss("aaa");
    b.ill.insert(node(2), Condition::Failed("input/output error".into()));
    b.run(8);
    assert_eq!(b.added.len(), 1);
    // No step is taken.
    for _ in 0..200 {
        b.now += Duration::from_secs(1);
        b.planner.next(&b.c.state, &b.facts(), b.now);
    }
    let failures = &b.planner.memory.failures(V, b.now)[&node(2)];
    assert_eq!((failures.count, &failures.bar), (1, &None));
}

#[test]
fn l4_a_copy_is_rebuilt_in_the_wished_pool() {
    let mut b = after_a_loss("aaaa");
    b.add_pool("slow", &[2]);
    b.add_pool("fast", &[3]);
    b.sizes.insert((node(2), Some("slow".into())), 2 << 40);
    b.wish(2, Some("fast"));
    b.run(30);
    assert_eq!(b.members(), [0, 3]);
}

#[test]
fn l4_a_copy_that_the_cluster_has_placed_moves_to_another_zone() {
    let mut b = Bench::new("aab", [(8, vec![0, 1])]);
    b.run(10);
    assert_eq!(b.members(), [0, 1], "its nodes were named");
    b.wish(2, None);
    b.run(10);
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn l5_a_drained_node_gets_no_replica() {
    let mut b = after_a_loss("aaaa");
    b.sizes.insert((node(2), None), 2 << 40);
    b.c.must(ClusterOp::SetDuty { node: node(2), duty: Some(Duty::Drained) });
    b.run(30);
    assert_eq!(Vec::from_iter(b.added.iter().map(|new| new.node)), [node(3)]);
}

#[test]
fn l6_a_volume_without_a_place_says_why() {
    let mut b = after_a_loss("aaa");
    b.sizes.insert((node(2), None), 30 * MIB);
    b.run(30);
    let wait = &b.waits[&V];
    assert!(wait.blocks_rebuild && wait.text.contains("n12 could not hold all its volumes"), "{wait:?}");
}

#[test]
fn l7_a_dry_run_warns_of_the_layout_that_the_job_leaves() {
    let mut b = Bench::new("aab", [(8, vec![0, 2])]);
    let task = Task::EmptyNode { node: node(2), into: None };
    let told = b.foresee(&task);
    assert!(told.warnings.concat().starts_with("in one zone: v100"), "{told:?}");
    assert_eq!(b.carry_out(task.clone()), told.moves.len());
    assert_eq!(b.foresee(&task).warnings, told.warnings);
}

#[test]
fn l3_changes_of_the_leader_do_not_restart_the_time_of_a_loss() {
    let mut b = after_a_loss("aaa");
    b.restore_after(400);
    for _term in 0..3 {
        b.planner = Planner::default();
        b.run(120);
        assert_eq!(b.added, []);
    }
    b.planner = Planner::default();
    b.run(120);
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn a_node_that_was_in_sync_again_gets_its_full_time_from_the_next_leader() {
    let mut b = after_a_loss("aaa");
    b.restore_after(400);
    b.run(390);
    b.ill.clear();
    b.run(1);
    b.ill.insert(node(1), Condition::Away);
    b.planner = Planner::default();
    b.run(390);
    assert_eq!(b.added, []);
}

#[test]
fn l4_the_removal_of_a_lost_replica_does_not_call_its_rebuild_off() {
    for (own_choice, members) in [(None, [0, 2]), (Some(1), [0, 1]), (Some(3), [0, 3])] {
        let mut b = after_a_loss("aaaa");
        b.restore_after(3600);
        b.run(100);
        b.c.must(ClusterOp::RemoveReplica { volume: V, expected_epoch: b.volume().epoch, node: node(1) });
        b.ill.clear();
        b.run(30);
        if let Some(at) = own_choice {
            b.c.must(ClusterOp::AddReplica { volume: V, expected_epoch: b.volume().epoch, node: node(at) });
        }
        b.run(90);
        assert_eq!((b.members(), b.volume().replicas.len()), (members.into(), 2));
    }
}

#[test]
fn l6_the_wait_names_no_replica_that_has_come_back() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1, 2])]);
    b.restore_after(5);
    for lost in [1, 2] {
        b.ill = [(node(lost), Condition::Away)].into();
        b.run(if lost == 1 { 70 } else { 8 });
        let told = format!("the replica on {} is lost", b.c.state.node_label(node(lost)));
        assert!(b.waits[&V].text.contains(&told), "{:?}", b.waits);
    }
}
