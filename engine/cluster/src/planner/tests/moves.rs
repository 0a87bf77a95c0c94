//! Where new replicas go, and what the jobs that move replicas achieve.

use proptest::prelude::*;

use super::*;
use crate::jobs::{Heir, Removal};
use crate::state::findings::{FindingKey, FindingKind, HealthOp, Subject};

const REBALANCE: Task = Task::Rebalance { only_primaries: false };

/// The replicas and the primaries of each data node.
fn counts(b: &Bench) -> Vec<(usize, usize)> {
    let of = |node: &NodeId| {
        let here = || b.c.state.volumes.values().filter(|volume| volume.replica(*node).is_some());
        (here().count(), here().filter(|volume| volume.primary.unwrap().node == *node).count())
    };
    b.c.state.nodes.keys().filter(|node| node.0 >= FIRST).map(of).collect()
}

#[test]
fn new_volumes_spread_their_replicas_and_their_primaries() {
    let b = Bench::new("aaa", []);
    let rooms = b.facts().rooms.unwrap();
    let mut ledger = Ledger::new(&b.c.state, &rooms);
    let size = Size { volume: MIB, whole: MIB, data: 0 };
    let demand = Demand::of_new_volume(2, size, PoolChoice::Directory);
    for _ in 0..12 {
        let places = place(&ledger, &demand).places;
        places.iter().for_each(|(node, _)| ledger.book(*node, None, size));
        ledger.count_primary(places[0].0);
    }
    let loads = Vec::from_iter(ledger.nodes.values().map(|load| (load.replicas, load.primaries)));
    assert_eq!(loads, [(8, 4); 3]);
}

#[test]
fn a_tenth_node_gets_its_share_and_nothing_else_moves() {
    let mut b = Bench::new("abcabcabca", (0..300).map(|at| (8, vec![at % 9, (at + 1) % 9])));
    let moved = b.carry_out(REBALANCE);
    let counts = counts(&b);
    let is_even = |(replicas, primaries): &(usize, usize)| (54..=66).contains(replicas) && *primaries == 30;
    assert!(counts.iter().all(is_even), "{counts:?}");
    assert_eq!(moved, counts[9].0);
}

#[test]
fn a_second_zone_gets_one_copy_of_each_volume_and_nothing_is_copied_back() {
    let mut b = Bench::new("aabb", (0..4).map(|_| (8, vec![0, 1])));
    assert_eq!((b.carry_out(REBALANCE), counts(&b)), (4, vec![(2, 1); 4]));
}

#[test]
fn a_rebalance_copies_no_replica_twice() {
    // Spreading takes the roomiest node, and evening out the one with the lowest share.
    let mut b = Bench::new("aabb", (0..6).map(|_| (8, vec![0, 1])));
    b.sizes = [((node(2), None), 4 << 40)].into();
    let moves = b.foresee(&REBALANCE).moves;
    let passes = |one: &Move| moves.iter().any(|it| (it.volume, it.from) == (one.volume, one.to.0));
    assert!(!moves.iter().any(passes), "{moves:?}");
    assert_eq!((b.carry_out(REBALANCE), counts(&b)[3].0), (6, 1));
}

#[test]
fn a_larger_pool_gets_more_and_one_that_is_too_small_nothing() {
    let mut b = Bench::new("aaa", (0..30).map(|_| (8, vec![0])));
    b.sizes = [((node(1), None), 2 << 40), ((node(2), None), 7 * MIB)].into();
    b.carry_out(REBALANCE);
    assert_eq!(counts(&b), [(10, 10), (20, 20), (0, 0)]);
}

#[test]
fn replicas_change_their_pool_by_way_of_a_spare_node() {
    let task = Task::EmptyPool { pool: "slow".into(), nodes: BTreeSet::new(), into: Some("fast".into()) };
    let mut b = Bench::new("aaaa", [(8, vec![3])]);
    b.add_pool("slow", &[0, 1]);
    b.wish(2, Some("slow"));
    b.run(10);
    b.carry_out(Task::EmptyNode { node: node(3), into: Some("slow".into()) });
    b.add_pool("fast", &[0, 1]);
    assert!(b.foresee(&task).obstacle.is_some());
    b.add_pool("fast", &[2]);
    assert_eq!(b.carry_out(task), 2);
    let pools = Vec::from_iter(b.volume().nodes().map(|node| b.c.state.pool_of(b.volume(), node)));
    assert_eq!(pools, [Some("fast"); 2]);
    assert_eq!(b.c.state.wish(b.volume()).pool.as_deref(), Some("fast"));
}

#[test]
fn replicas_that_change_their_pool_stay_in_two_zones() {
    for zones in ["abaa", "abba"] {
        let mut b = Bench::new(zones, [(8, vec![3])]);
        b.add_pool("slow", &[0, 1]);
        b.wish(2, Some("slow"));
        b.run(10);
        b.carry_out(Task::EmptyNode { node: node(3), into: Some("slow".into()) });
        b.add_pool("fast", &[0, 1, 2]);
        let task = Task::EmptyPool { pool: "slow".into(), nodes: BTreeSet::new(), into: Some("fast".into()) };
        let outlook = b.foresee(&task);
        assert_eq!((outlook.moves.len(), outlook.warnings), (2, Vec::new()), "{zones}");
    }
}

