//! Tests of verification: it finds exactly the injected corruption, and its repairs are safe.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::io::DiskOp;
use super::super::primary::verify::FINDINGS_MAX;
use super::super::{Flaw, Verified, VerifyMode};
use super::world::{BLOCK, Hang};
use super::{Options, ROTTEN, World, node, until_sent};
use crate::replica::error::CommandError;
use crate::types::{BlockRange, Health, Nanos};

const BLOCKS: u64 = 200;

/// The findings per block: node, block, flaw, and whether the block was repaired.
type Found = BTreeSet<(u64, u64, Flaw, bool)>;

/// A world with all replicas in sync, in which every third block has been written.
fn filled(replicas: u64, seed: u64) -> World {
    let mut world = World::new(&Options { replicas, seed, blocks: BLOCKS, ..Options::default() });
    world.run(20);
    for block in (0..BLOCKS).step_by(3) {
        world.write(node(1), block, false);
    }
    world.run(60);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world
}

fn plant(world: &mut World, on: u64, block: u64, tag: u64) {
    let disk = &mut world.nodes.get_mut(&node(on)).unwrap().disk;
    let at = usize::try_from(block).unwrap();
    disk.data[at] = tag;
    disk.stable[at] = tag;
}

fn hang(world: &mut World, on: u64, hangs: &[Hang]) {
    world.nodes.get_mut(&node(on)).unwrap().hangs = hangs.to_vec();
}

fn begin(world: &mut World, from: u64, repair: bool) -> Result<(), CommandError> {
    begin_in(world, from, if repair { VerifyMode::Majority } else { VerifyMode::Look })
}

fn begin_in(world: &mut World, from: u64, mode: VerifyMode) -> Result<(), CommandError> {
    let now = Nanos(world.now);
    let end = world.config.geometry.blocks();
    let begun = world.replica(node(1)).begin_verify(now, vec![BlockRange::between(from, end)], mode);
    world.collect(node(1));
    begun
}

fn ended(world: &mut World) -> Option<Verified> {
    world.nodes.get_mut(&node(1)).unwrap().verified.pop()
}

fn each_block(pass: &Verified) -> Found {
    let each =
        pass.findings.iter().flat_map(|f| f.blocks.iter().map(|b| (f.node.0, b.0, f.flaw, f.repaired)));
    each.collect()
}

fn verify(world: &mut World, repair: bool) -> Found {
    begin(world, 0, repair).unwrap();
    world.run(4);
    let pass = ended(world).expect("the pass ends");
    assert_eq!((pass.until, &pass.interrupted), (BLOCKS, &None));
    each_block(&pass)
}

fn found(on: u64, blocks: impl IntoIterator<Item = u64>, flaw: Flaw, repaired: bool) -> Found {
    blocks.into_iter().map(|block| (on, block, flaw, repaired)).collect()
}

#[test]
fn verify_names_each_difference_and_writes_nothing() {
    let mut world = filled(3, 1);
    assert_eq!(verify(&mut world, false), Found::new());
    // The blocks 64..128 make up one whole piece of the pass.
    let on_two: Vec<u64> = [0, 63].into_iter().chain(64..128).chain([BLOCKS - 1]).collect();
    on_two.iter().for_each(|block| plant(&mut world, 2, *block, ROTTEN));
    plant(&mut world, 3, 6, 0);
    plant(&mut world, 1, 150, ROTTEN);
    let disks =
        |w: &World| w.nodes.values().map(|n| (n.disk.data.clone(), n.disk.meta.clone())).collect::<Vec<_>>();
    let before = disks(&world);
    let on_two = found(2, on_two.into_iter().chain([150]), Flaw::Differs, false);
    assert_eq!(verify(&mut world, false), &on_two | &found(3, [6, 150], Flaw::Differs, false));
    assert!(before == disks(&world));
}