#[test]
fn a_number_of_copies_frees_the_nodes_that_were_named() {
    let mut b = Bench::new("aab", [(8, vec![0, 1])]);
    b.run(10);
    assert_eq!(b.members(), [0, 1]);
    b.c.must(ClusterOp::Placement(PlacementOp::Copies(V, 2, BTreeSet::new())));
    b.run(10);
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn the_removal_of_a_third_replica_ends_a_relocation() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.c.must(Purpose::Move(node(0)).command(&b.c.state, b.volume(), node(2), None));
    b.resync();
    assert!(b.volume().relocation.is_some());
    b.propose(V, ProposalKind::Drop(member(FIRST + 1, 1)));
    assert_eq!(b.volume().relocation, None);
}

#[test]
fn a_new_leader_finishes_a_job_after_each_of_its_steps() {
    let heir = Heir { node: node(2), as_file: false, pool: None, disks: Vec::new() };
    let removal = Removal { node: node(0), is_lost: false, discards_differing: false, heir: Some(heir) };
    for task in [Task::Remove(removal), Task::EmptyNode { node: node(0), into: None }] {
        let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
        b.begin(task);
        for _ in 0..10 {
            b.planner = Planner::default();
            b.run(1);
        }
        assert_eq!((b.members(), b.added.len()), (vec![1, 2], 1));
        assert_eq!(b.c.state.jobs.all[0].end, Some(End::Done));
    }
}

#[test]
fn a_rebalance_waits_only_for_the_volumes_that_fall_out_of_sync_after_it_has_begun() {
    for (falls_out_later, moves) in [(true, 1), (false, 0)] {
        let mut b = Bench::new("aaa", [(8, vec![0, 1]), (8, vec![0, 1])]);
        b.ill.insert(node(1), Condition::Queued);
        if !falls_out_later {
            b.resync();
        }
        b.begin(REBALANCE);
        b.run(5);
        b.ill.clear();
        b.run(60);
        assert_eq!((b.added.len(), &b.c.state.jobs.all[0].end), (moves, &Some(End::Done)));
    }
}

#[test]
fn a_platform_is_told_only_the_room_that_a_new_volume_could_get() {
    let mut b = Bench::new("aaa", [(40, vec![0, 1])]);
    b.sizes = (0..3).map(|at| ((node(at), None), 100 * MIB)).collect();
    let mib = |b: &Bench, pool| {
        let room = capacity(&Ledger::new(&b.c.state, &b.facts().rooms.unwrap()), pool, 2);
        (room.nodes, [room.size, room.available, room.largest].map(|bytes| bytes / MIB))
    };
    assert_eq!([mib(&b, None), mib(&b, Some("fast"))], [(3, [150, 110, 60]), (0, [0; 3])]);
    b.c.must(ClusterOp::Job(JobOp::Close(node(2))));
    assert_eq!(mib(&b, None), (2, [100, 60, 60]));
    b.add_pool("fast", &[0, 1]);
    b.sizes.extend((0..2).map(|at| ((node(at), Some("fast".into())), 100 * MIB)));
    let limits = crate::pools::PoolLimits { overbook_percent: 50, ..Default::default() };
    b.c.must(ClusterOp::Pool(PoolOp::Limit { name: "fast".into(), limits }));
    assert_eq!(mib(&b, Some("fast")), (2, [100, 50, 50]));
    assert_eq!(capacity(&Ledger::new(&b.c.state, &b.facts().rooms.unwrap()), Some("fast"), 2).free, 50 * MIB);
}

#[test]
fn a_removed_node_takes_a_copy_from_the_wish_only_if_that_names_it() {
    let heir = || Some(Heir { node: node(1), as_file: false, pool: None, disks: Vec::new() });
    for (zones, is_named, heir, wished, has) in [
        ("aaa", true, None, 1, 1),
        ("aaa", false, None, 2, 2),
        ("aaa", true, heir(), 2, 2),
        ("aa", true, heir(), 2, 1),
    ] {
        let mut b = Bench::new(zones, [(8, vec![0, 1])]);
        if !is_named {
            b.wish(2, None);
        }
        b.begin(Task::Remove(Removal { node: node(0), is_lost: false, discards_differing: false, heir }));
        for _ in 0..20 {
            b.run(1);
            assert!(b.members().len() >= has);
        }
        assert_eq!((b.c.state.wish(b.volume()).copies, b.members().len()), (wished, has));
        assert_eq!(b.c.state.jobs.all[0].end, Some(End::Done));
    }
}