#[test]
fn verify_tells_unreadable_blocks_from_their_neighbours_and_repairs_them() {
    let mut world = filled(3, 1);
    world.nodes.get_mut(&node(1)).unwrap().disk.bad = vec![9, 10];
    world.nodes.get_mut(&node(2)).unwrap().disk.bad = vec![70];
    plant(&mut world, 2, 71, ROTTEN);
    let expected = |repaired| {
        let unreadable =
            &found(1, [9, 10], Flaw::Unreadable, repaired) | &found(2, [70], Flaw::Unreadable, repaired);
        &unreadable | &found(2, [71], Flaw::Differs, repaired)
    };
    assert_eq!(verify(&mut world, false), expected(false));
    assert_eq!(world.nodes[&node(1)].disk.bad, [9, 10], "nothing is written");
    assert_eq!(verify(&mut world, true), expected(true));
    assert!(world.disks_work());
    world.converge();
}

#[test]
fn verify_takes_no_failed_read_for_a_difference_although_the_next_read_succeeds() {
    let mut world = filled(2, 1);
    world.nodes.get_mut(&node(2)).unwrap().disk.merges_badly = true;
    plant(&mut world, 2, 71, ROTTEN);
    assert_eq!(verify(&mut world, false), found(2, [71], Flaw::Differs, false));
}

fn data(world: &World) -> Vec<Vec<u64>> {
    world.nodes.values().map(|n| n.disk.data.clone()).collect()
}

#[test]
fn verify_gives_an_outvoted_primary_the_content_of_the_majority() {
    for replicas in [3, 5] {
        let mut world = filled(replicas, 1);
        let right = data(&world);
        let on_one: Vec<u64> = [3, 4].into_iter().chain(64..128).collect();
        on_one.iter().for_each(|block| plant(&mut world, 1, *block, ROTTEN));
        plant(&mut world, 2, 5, ROTTEN);
        let mut expected = &found(1, on_one, Flaw::Differs, true) | &found(2, [5], Flaw::Differs, true);
        if replicas == 5 {
            // Node 2, the first member that the primary could fetch from, has the same corruption as the primary.
            plant(&mut world, 2, 3, ROTTEN);
            expected.extend(found(2, [3], Flaw::Differs, true));
        }
        assert_eq!(verify(&mut world, true), expected);
        assert!(data(&world) == right && world.nodes[&node(1)].disk.stable == right[0]);
        world.converge();
    }
}

#[test]
fn members_whose_blocks_only_share_a_crc_are_no_majority() {
    let mut world = filled(3, 1);
    [2, 3].into_iter().for_each(|on| plant(&mut world, on, 3, super::driver::ENDS_IN_CRC + ROTTEN + on));
    let before = data(&world);
    verify(&mut world, true);
    assert!(data(&world) == before);
}

#[test]
fn verify_overwrites_no_block_without_a_majority_unless_the_primary_is_named() {
    let mut world = filled(3, 1);
    let right = data(&world)[0].clone();
    (3..6).for_each(|block| plant(&mut world, 1, block, ROTTEN));
    plant(&mut world, 2, 4, ROTTEN + 1);
    let left = &found(2, [4], Flaw::Differs, false) | &found(3, [4], Flaw::Differs, false);
    assert_eq!(verify(&mut world, true), &left | &found(1, [3, 5], Flaw::Differs, true));
    let block = |world: &World, at: usize| data(world).iter().map(|disk| disk[at]).collect::<Vec<_>>();
    assert_eq!((block(&world, 3), block(&world, 4)), (vec![right[3]; 3], vec![ROTTEN, ROTTEN + 1, right[4]]));

    plant(&mut world, 3, 4, ROTTEN + 1);
    begin_in(&mut world, 0, VerifyMode::Primary).unwrap();
    world.run(4);
    assert_eq!(block(&world, 4), [ROTTEN; 3]);
}