#[test]
fn a_full_or_emptied_pool_is_the_last_choice_of_a_creation_and_none_of_a_repair() {
    let mut b = Bench::new("aaa", []);
    b.add_pool("slow", &[0, 1, 2]);
    let size = Size { volume: MIB, whole: MIB, data: 0 };
    let chosen = |b: &Bench, free, count, origin| {
        let mut rooms = b.facts().rooms.unwrap();
        rooms.get_mut(&node(0)).unwrap()[0].1.as_mut().unwrap().free = free;
        let new = Demand::of_new_volume(count, size, PoolChoice::Named("slow"));
        let places =
            place(&Ledger::new(&b.c.state, &rooms), &Demand { near: Some(node(0)), origin, ..new }).places;
        places.iter().position(|place| place.0 == node(0))
    };
    assert_eq!([2, 3].map(|count| chosen(&b, 0, count, Origin::Operator)), [None, Some(2)]);
    b.carry_out(Task::EmptyPool { pool: "slow".into(), nodes: [node(0)].into(), into: None });
    assert_eq!(
        [Origin::Cluster, Origin::Operator].map(|origin| chosen(&b, 1 << 40, 3, origin)),
        [None, Some(2)]
    );
    b.add_pool("slow", &[0]);
    assert_eq!(chosen(&b, 1 << 40, 1, Origin::Cluster), Some(0));
}

#[test]
fn promised_room_stays_free_under_a_limit_of_100_percent_and_across_the_pools_of_a_file_system() {
    let mut b = Bench::new("a", []);
    ["gold", "silver"].into_iter().for_each(|pool| b.add_pool(pool, &[0]));
    let size = Size { volume: 60 * MIB, whole: 60 * MIB, data: 0 };
    for (overbook_percent, file_system, fits) in
        [(0, None, true), (0, Some(1), false), (100, Some(1), false), (200, Some(1), true)]
    {
        let limits = crate::pools::PoolLimits { overbook_percent, ..Default::default() };
        b.c.must(ClusterOp::Pool(PoolOp::Limit { name: "silver".into(), limits }));
        let room = Room { size: 100 * MIB, free: 100 * MIB, promised: 0, file_system };
        let rooms = [(node(0), ["gold", "silver"].map(|pool| (Some(pool.into()), Ok(room))).into())].into();
        let mut ledger = Ledger::new(&b.c.state, &rooms);
        ledger.book(node(0), Some("gold"), size);
        assert_eq!(ledger.check(node(0), Some("silver"), size, Origin::Cluster).is_ok(), fits);
    }
}

#[test]
fn a_replica_that_was_added_by_hand_stands_in_for_that_of_a_removed_node() {
    let mut b = Bench::new("aaaa", [(8, vec![0, 1])]);
    b.wish(2, None);
    b.restore_after(600);
    b.c.must(ClusterOp::AddReplica { volume: V, expected_epoch: b.volume().epoch, node: node(2) });
    b.resync();
    let removal = Removal { node: node(0), is_lost: false, discards_differing: false, heir: None };
    assert_eq!((b.carry_out(Task::Remove(removal)), b.members()), (0, vec![1, 2]));
    assert_eq!((b.c.state.wish(b.volume()).copies, b.c.state.wish(b.volume()).added), (2, 0));
}

#[test]
fn a_replica_that_is_removed_and_put_back_leaves_the_wish_as_it_was() {
    for (copies, is_named) in [(2, true), (2, false), (3, false)] {
        let mut b = Bench::new("aa", [(8, vec![0, 1])]);
        if !is_named {
            b.wish(copies, None);
        }
        let before = b.volume().wish.clone();
        b.propose(V, ProposalKind::Drop(member(FIRST + 1, 1)));
        b.run(10);
        assert_eq!((b.members(), b.c.state.wish(b.volume()).copies), (vec![0], copies - 1));
        b.c.must(ClusterOp::AddReplica { volume: V, expected_epoch: b.volume().epoch, node: node(1) });
        b.run(10);
        assert_eq!(b.volume().wish, before);
    }
}

#[test]
fn a_second_heir_gets_the_replicas_that_were_on_their_way_to_the_first() {
    let by = |at| {
        let heir = Some(Heir { node: node(at), as_file: false, pool: None, disks: Vec::new() });
        Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir })
    };
    let mut b = Bench::new("aaaa", [(8, vec![0, 1])]);
    b.ill.insert(node(2), Condition::Away);
    b.begin(by(2));
    b.run(5);
    assert!(b.c.state.jobs.all[0].progress.text.contains("n12 does not answer"));
    b.begin(by(3));
    b.run(10);
    assert_eq!((b.members(), b.volume().replicas.len()), (vec![0, 3], 2));
}

#[test]
fn a_drained_node_is_about_to_stop_for_an_hour_unless_it_restarts() {
    let mut b = Bench::new("aaa", []);
    for at in [1, 0] {
        b.c.must(ClusterOp::SetDuty { node: node(at), duty: Some(crate::Duty::Drained) });
        b.carry_out(Task::Drain(node(at)));
    }
    let before = |b: &Bench, at, now| b.c.state.jobs.about_to_stop(node(at), now);
    assert_eq!([before(&b, 1, 10), before(&b, 0, 10), before(&b, 0, 3600)], [vec![], vec![node(1)], vec![]]);
    b.c.register(FIRST + 1, 2);
    assert_eq!(before(&b, 2, 10), [node(0)]);
    b.c.must(ClusterOp::SetDuty { node: node(0), duty: None });
    assert_eq!(before(&b, 2, 10), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn any_rebalance_ends_with_the_same_copies_in_as_many_zones_as_possible(
        zones in "[abc]{5,8}",
        sizes in prop::array::uniform8(1..5u64),
        volumes in prop::collection::vec((1..200u64, prop::sample::subsequence(vec![0, 1, 2, 3, 4], 1..=4)), 1..30),
    ) {
        let mut b = Bench::new(&zones, volumes.clone());
        b.sizes = (0..).zip(sizes).map(|(at, size)| ((node(at), None), size << 40)).collect();
        b.carry_out(REBALANCE);
        for (volume, (_, before)) in b.c.state.volumes.values().zip(volumes) {
            let used = BTreeSet::from_iter(volume.in_sync.iter().map(|it| b.c.state.zone_of(it.node))).len();
            let possible = before.len().min(BTreeSet::from_iter(zones.chars()).len());
            prop_assert_eq!((volume.replicas.len(), used), (before.len(), possible));
        }
    }
}

#[test]
fn a_place_that_cannot_hold_the_volume_comes_after_a_second_one_in_the_same_zone() {
    let mut b = Bench::new("baa", []);
    b.sizes.insert((node(0), None), 50 * MIB);
    let size = Size { volume: 120 * MIB, whole: 120 * MIB, data: 0 };
    let rooms = b.facts().rooms.unwrap();
    let chosen = |count| {
        let demand = Demand::of_new_volume(count, size, PoolChoice::named_or_any(None));
        place(&Ledger::new(&b.c.state, &rooms), &demand).places.iter().position(|place| place.0 == node(0))
    };
    assert_eq!([2, 3].map(chosen), [None, Some(2)]);
}

#[test]
fn a_new_volume_overbooks_a_place_only_for_its_second_zone_and_has_no_primary_there() {
    for (zones, position) in [("caab", None), ("baaa", Some(1))] {
        let mut b = Bench::new(zones, [(32, vec![1, 0]), (1, vec![2]), (1, vec![3])]);
        b.sizes.insert((node(0), None), 40 * MIB);
        let rooms = b.facts().rooms.unwrap();
        let size = Size { volume: 16 * MIB, whole: 16 * MIB, data: 0 };
        let demand = Demand::of_new_volume(3, size, PoolChoice::Directory);
        let places = place(&Ledger::new(&b.c.state, &rooms), &demand).places;
        assert_eq!(places.iter().position(|place| place.0 == node(0)), position, "{zones}");
    }
}

#[test]
fn a_rebalance_moves_no_primary_to_a_full_place_unless_all_are_full() {
    let b = Bench::new("aa", [(8, vec![0, 1]), (8, vec![0, 1])]);
    for (full, moved) in [(&[][..], 1), (&[1], 0), (&[0, 1], 1)] {
        let mut rooms = b.facts().rooms.unwrap();
        for at in full {
            rooms.get_mut(&node(*at)).unwrap()[0].1.as_mut().unwrap().free = 0;
        }
        let outlook = foresee(&b.c.state, &Task::Rebalance { only_primaries: true }, &b.facts(), &rooms);
        assert_eq!(outlook.unwrap().primaries.len(), moved, "{full:?}");
    }
}

#[test]
fn a_replacement_that_an_earlier_release_has_begun_adds_no_copy() {
    for (is_inferred, members) in [(true, &[0, 3][..]), (false, &[0, 2, 3])] {
        let mut b = Bench::new("aaaa", [(8, vec![0, 1, 3])]);
        let wish = Wish { is_inferred, ..b.c.state.wish_of_layout(b.volume()) };
        b.c.must(ClusterOp::Placement(PlacementOp::Wish(V, wish)));
        let heir = Some(Heir { node: node(3), as_file: false, pool: None, disks: Vec::new() });
        b.carry_out(Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir }));
        b.run(10);
        assert_eq!(b.members(), members);
    }
}

#[test]
fn a_move_to_a_node_that_is_drained_meanwhile_leaves_the_volume_where_it_was() {
    let mut b = Bench::new("aa", [(8, vec![0])]);
    b.begin(Task::EmptyNode { node: node(0), into: None });
    while b.added.is_empty() && b.now < Duration::from_secs(9) {
        b.run(1);
    }
    b.c.must(ClusterOp::SetDuty { node: node(1), duty: Some(crate::Duty::Drained) });
    b.run(20);
    assert_eq!((b.added.len(), b.members(), b.volume().replicas.len()), (1, vec![0], 1));
}

#[test]
fn a_leaving_node_that_has_restarted_keeps_its_replica_until_the_new_one_is_in_sync() {
    let behind = Condition::Behind { done: 0, lacks: None };
    for seconds_before in [0, 3] {
        let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
        b.wish(2, None);
        b.ill.insert(node(2), behind.clone());
        b.begin(Task::Remove(Removal {
            node: node(1),
            is_lost: false,
            discards_differing: false,
            heir: None,
        }));
        b.run(seconds_before);
        b.ill.insert(node(1), behind.clone());
        b.run(5);
        b.ill.remove(&node(1));
        b.run(1);
        assert_eq!(b.members(), [0, 1], "{seconds_before}");
        b.ill.clear();
        b.run(10);
        assert_eq!(b.members(), [0, 2], "{seconds_before}");
    }
}