#[test]
fn verify_takes_nothing_from_the_majority_over_a_newer_write() {
    for steps in 0..60 {
        let mut world = filled(3, steps + 1);
        plant(&mut world, 1, 3, ROTTEN);
        begin(&mut world, 0, true).unwrap();
        (0..steps).for_each(|_| _ = world.step());
        let tag = world.write(node(1), 3, false);
        world.run(4);
        assert!(ended(&mut world).unwrap().findings.iter().all(|finding| finding.repaired));
        assert!(data(&world).iter().all(|disk| disk[3] == tag), "after {steps} steps");
        world.converge();
    }
}

#[test]
fn verify_cut_short_by_the_loss_of_a_secondary_lets_no_resync_spread_what_is_wrong_on_the_primary() {
    // These blocks lie in one region but are not adjacent, so each gets a separate vote.
    const PLANTED: [u64; 4] = [3, 5, 7, 9];
    let mut left = BTreeSet::new();
    for round in 0..50 {
        let mut world = filled(3, round + 1);
        let right = data(&world);
        PLANTED.into_iter().for_each(|block| plant(&mut world, 1, block, ROTTEN));
        begin(&mut world, 0, true).unwrap();
        (0..round * 4).for_each(|_| _ = world.step());
        world.crash(node(2));
        world.run(20);
        world.start(node(2));
        world.run(100);
        assert!(world.all_in_sync(), "{:#?}", world.summary());
        assert!(data(&world)[1..] == right[1..], "round {round}: a secondary has lost good blocks");
        left.insert(data(&world)[0].iter().filter(|tag| **tag == ROTTEN).count());
        ended(&mut world);
        verify(&mut world, true);
        assert!(data(&world) == right, "round {round}");
    }
    assert!(left.contains(&4) && left.len() > 2, "the cuts span the repair: {left:?}");
}

#[test]
fn verify_calls_nothing_repaired_that_a_disk_does_not_keep() {
    let mut world = filled(2, 1);
    let disk = &mut world.nodes.get_mut(&node(2)).unwrap().disk;
    disk.bad = vec![70];
    disk.bad_for_good = true;
    assert_eq!(verify(&mut world, true), found(2, [70], Flaw::Unreadable, false));
}

#[test]
fn verify_reports_a_repair_only_when_it_is_stable() {
    let mut world = filled(2, 1);
    plant(&mut world, 2, 3, 0);
    plant(&mut world, 2, 100, ROTTEN);
    hang(&mut world, 2, &[Hang::Flush]);
    begin(&mut world, 0, true).unwrap();
    world.run(4);
    assert_eq!(world.nodes[&node(2)].disk.data, world.nodes[&node(1)].disk.data);
    assert_eq!(ended(&mut world), None);
    hang(&mut world, 2, &[]);
    world.settle();
    assert_eq!(each_block(&ended(&mut world).unwrap()), found(2, [3, 100], Flaw::Differs, true));
    assert_eq!(world.nodes[&node(2)].disk.stable, world.nodes[&node(1)].disk.data);
    world.converge();
    assert_eq!(world.replica(node(2)).status().intent_regions, 0);
}

#[test]
fn r21_verify_copies_nothing_over_a_newer_write() {
    for seed in 1..=10 {
        let mut world = filled(2, seed);
        plant(&mut world, 2, 3, ROTTEN);
        begin(&mut world, 0, true).unwrap();
        let reads_to_copy = |w: &World| {
            let mut pending = w.nodes[&node(1)].pending.iter();
            pending
                .any(|r| matches!(r.op, DiskOp::Read { blocks, .. } if blocks == BlockRange::between(3, 4)))
        };
        while !reads_to_copy(&world) {
            assert!(world.step());
        }
        if seed % 2 == 0 {
            until_sent(&mut world, "copy");
        }
        let tag = world.write(node(1), 3, false);
        world.converge();
        assert_eq!(world.nodes[&node(2)].disk.data[3], tag);
    }
}