#[test]
fn a_removal_keeps_the_second_copy_while_the_only_spare_is_away() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.wish(2, None);
    let told = |b: &Bench| {
        let facts = b.facts();
        successors(&b.c.state, node(1), &[b.volume()], &facts, facts.rooms.as_ref().unwrap()).ok()
    };
    assert_eq!(told(&b), Some(vec![Ok(node(2))]));
    b.ill.insert(node(2), Condition::Away);
    assert_eq!(told(&b), None);
    b.c.state.duties.insert(node(2), crate::Duty::Drained);
    assert_eq!(told(&b), None, "it reboots");
    b.c.state.duties.clear();
    b.begin(Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir: None }));
    b.run(30);
    assert_eq!(b.members(), [0, 1]);
    b.ill.clear();
    for _ in 0..300 {
        b.run(1);
        assert!(b.members().len() >= 2);
    }
    assert_eq!(b.members(), [0, 2]);
}

#[test]
fn an_heir_may_be_overbooked_only_if_it_has_no_volume_of_its_own() {
    let check = |volumes: &[(u64, u64)]| {
        let mut b = Bench::new("aa", volumes.iter().map(|(mib, at)| (*mib, vec![*at])));
        b.add_pool("p", &[0, 1]);
        for (id, (_, at)) in (V.0..).map(VolumeId).zip(volumes) {
            let locations = BTreeMap::from_iter(location(Some("p".into())).map(|it| (node(*at), it)));
            let placement =
                crate::pools::Placement { home: format!("v{}", id.0), locations, reserved_by: None };
            b.c.state.pools.placed.insert(id, placement);
        }
        b.sizes.insert((node(1), Some("p".into())), 200 * MIB);
        let heir = Heir { node: node(1), as_file: false, pool: None, disks: Vec::new() };
        let facts = b.facts();
        check_heir_room(&b.c.state, node(0), &heir, &facts, facts.rooms.as_ref().unwrap())
            .ok()
            .map(|it| it.is_some())
    };
    assert_eq!(check(&[(100, 0), (100, 1)]), Some(false));
    assert_eq!(check(&[(150, 0), (150, 0)]), Some(true));
    assert_eq!(check(&[(150, 0), (100, 1)]), None);
}

#[test]
fn the_room_that_an_heir_needs_is_promised() {
    let mut b = Bench::new("aa", [(150, vec![0])]);
    b.sizes.insert((node(1), None), 200 * MIB);
    let has_room = |b: &Bench| {
        let rooms = b.facts().rooms.unwrap();
        let size = Size { volume: 100 * MIB, whole: 100 * MIB, data: 0 };
        Ledger::new(&b.c.state, &rooms).check(node(1), None, size, Origin::Cluster).is_ok()
    };
    assert!(has_room(&b));
    let heir = Some(Heir { node: node(1), as_file: false, pool: None, disks: Vec::new() });
    b.begin(Task::Remove(Removal { node: node(0), is_lost: false, discards_differing: false, heir }));
    assert!(!has_room(&b));
}

#[test]
fn an_heir_without_a_pool_gets_a_warning_if_its_directory_is_too_small() {
    let mut b = Bench::new("aa", [(150, vec![0]), (100, vec![1])]);
    b.sizes.insert((node(1), None), 200 * MIB);
    let heir = Heir { node: node(1), as_file: false, pool: None, disks: Vec::new() };
    let facts = b.facts();
    assert!(
        check_heir_room(&b.c.state, node(0), &heir, &facts, facts.rooms.as_ref().unwrap()).unwrap().is_some()
    );
}

#[test]
fn the_last_step_of_a_cancelled_removal_does_not_remove_the_node() {
    let mut b = Bench::new("aa", []);
    let task = Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir: None });
    b.begin(task.clone());
    b.c.must(ClusterOp::Job(JobOp::End(1, End::Cancelled("by root".into()))));
    b.c.refused(ClusterOp::RemoveNode { node: node(1) });
    b.carry_out(task);
}

#[test]
fn the_moves_of_a_cancelled_job_are_given_up_on_request_unless_they_are_needed() {
    let empty = || Task::EmptyNode { node: node(1), into: None };
    let call_off: fn(&mut Bench) = |b| b.c.must(ClusterOp::Job(JobOp::CallOff(1)));
    let undrain: fn(&mut Bench) = |b| b.c.must(ClusterOp::SetDuty { node: node(1), duty: None });
    let nothing: fn(&mut Bench) = |_| {};
    let repeat: fn(&mut Bench) = |b| b.begin(Task::EmptyNode { node: node(1), into: None });
    let lose: fn(&mut Bench) = |b| drop(b.ill.insert(node(1), Condition::Away));
    for (first, second, members) in [
        (nothing, nothing, [0, 2]),
        (call_off, nothing, [0, 1]),
        (undrain, nothing, [0, 1]),
        (call_off, repeat, [0, 2]),
        (call_off, lose, [0, 2]),
    ] {
        let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
        b.ill.insert(node(2), Condition::Queued);
        b.begin(empty());
        b.run(5);
        b.c.must(ClusterOp::Job(JobOp::End(1, End::Cancelled("by root".into()))));
        first(&mut b);
        second(&mut b);
        b.run(5);
        b.ill.remove(&node(2));
        b.run(10);
        assert_eq!((b.members(), b.volume().replicas.len(), b.added.len()), (members.to_vec(), 2, 1));
    }
}