#[test]
fn verify_finds_the_planted_and_no_other_between_writes_and_trims() {
    for seed in 1..=8 {
        let mut world = filled(2 + seed % 2, seed);
        let repair = seed % 4 < 2;
        let mut all = Found::new();
        for _ in 0..4 {
            // Clients write all over the volume, except to the two corrupted blocks.
            let planted = [64 + seed, 130 + seed];
            planted.iter().for_each(|block| plant(&mut world, 2, *block, ROTTEN));
            begin(&mut world, 0, repair).unwrap();
            for _ in 0..100 {
                let block = world.rng.below(BLOCKS);
                if !planted.contains(&block) && !world.history.busy(block) {
                    match world.rng.below(3) {
                        0 => world.zero_bytes(node(1), block * BLOCK, BLOCK),
                        1 => world.write_bytes(node(1), block * BLOCK + 512, 512, false),
                        _ => _ = world.write(node(1), block, false),
                    }
                }
                (0..world.rng.below(6)).for_each(|_| _ = world.step());
            }
            world.run(1);
            all.extend(each_block(&ended(&mut world).unwrap()));
            assert_eq!(all, found(2, planted, Flaw::Differs, repair), "seed {seed}");
        }
        verify(&mut world, true);
        world.converge();
    }
}

#[test]
fn verify_holds_no_write_back_for_a_member_that_does_not_answer() {
    let mut world = filled(2, 1);
    world.cut_wire(node(2), node(1));
    begin(&mut world, 0, false).unwrap();
    world.settle();
    let tag = world.write(node(1), 3, false);
    world.settle();
    assert_eq!(world.nodes[&node(2)].disk.data[3], tag);
    world.restore_wires();
    world.settle();
    assert_eq!(ended(&mut world).unwrap().findings, []);
}

#[test]
fn verify_keeps_within_the_latency_budget() {
    let mut world = World::new(&Options { blocks: 64 * 64, ..Options::default() });
    world.run(20);
    let compares = |w: &World| w.sent.get("compare").copied().unwrap_or_default();
    let before = compares(&world);
    world.read(node(1), 0);
    begin(&mut world, 0, false).unwrap();
    assert_eq!(world.nodes[&node(1)].pending.len(), 1 + 2, "with clients it begins with two pieces");
    // Make every client request exceed the latency budget.
    for _ in 0..3 {
        (0..4).for_each(|block| world.read(node(1), block));
        world.pass(Duration::from_millis(100));
        world.cut_wire(node(2), node(1));
        world.settle();
    }
    world.restore_wires();
    world.settle();
    assert_eq!(compares(&world) - before, 2 + 1, "then one a tick");
    world.converge();
    assert!(ended(&mut world).is_some());
}

#[test]
fn verify_ends_a_pass_with_many_findings_and_goes_on_from_there() {
    let blocks = 8192;
    let mut world = World::new(&Options { blocks, ..Options::default() });
    world.run(20);
    (0..blocks).step_by(2).for_each(|block| plant(&mut world, 2, block, ROTTEN));
    let mut from = 0;
    let mut count = 0;
    while from < blocks {
        begin(&mut world, from, false).unwrap();
        world.settle();
        let pass = ended(&mut world).unwrap();
        assert!(
            pass.until > from && pass.findings.len() <= FINDINGS_MAX + 16 * 32,
            "{}",
            pass.findings.len()
        );
        from = pass.until;
        count += pass.findings.len();
    }
    assert_eq!(count, 4096);
}

#[test]
fn verify_needs_every_replica_and_says_how_far_it_got() {
    let mut world = filled(3, 1);
    plant(&mut world, 2, 3, ROTTEN);
    plant(&mut world, 2, 199, ROTTEN);
    world.nodes.get_mut(&node(3)).unwrap().disk.bad = vec![100];
    hang(&mut world, 3, &[Hang::Write(100)]);
    begin(&mut world, 0, true).unwrap();
    assert!(begin(&mut world, 0, true).unwrap_err().to_string().contains("still"));
    world.run(2);
    world.crash(node(3));
    let pass = ended(&mut world).unwrap();
    assert!(pass.until == 64 && pass.interrupted.is_some(), "{pass:?}");
    assert_eq!(each_block(&pass), found(2, [3, 199], Flaw::Differs, true));
    world.run(40);
    assert_eq!(begin(&mut world, 0, false).unwrap_err(), CommandError::ReplicaNotInSync);
    world.converge();
    let now = Nanos(world.now);
    let outside = vec![BlockRange::between(0, BLOCKS + 1)];
    assert!(world.replica(node(1)).begin_verify(now, outside, VerifyMode::Look).is_err());
    assert!(world.replica(node(2)).begin_verify(now, Vec::new(), VerifyMode::Look).is_err());
}