#[test]
fn a_job_whose_heir_is_silent_names_both_ways_out() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    let heir = Some(Heir { node: node(2), as_file: false, pool: None, disks: Vec::new() });
    b.ill.insert(node(2), Condition::Away);
    b.begin(Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir }));
    b.run(5);
    let text = &b.c.state.jobs.all[0].progress.text;
    assert!(text.ends_with("start it, or repeat the command with another node after --by"), "{text}");
}

#[test]
fn a_second_outage_gets_the_full_time() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.restore_after(60);
    for _ in 0..2 {
        b.ill.insert(node(1), Condition::Away);
        b.run(10);
        b.ill.clear();
        b.run(10);
        b.now += Duration::from_secs(100);
    }
    assert!(b.added.is_empty(), "{:?}", b.added);
}

#[test]
fn a_rebalance_leaves_a_volume_in_one_zone_if_that_is_accepted() {
    let mut b = Bench::new("aab", [(8, vec![0, 1])]);
    assert_eq!(b.foresee(&REBALANCE).moves.len(), 1);
    let risk = FindingKey { kind: FindingKind::OneZone, subject: Subject::Volume(V) };
    b.c.must(ClusterOp::Health(HealthOp::Accept { risk, accepted: true }));
    assert!(b.foresee(&REBALANCE).moves.is_empty());
}

#[test]
fn a_rebalance_moves_nothing_into_the_fuller_of_two_thin_pools() {
    let b = Bench::new("aa", (0..4).map(|_| (8, vec![0])));
    let mut state = b.c.state.clone();
    state
        .findings
        .accepted
        .insert(FindingKey { kind: FindingKind::Overfill, subject: Subject::Node(node(1)) });
    let moves = |free_mib: u64| {
        let mut facts = b.facts();
        let room =
            |free, promised| vec![(None, Ok(Room { size: 100 * MIB, free, promised, file_system: None }))];
        facts.rooms =
            Some([(node(0), room(50 * MIB, 32 * MIB)), (node(1), room(free_mib * MIB, 90 * MIB))].into());
        foresee(&state, &REBALANCE, &facts, facts.rooms.as_ref().unwrap()).unwrap().moves.len()
    };
    assert_eq!((moves(80), moves(20)), (2, 0));
}

#[test]
fn a_missing_copy_that_fails_goes_to_another_node() {
    let mut b = Bench::new("aaa", [(8, vec![0])]);
    b.ill.insert(node(1), Condition::Failed("its disk is dead".into()));
    b.sizes.insert((node(2), None), 1 << 30);
    b.wish(2, None);
    b.run(60);
    assert_eq!(Vec::from_iter(b.added.iter().map(|new| new.node)), [node(1), node(2)]);
    assert_eq!((b.members(), b.volume().replicas.len()), (vec![0, 2], 2));
    assert_eq!(b.c.state.wish(b.volume()).copies, 2);
}

#[test]
fn a_copy_to_a_dead_node_is_given_up_when_that_node_is_drained() {
    let mut b = Bench::new("aaaa", [(8, vec![0, 1])]);
    b.sizes.insert((node(3), None), 1 << 30);
    b.ill.insert(node(2), Condition::Queued);
    b.begin(Task::EmptyNode { node: node(1), into: None });
    b.run(5);
    b.ill.insert(node(2), Condition::Away);
    b.run(20);
    assert!(b.volume().replica(node(2)).is_some());
    b.c.must(ClusterOp::SetDuty { node: node(2), duty: Some(crate::Duty::Drained) });
    b.run(20);
    assert_eq!((b.members(), b.volume().replicas.len()), (vec![0, 3], 2));
}

#[test]
fn a_rebalance_names_the_volumes_that_are_older_than_the_pools() {
    let mut b = Bench::new("abc", [(8, vec![0, 1])]);
    assert_eq!(b.foresee(&REBALANCE).warnings, [""; 0]);
    b.add_pool("p", &[0, 1, 2]);
    let warnings = b.foresee(&REBALANCE).warnings;
    assert!(matches!(&warnings[..], [one] if one.contains("a node that has pools: v100.")), "{warnings:?}");
}

#[test]
fn a_move_into_another_pool_warns_of_a_volume_that_ends_in_both() {
    let mut b = Bench::new("abcd", [(8, vec![3])]);
    b.add_pool("fast", &[0, 1]);
    b.wish(2, Some("fast"));
    b.run(10);
    b.carry_out(Task::EmptyNode { node: node(3), into: Some("fast".into()) });
    b.add_pool("slow", &[2]);
    let warnings = b.foresee(&Task::EmptyNode { node: node(0), into: Some("slow".into()) }).warnings;
    assert!(matches!(&warnings[..], [one] if one.contains("partly in their own: v100.")), "{warnings:?}");
}

#[test]
fn the_advice_for_a_replica_without_a_place_fits_the_volumes_that_it_names() {
    let mut b = Bench::new("aa", [(8, vec![0]), (4, vec![0, 1])]);
    b.add_pool("p", &[0]);
    let text = b.foresee(&Task::EmptyNode { node: node(0), into: Some("p".into()) }).obstacle.unwrap().text;
    assert!(text.starts_with("no node can take a replica of v100. "), "{text}");
    assert!(text.ends_with("Also without a place: v101"), "{text}");
    assert!(!text.contains("--into") && !text.contains("remove-replica"), "{text}");
}

#[test]
fn a_rebalance_names_the_node_that_lacks_the_pool() {
    let mut b = Bench::new("aaa", []);
    b.add_pool("p", &[0, 1]);
    let warnings = b.foresee(&Task::Rebalance { only_primaries: false }).warnings;
    assert!(warnings.iter().any(|it| it.ends_with("n12 has no pool")), "{warnings:?}");
}

#[test]
fn a_volume_stays_in_one_zone_if_an_operator_has_accepted_that() {
    use crate::state::findings::{FindingKey, FindingKind, Subject};
    let mut b = Bench::new("aab", [(8, vec![0, 1])]);
    b.c.state
        .findings
        .accepted
        .insert(FindingKey { kind: FindingKind::OneZone, subject: Subject::Volume(V) });
    b.wish(2, None);
    b.run(30);
    assert_eq!(b.members(), [0, 1]);
    assert!(!b.foresee(&Task::Rebalance { only_primaries: true }).warnings.concat().contains("one zone"));
}

#[test]
fn a_copy_that_an_operator_has_moved_to_another_pool_is_rebuilt_in_that_pool() {
    let mut b = Bench::new("aaaaa", [(8, vec![0])]);
    b.add_pool("ssd", &[1]);
    b.add_pool("nvme", &[2, 4]);
    b.add_pool("slow", &[3]);
    b.wish(2, Some("ssd"));
    b.run(5);
    assert_eq!(b.members(), [0, 1]);
    b.carry_out(Task::EmptyNode { node: node(0), into: Some("nvme".into()) });
    assert_eq!(b.members(), [1, 2]);
    b.restore_after(5);
    b.ill.insert(node(2), Condition::Away);
    b.run(60);
    assert_eq!(b.members(), [1, 4]);
}

#[test]
fn a_volume_that_lay_on_all_data_nodes_keeps_its_copies_if_enough_nodes_stay() {
    for (zones, members) in [("aaa", vec![1, 2]), ("aa", vec![1])] {
        let mut b = Bench::new(zones, [(8, vec![0, 1])]);
        let wish = Wish { copies: 2, nodes: [node(0), node(1)].into(), is_default: true, ..Wish::default() };
        b.c.must(ClusterOp::Placement(PlacementOp::Wish(V, wish)));
        b.carry_out(Task::Remove(Removal {
            node: node(0),
            is_lost: false,
            discards_differing: false,
            heir: None,
        }));
        assert_eq!((b.c.state.wish(b.volume()).copies, b.members()), (members.len(), members));
    }
}

#[test]
fn a_lost_node_that_has_come_back_is_not_removed_when_it_reboots() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.begin(Task::Remove(Removal { node: node(1), is_lost: true, discards_differing: false, heir: None }));
    b.run(30);
    b.ill.insert(node(1), Condition::Away);
    b.run(300);
    assert!(b.volume().replica(node(1)).is_some());
}

#[test]
fn two_nodes_are_emptied_although_one_dies_during_the_move_from_the_other() {
    let mut b = Bench::new("aaaa", [(8, vec![0, 1])]);
    b.begin(Task::EmptyNode { node: node(0), into: None });
    b.run(1);
    assert!(b.volume().relocation.is_some());
    b.ill.insert(node(1), Condition::Away);
    b.begin(Task::EmptyNode { node: node(1), into: None });
    b.run(120);
    assert_eq!((b.members(), b.volume().replicas.len()), (vec![2, 3], 2));
    assert_eq!(b.c.state.jobs.running().count(), 0);
}

#[test]
fn a_rebalance_does_not_fill_a_place_that_other_files_have_made_tight() {
    let b = Bench::new("aaa", [(32, vec![0, 1]), (32, vec![0, 1])]);
    for (free, moves) in [(40, 0), (400, 1)] {
        let mut rooms = b.facts().rooms.unwrap();
        for (at, size, free, promised) in [(0, 150, 150, 64), (1, 150, 150, 64), (2, 600, free, 0)] {
            let room =
                Room { size: size * MIB, free: free * MIB, promised: promised * MIB, file_system: None };
            rooms.insert(node(at), vec![(None, Ok(room))]);
        }
        let outlook = foresee(&b.c.state, &Task::Rebalance { only_primaries: false }, &b.facts(), &rooms);
        assert_eq!(outlook.unwrap().moves.len().min(1), moves);
    }
}