#[test]
fn verify_cut_short_by_a_power_loss_leaves_each_block_as_it_was_or_right() {
    const PLANTED: [u64; 3] = [3, 4, 100];
    let mut repaired = BTreeSet::new();
    for round in 0..16 {
        let mut world = filled(2, round + 1);
        let right = world.nodes[&node(1)].disk.data.clone();
        PLANTED.into_iter().for_each(|block| plant(&mut world, 2, block, ROTTEN));
        begin(&mut world, 0, true).unwrap();
        (0..round * 4).for_each(|_| _ = world.step());
        world.power_off(node(2));
        world.power_off(node(1));
        let reported = each_block(&ended(&mut world).unwrap());
        assert_eq!(world.nodes[&node(1)].disk.data, right);
        for (block, (held, right)) in (0..).zip(world.nodes[&node(2)].disk.data.iter().zip(right)) {
            let is_open = PLANTED.contains(&block) && !reported.contains(&(2, block, Flaw::Differs, true));
            assert!(*held == right || (*held == ROTTEN && is_open), "round {round}, block {block}");
        }
        repaired.insert(reported.len());
    }
    assert!(repaired.contains(&0) && repaired.contains(&3), "the cuts span the repair: {repaired:?}");
}

#[test]
fn verify_cut_short_by_a_failover_leaves_the_good_copy_as_it_is() {
    // These blocks lie in one region but are not adjacent, so each is repaired by a separate copy.
    const PLANTED: [u64; 4] = [3, 5, 7, 9];
    let mut left = BTreeSet::new();
    for round in 0..48 {
        let mut world = filled(2 + round % 2, round + 1);
        let right = world.nodes[&node(1)].disk.data.clone();
        PLANTED.into_iter().for_each(|block| plant(&mut world, 2, block, ROTTEN));
        begin(&mut world, 0, true).unwrap();
        (0..round).for_each(|_| _ = world.step());
        world.crash(node(1));
        assert!(world.failover());
        world.run(20);
        world.start(node(1));
        world.run(100);
        assert!(world.all_in_sync() && world.serving() == Some(node(2)), "{:#?}", world.summary());
        for (id, n) in world.nodes.iter().filter(|(id, _)| **id != node(2)) {
            assert!(n.disk.data == right, "round {round}: {id} has lost good blocks");
        }
        left.insert(world.nodes[&node(2)].disk.data.iter().filter(|tag| **tag == ROTTEN).count());
    }
    assert!(left.contains(&0) && left.contains(&4) && left.len() > 2, "the cuts span the repair: {left:?}");
}

#[test]
fn a_read_that_waits_for_its_hashing_is_not_overdue_and_hides_no_request_that_is() {
    let mut world = filled(2, 1);
    hang(&mut world, 1, &[Hang::Read]);
    begin(&mut world, 0, false).unwrap();
    world.run(2);
    let reads = Vec::from_iter(world.nodes[&node(1)].pending.iter().map(|request| request.id));
    let (newest, older) = reads.split_last().unwrap();
    assert!(!older.is_empty());
    older.iter().for_each(|id| world.replica(node(1)).handle_unhashed(*id));
    world.pass(world.config.settings.disk_timeout + Duration::from_secs(1));
    assert!(
        matches!(world.replica(node(1)).status().health, Health::Unhealthy(why) if why.contains("unanswered"))
    );
    world.replica(node(1)).handle_unhashed(*newest);
    assert_eq!(world.replica(node(1)).status().health, Health::Healthy);
}