#[test]
fn a_rebalance_relieves_a_place_that_other_files_have_filled_although_the_shares_are_even() {
    let volumes = [vec![0, 1], vec![0, 1], vec![2, 3], vec![2, 3]].map(|nodes| (24, nodes));
    let b = Bench::new("aaaa", volumes);
    for (free, free_elsewhere, leaving) in [(12, 150, vec![node(0)]), (30, 150, vec![]), (12, 40, vec![])] {
        let mut rooms = b.facts().rooms.unwrap();
        for at in 0..4 {
            let free = if at == 0 { free } else { free_elsewhere };
            let room = Room { size: 200 * MIB, free: free * MIB, promised: 0, file_system: None };
            rooms.insert(node(at), vec![(None, Ok(room))]);
        }
        let mut facts = b.facts();
        facts.volumes.values_mut().for_each(|volume| volume.data = Some(24 * MIB));
        let outlook = foresee(&b.c.state, &Task::Rebalance { only_primaries: false }, &facts, &rooms);
        assert_eq!(Vec::from_iter(outlook.unwrap().moves.iter().map(|it| it.from)), leaving);
    }
}

#[test]
fn a_rebalance_gives_a_small_place_no_replica_far_beyond_its_share() {
    let mut b = Bench::new("aaaaa", [64, 32, 32, 16, 16, 8, 8, 8, 8].map(|size| (size, vec![0, 1])));
    for (at, size) in (0..).zip([300, 300, 1000, 70, 150]) {
        b.sizes.insert((node(at), None), size * MIB);
    }
    let warnings = b.foresee(&REBALANCE).warnings;
    assert!(warnings.iter().all(|warning| !warning.contains("uneven")), "{warnings:?}");
}

#[test]
fn two_equal_commands_share_one_job() {
    let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
    b.begin(Task::Rebalance { only_primaries: false });
    b.begin(Task::Rebalance { only_primaries: false });
    assert_eq!(b.c.state.jobs.all.len(), 1);
    b.begin(Task::Rebalance { only_primaries: true });
    assert_eq!(Vec::from_iter(b.c.state.jobs.running().map(|job| job.id)), [2]);
}

#[test]
fn a_replica_that_an_operator_removes_during_a_move_does_not_come_back() {
    let mut b = Bench::new("aaaaa", [(8, vec![0, 1, 2])]);
    let stated = Wish { is_inferred: false, ..b.c.state.wish_of_layout(b.volume()) };
    b.c.must(ClusterOp::Placement(PlacementOp::Wish(V, stated)));
    b.c.must(Purpose::Move(node(1)).command(&b.c.state, b.volume(), node(4), None));
    b.take(Step::Remove { volume: V, node: node(2), discards_differing: false });
    assert_eq!(b.c.state.wish(b.volume()).nodes, [0, 1, 4].map(node).into());
    b.run(1);
    let heir = Some(Heir { node: node(4), as_file: false, pool: None, disks: Vec::new() });
    b.begin(Task::Remove(Removal { node: node(1), is_lost: false, discards_differing: false, heir }));
    b.run(60);
    assert_eq!(b.members(), [0, 3, 4]);
}

#[test]
fn a_volume_keeps_its_pool_when_a_second_one_comes_and_an_emptied_pool_is_no_choice() {
    let mut b = Bench::new("aa", [(8, vec![0])]);
    b.add_pool("old", &[1]);
    b.wish(1, None);
    b.c.must(Purpose::Move(node(0)).command(&b.c.state, b.volume(), node(1), location(Some("old".into()))));
    b.run(10);
    b.add_pool("new", &[0, 1]);
    let wished = |b: &Bench| b.c.state.wish(b.volume()).pool.clone();
    assert_eq!(wished(&b).as_deref(), Some("old"));
    let chosen =
        |b: &Bench| b.c.state.choose_pool((node(1), "it"), None, &[]).ok().flatten().map(|it| it.0.clone());
    assert_eq!(chosen(&b), None);
    b.begin(Task::EmptyPool { pool: "old".into(), nodes: [node(1)].into(), into: Some("new".into()) });
    b.run(60);
    assert_eq!(chosen(&b).as_deref(), Some("new"));
    b.wish(1, Some("old"));
    b.c.must(ClusterOp::Pool(PoolOp::Remove { name: "old".into(), nodes: vec![node(1)] }));
    assert_eq!(wished(&b).as_deref(), Some("new"));
}

#[test]
fn the_end_of_a_later_drain_leaves_the_removal_of_its_node_running() {
    for drains_later in [false, true] {
        let mut b = Bench::new("aaa", [(8, vec![0, 1])]);
        let duty = |duty| ClusterOp::SetDuty { node: node(1), duty };
        b.c.must(duty(Some(crate::Duty::Drained)));
        let removal = Removal { node: node(1), is_lost: false, discards_differing: false, heir: None };
        let mut tasks = [Task::Drain(node(1)), Task::Remove(removal)];
        tasks.rotate_left(drains_later.into());
        tasks.into_iter().for_each(|task| b.begin(task));
        b.c.must(duty(None));
        assert_eq!(b.c.state.jobs.running().count(), usize::from(drains_later));
    }
}
