//! Tests of checksums at rest. The world's history fails a test in which a client reads wrong or old content.

use super::super::{Event, Flaw, Mismatch, VerifyMode};
use super::driver::ENDS_IN_CRC;
use super::world::BLOCK;
use super::{Options, ROTTEN, World, node};
use crate::meta::SUMS_START;
use crate::types::{BlockIndex, BlockRange, ChecksumStatus, Nanos};

/// Three groups of sums.
const BLOCKS: u64 = 2500;

/// A world in sync, in which the first 8 blocks have been written, and no intent bit is set.
fn filled(replicas: u64, checksums: bool) -> World {
    filled_with(replicas, checksums, true)
}

/// The same, in which the sums are CRCs unless `hashes` is true.
fn filled_with(replicas: u64, checksums: bool, hashes: bool) -> World {
    let mut options = Options { replicas, blocks: BLOCKS, hashes, ..Options::default() };
    options.settings.checksums = checksums;
    let mut world = World::new(&options);
    world.run(20);
    (0..8).for_each(|block| _ = world.write(node(1), block, false));
    world.run(40);
    assert!(world.all_in_sync(), "{:#?}", world.summary());
    world
}

pub(super) fn plant(world: &mut World, on: u64, block: usize, tag: u64) {
    let disk = &mut world.nodes.get_mut(&node(on)).unwrap().disk;
    disk.data[block] = tag;
    disk.stable[block] = tag;
}

pub(super) fn content(world: &World, on: u64, block: usize) -> u64 {
    world.nodes[&node(on)].disk.data[block]
}

pub(super) fn status(world: &mut World, on: u64) -> ChecksumStatus {
    world.replica(node(on)).status().checksums.expect("the volume has checksums")
}

/// The damaged, healed, adopted and bad blocks of a replica.
pub(super) fn counts(world: &mut World, on: u64) -> [u64; 4] {
    let ChecksumStatus { counts, bad, .. } = status(world, on);
    [counts.damaged, counts.healed, counts.adopted, bad]
}

/// True if a read of the block succeeds.
pub(super) fn reads(world: &mut World, block: u64) -> bool {
    let primary = world.serving().expect("a primary serves");
    let errors = world.errors;
    world.errors_allowed = true;
    world.read(primary, block);
    world.run(50);
    assert_eq!(world.waiting(primary), 0, "the read is answered");
    world.errors == errors
}

/// Cuts the power of all nodes, and lets node 1 alone come back and serve.
fn restart_alone(world: &mut World) {
    (1..=world.nodes.len() as u64).for_each(|n| world.power_off(node(n)));
    world.start(node(1));
    world.run(2);
    serve_alone(world);
}

/// Lets node 1, which has started again, serve as the only member.
pub(super) fn serve_alone(world: &mut World) {
    let mut next = world.config.clone();
    let me = world.member_now(node(1));
    next.primary = Some(me);
    next.in_sync = vec![me];
    next.replicas[0].last_member = Some(me.incarnation);
    world.commit(next);
    world.run(2);
    assert_eq!(world.serving(), Some(node(1)), "{:#?}", world.summary());
}

/// The findings of a whole pass over `ranges`: node, block, flaw, and whether the block was repaired.
fn verify_ranges(
    world: &mut World,
    ranges: Vec<BlockRange>,
    mode: VerifyMode,
) -> Vec<(u64, u64, Flaw, bool)> {
    let now = Nanos(world.now);
    let end = ranges.last().unwrap().end();
    world.replica(node(1)).begin_verify(now, ranges, mode).unwrap();
    world.collect(node(1));
    world.run(10);
    let pass = world.nodes.get_mut(&node(1)).unwrap().verified.pop().expect("the pass ends");
    assert_eq!((pass.until, &pass.interrupted), (end, &None));
    let each =
        pass.findings.iter().flat_map(|f| f.blocks.iter().map(|b| (f.node.0, b.0, f.flaw, f.repaired)));
    let mut found: Vec<_> = each.collect();
    found.sort_unstable();
    found
}

fn verify(world: &mut World, mode: VerifyMode) -> Vec<(u64, u64, Flaw, bool)> {
    verify_ranges(world, vec![BlockRange::between(0, BLOCKS)], mode)
}

/// A world in which node 2 was away for a write of block 3, and that block has then rotted on node 1.
fn only_copy_rotten() -> World {
    let mut world = filled(2, true);
    world.crash(node(2));
    world.run(40);
    world.write(node(1), 3, false);
    world.run(40);
    plant(&mut world, 1, 3, ROTTEN);
    world.start(node(2));
    world.run(40);
    assert!(world.all_in_sync(), "the resync goes on: {:#?}", world.summary());
    world
}

#[test]
fn a_read_heals_rot_in_written_and_unwritten_blocks() {
    let mut world = filled(2, true);
    [2, 3, 2000].into_iter().for_each(|block| plant(&mut world, 1, block, ROTTEN));
    world.read_blocks(node(1), 0, 8);
    assert!(reads(&mut world, 2000));
    assert_eq!(world.nodes[&node(1)].disk.stable, world.nodes[&node(2)].disk.stable);
    assert_eq!([counts(&mut world, 1), counts(&mut world, 2)], [[3, 3, 0, 0], [0; 4]]);
    world.run(120);
    restart_alone(&mut world);
    assert_eq!(counts(&mut world, 1), [3, 3, 0, 0], "the counts are kept");
}

#[test]
fn without_a_good_copy_only_that_block_is_an_error_until_it_is_accepted() {
    let mut world = filled(2, true);
    plant(&mut world, 1, 3, ROTTEN);
    plant(&mut world, 2, 3, ROTTEN + 1);
    assert_eq!([2, 3, 3, 4].map(|block| reads(&mut world, block)), [true, false, false, true]);
    assert_eq!(verify(&mut world, VerifyMode::Primary), [1, 2].map(|on| (on, 3, Flaw::Corrupt, false)));
    assert_eq!([counts(&mut world, 1), counts(&mut world, 2)], [[1, 0, 0, 1]; 2]);
    let now = Nanos(world.now);
    assert_eq!(world.replica(node(1)).begin_accept(now), Ok(vec![BlockRange::between(3, 4)]));
    world.collect(node(1));
    world.run(4);
    assert_eq!((content(&world, 2, 3), status(&mut world, 1).bad, status(&mut world, 2).bad), (ROTTEN, 0, 0));
    assert_eq!(verify(&mut world, VerifyMode::Look), []);
}

#[test]
fn a_plain_verification_names_the_wrong_copy_and_heals_in_both_directions() {
    let mut world = filled(3, true);
    [(1, 1), (2, 2), (1, 5), (2, 5), (3, 2400)]
        .into_iter()
        .for_each(|(on, at)| plant(&mut world, on, at, ROTTEN));
    let healed =
        [(1, 1), (1, 5), (2, 2), (2, 5), (3, 2400)].map(|(on, block)| (on, block, Flaw::Corrupt, true));
    assert_eq!(verify(&mut world, VerifyMode::Look), healed);
    assert!(world.nodes.values().all(|node| !node.disk.stable.contains(&ROTTEN)));
    assert_eq!([1, 2, 3].map(|on| counts(&mut world, on)), [[2, 2, 0, 0], [2, 2, 0, 0], [1, 1, 0, 0]]);
}

#[test]
fn c1_an_intent_bit_stays_until_the_sums_of_its_region_are_stable() {
    let mut world = filled(1, true);
    assert_eq!(world.image(node(1)).intent.count(), 0);
    restart_alone(&mut world);
    assert!(reads(&mut world, 3));
    assert_eq!(counts(&mut world, 1), [0; 4]);
}

#[test]
fn c2_a_block_that_was_written_just_before_a_crash_is_no_damage() {
    let mut world = filled(1, true);
    world.write(node(1), 3, false);
    world.settle();
    restart_alone(&mut world);
    assert!(reads(&mut world, 3));
    assert_eq!((counts(&mut world, 1), status(&mut world, 1).in_doubt), ([0, 0, 1, 0], 0));
    assert_eq!(world.image(node(1)).intent.count(), 0);
}

#[test]
fn c3_rot_in_a_region_in_doubt_is_healed_by_a_member_at_the_crash() {
    let mut world = filled(2, true);
    world.write(node(1), 4, true);
    world.settle();
    plant(&mut world, 1, 3, ROTTEN);
    restart_alone(&mut world);
    world.read(node(1), 3);
    world.run(10);
    world.start(node(2));
    assert!(reads(&mut world, 3) && reads(&mut world, 4));
    assert_ne!(content(&world, 1, 3), ROTTEN);
}

#[test]
fn what_a_crash_has_left_is_not_held_against_the_disk() {
    for (block, strikes) in [(3, 0), (2000, 1)] {
        let mut world = filled(2, true);
        world.repairs.push(BlockRange::between(0, BLOCKS));
        world.write(node(1), 4, true);
        world.settle();
        plant(&mut world, 1, block, ROTTEN);
        restart_alone(&mut world);
        if strikes == 0 {
            world.read(node(1), 3);
        }
        world.start(node(2));
        world.run(20);
        assert!(strikes == 0 || reads(&mut world, 2000));
        assert_ne!(content(&world, 1, block), ROTTEN);
        assert_eq!(world.replica(node(1)).primary.as_ref().unwrap().strikes(), strikes);
    }
}

#[test]
fn c4_a_write_ends_the_doubt_so_that_old_content_cannot_come_back() {
    let mut world = filled(2, true);
    world.write(node(1), 4, true);
    world.settle();
    restart_alone(&mut world);
    world.write(node(1), 3, false);
    world.settle();
    plant(&mut world, 1, 3, ROTTEN);
    world.start(node(2));
    world.run(20);
    assert!(!reads(&mut world, 3));
}

#[test]
fn c5_a_replica_that_was_away_heals_only_what_it_has_not_missed() {
    let mut world = filled(2, true);
    world.crash(node(2));
    world.run(40);
    world.write(node(1), 3, false);
    world.run(40);
    [2, 3].into_iter().for_each(|block| plant(&mut world, 1, block, ROTTEN));
    let now = Nanos(world.now);
    world.replica(node(1)).set_resync_turns(now, Vec::new());
    world.start(node(2));
    world.run(10);
    assert!(!world.all_in_sync());
    assert_eq!([2, 3].map(|block| reads(&mut world, block)), [true, false]);
}

#[test]
fn c6_a_resync_copies_no_rot() {
    assert_ne!(content(&only_copy_rotten(), 2, 3), ROTTEN);
}

#[test]
fn c7_a_bad_block_stays_bad_through_a_crash() {
    let mut world = filled(1, true);
    plant(&mut world, 1, 3, ROTTEN);
    assert!(!reads(&mut world, 3));
    world.write(node(1), 4, false);
    world.settle();
    restart_alone(&mut world);
    assert!(!reads(&mut world, 3));
}

#[test]
fn c8_a_write_mends_a_bad_block_for_good() {
    let mut world = filled(1, true);
    plant(&mut world, 1, 3, ROTTEN);
    assert!(!reads(&mut world, 3));
    world.write(node(1), 3, false);
    world.settle();
    restart_alone(&mut world);
    assert!(reads(&mut world, 3));
}

#[test]
fn c9_a_block_that_was_bad_at_a_resync_fails_on_the_target_too() {
    let mut world = only_copy_rotten();
    let now = Nanos(world.now);
    world.replica(node(1)).begin_move(now, node(2)).unwrap();
    world.collect(node(1));
    world.run(20);
    assert_eq!(world.serving(), Some(node(2)));
    assert_eq!([2, 3].map(|block| reads(&mut world, block)), [true, false]);
    assert_eq!(counts(&mut world, 2), [0, 0, 0, 1], "its own disk is not blamed");
}

#[test]
fn c10_a_partial_write_heals_its_edges_first() {
    let mut world = filled(2, true);
    [2, 4, 6, 7].into_iter().for_each(|block| plant(&mut world, 1, block, ROTTEN));
    world.write_bytes(node(1), 2 * BLOCK + 512, 2 * BLOCK, false);
    world.zero_bytes(node(1), 6 * BLOCK + 512, BLOCK);
    world.run(4);
    world.read_blocks(node(1), 0, 8);
    world.run(4);
    assert_eq!((world.waiting(node(1)), counts(&mut world, 1)), (0, [4, 4, 0, 0]));
}

#[test]
fn c11_a_lost_extent_is_no_hole_and_a_scrub_finds_it_between_its_ranges() {
    let mut world = filled(1, true);
    plant(&mut world, 1, 3, 0);
    world.extents(node(1));
    world.run(2);
    assert_eq!(world.extents.iter().map(|extent| extent.hole).collect::<Vec<_>>(), [false, true]);
    let ends = vec![BlockRange::between(0, 1), BlockRange::between(BLOCKS - 1, BLOCKS)];
    assert_eq!(verify_ranges(&mut world, ends, VerifyMode::Look), [(1, 3, Flaw::Corrupt, false)]);
}

#[test]
fn c12_turning_checksums_on_blesses_no_difference() {
    let mut world = filled(2, false);
    plant(&mut world, 2, 3, ROTTEN);
    world.set_checksums(true);
    world.run(4);
    assert_eq!([1, 2].map(|on| status(&mut world, on).uncovered), [BLOCKS; 2]);
    assert_eq!(verify(&mut world, VerifyMode::Majority), [(2, 3, Flaw::Differs, false)]);
    assert_eq!([1, 2].map(|on| status(&mut world, on).uncovered), [1008; 2]);
    assert_eq!(verify(&mut world, VerifyMode::Primary), [(2, 3, Flaw::Differs, true)]);
    assert_eq!([1, 2].map(|on| status(&mut world, on).uncovered), [0; 2]);
    world.set_checksums(false);
    world.run(4);
    assert!(world.nodes[&node(1)].disk.sums.is_empty() && !world.image(node(1)).superblock.sums.is_used());
}

fn allow_hashes(world: &mut World, on: u64) {
    let now = Nanos(world.now);
    world.replica(node(on)).allow_hashes(now);
    world.collect(node(on));
}

#[test]
fn c13_a_lost_write_is_found_among_blocks_that_end_in_their_own_crc() {
    for is_new in [true, false] {
        let mut world = filled_with(2, true, is_new);
        world.next_tag |= ENDS_IN_CRC;
        let old = world.write(node(1), 3, false);
        world.run(40);
        [1, 2].into_iter().for_each(|on| allow_hashes(&mut world, on));
        let new = world.write(node(1), 3, false);
        world.run(40);
        plant(&mut world, 1, 3, old);
        world.repairs.push(BlockRange::between(3, 4));
        assert!(reads(&mut world, 3));
        assert_eq!((content(&world, 1, 3), counts(&mut world, 1)), (new, [1, 1, 0, 0]));
    }
}

#[test]
fn c14_crcs_cover_their_blocks_until_a_verification_has_converted_them() {
    let mut world = filled_with(2, true, false);
    world.next_tag |= ENDS_IN_CRC;
    let tags = [6, 7].map(|block| world.write(node(1), block, false));
    world.run(40);
    // Node 2 has not learned of the feature level yet.
    allow_hashes(&mut world, 1);
    plant(&mut world, 1, 3, ROTTEN);
    assert!(reads(&mut world, 2) && reads(&mut world, 3));
    assert_eq!(counts(&mut world, 1), [1, 1, 0, 0]);
    allow_hashes(&mut world, 2);
    let coverage =
        |world: &mut World| [1, 2].map(|on| status(world, on)).map(|of| (of.uncovered, of.unconverted > 0));
    assert_eq!(coverage(&mut world), [(0, true); 2]);
    plant(&mut world, 2, 4, ROTTEN);
    assert_eq!(verify(&mut world, VerifyMode::Look), [(2, 4, Flaw::Corrupt, true)]);
    assert_eq!(coverage(&mut world), [(0, false); 2]);
    world.run(220);
    restart_alone(&mut world);
    plant(&mut world, 1, 6, tags[1]);
    assert_eq!([5, 6, 7].map(|block| reads(&mut world, block)), [true, false, true]);
    assert_eq!(status(&mut world, 1).unconverted, 0);
}

#[test]
fn c14_a_member_without_a_sum_heals_a_block_that_still_has_its_crc() {
    let mut world = filled_with(2, true, false);
    [1, 2].into_iter().for_each(|on| allow_hashes(&mut world, on));
    world.run(220);
    world.nodes.get_mut(&node(2)).unwrap().disk.sums[usize::try_from(SUMS_START).unwrap() + 20] ^= 1;
    [(1, 3), (1, 4), (2, 4)].into_iter().for_each(|(on, block)| plant(&mut world, on, block, ROTTEN + on));
    world.repairs.push(BlockRange::between(3, 4));
    assert_eq!([3, 4].map(|block| reads(&mut world, block)), [true, false]);
}

#[test]
fn a_sum_of_the_other_kind_is_no_alarm_after_a_crash_has_undone_the_record() {
    let mut world = filled_with(1, true, false);
    let record = world.nodes[&node(1)].disk.sums[..usize::try_from(SUMS_START).unwrap()].to_vec();
    allow_hashes(&mut world, 1);
    verify(&mut world, VerifyMode::Look);
    world.run(220);
    world.power_off(node(1));
    world.nodes.get_mut(&node(1)).unwrap().disk.sums[..record.len()].copy_from_slice(&record);
    restart_alone(&mut world);
    assert!((0..8).all(|block| reads(&mut world, block)));
    assert_eq!(counts(&mut world, 1), [0; 4]);
}

#[test]
fn c15_offered_content_heals_a_bad_block_only_if_it_has_the_recorded_sum() {
    for (replicas, hashes) in [(1, true), (1, false), (2, true)] {
        let mut world = filled_with(replicas, true, hashes);
        world.repairs.push(BlockRange::between(3, 4));
        allow_hashes(&mut world, 1);
        let right = content(&world, 1, 3);
        (1..=replicas).for_each(|on| plant(&mut world, on, 3, ROTTEN + on));
        assert!(!reads(&mut world, 3));
        for (block, tag, heals) in
            [(3, right + 1, false), (4, right, false), (BLOCKS, right, false), (3, right, true)]
        {
            let now = Nanos(world.now);
            let offered = World::new_buf(world.nodes.get_mut(&node(1)).unwrap(), vec![tag]);
            world.replica(node(1)).offer(now, BlockIndex(block), offered);
            world.collect(node(1));
            world.run(4);
            assert_eq!((reads(&mut world, 3), reads(&mut world, 4)), (heals, true), "{block} {tag}");
        }
        assert_eq!(counts(&mut world, 1), [1, 1, 0, 0]);
        assert!(world.nodes[&node(1)].bufs.is_empty());
    }
}

#[test]
fn a_damaged_page_of_sums_is_no_alarm_and_a_member_vouches_for_its_blocks() {
    let mut world = filled(2, true);
    world.run(220);
    assert!(world.replica(node(1)).is_idle(), "and so it has no sums in memory");
    world.nodes.get_mut(&node(1)).unwrap().disk.sums[usize::try_from(SUMS_START).unwrap() + 20] ^= 1;
    assert!(reads(&mut world, 2));
    assert!(world.nodes[&node(1)].events.iter().any(|event| matches!(event, Event::MetadataDamaged(_))));
    assert_eq!((status(&mut world, 1).uncovered, counts(&mut world, 1)), (1008, [0; 4]));
    plant(&mut world, 1, 3, ROTTEN);
    assert_eq!(verify(&mut world, VerifyMode::Look), [(1, 3, Flaw::Corrupt, true)]);
    assert!(reads(&mut world, 3) && status(&mut world, 1).uncovered == 0);
}

#[test]
fn without_room_for_sums_the_volume_is_served_and_says_so() {
    let mut world = filled(1, false);
    world.nodes.get_mut(&node(1)).unwrap().disk.is_full = true;
    world.set_checksums(true);
    world.write(node(1), 3, false);
    assert!(reads(&mut world, 3) && status(&mut world, 1).trouble.is_some());
    world.nodes.get_mut(&node(1)).unwrap().disk.is_full = false;
    world.run(620);
    assert_eq!((verify(&mut world, VerifyMode::Look), status(&mut world, 1).trouble), (vec![], None));
    assert_eq!(status(&mut world, 1).uncovered, 0);
}

#[test]
fn new_space_is_covered_and_a_clean_stop_leaves_no_doubt() {
    let mut world = filled(1, true);
    world.prepare(2 * BLOCKS);
    world.run(10);
    assert!(world.resize(2 * BLOCKS));
    world.run(4);
    world.write(node(1), 4000, false);
    let now = Nanos(world.now);
    world.replica(node(1)).begin_stop(now);
    world.collect(node(1));
    world.run(30);
    plant(&mut world, 1, 4001, ROTTEN);
    restart_alone(&mut world);
    assert_eq!([4000, 4001, 4999].map(|block| reads(&mut world, block)), [true, false, true]);
    let is_adopted = |event: &Event| matches!(event, Event::Mismatch { outcome: Mismatch::Adopted, .. });
    assert!(!world.nodes[&node(1)].events.iter().any(is_adopted) && status(&mut world, 1).uncovered == 0);
}

#[test]
fn a_repair_without_an_intent_bit_has_its_sum_stable_when_it_is_reported() {
    let mut world = filled(2, true);
    let sums = world.nodes[&node(2)].disk.sums.clone();
    let old = content(&world, 2, 3);
    world.write(node(1), 3, false);
    world.run(200);
    // Node 2 has lost a write together with its sum, so that both copies pass.
    let disk = &mut world.nodes.get_mut(&node(2)).unwrap().disk;
    disk.sums = sums.clone();
    disk.stable_sums = sums;
    world.crash(node(2));
    world.start(node(2));
    world.run(60);
    plant(&mut world, 2, 3, old);
    assert_eq!(verify(&mut world, VerifyMode::Primary), [(2, 3, Flaw::Differs, true)]);
    world.power_off(node(2));
    world.start(node(2));
    world.run(60);
    assert_eq!(verify(&mut world, VerifyMode::Look), []);
    assert_eq!(counts(&mut world, 2), [0; 4]);
}

#[test]
fn a_page_of_sums_that_reads_as_zeroes_is_damage_and_blames_no_block() {
    let mut world = filled(1, true);
    let disk = &mut world.nodes.get_mut(&node(1)).unwrap().disk;
    disk.stable_sums[usize::try_from(SUMS_START).unwrap()..][..512].fill(0);
    disk.sums.clone_from(&disk.stable_sums);
    restart_alone(&mut world);
    assert!(reads(&mut world, 3));
    assert_eq!((counts(&mut world, 1), status(&mut world, 1).uncovered), ([0; 4], 1008));
}

#[test]
fn adjacent_blocks_are_healed_together_as_far_as_one_replica_has_them() {
    let mut world = filled(3, true);
    (0..8).for_each(|block| plant(&mut world, 1, block, ROTTEN));
    plant(&mut world, 2, 5, ROTTEN);
    world.repairs.push(BlockRange::between(0, 8));
    world.read_blocks(node(1), 0, 8);
    world.run(4);
    let run =
        |event: &Event| if let Event::Mismatch { blocks, .. } = event { Some(blocks.count) } else { None };
    assert_eq!(Vec::from_iter(world.nodes[&node(1)].events.iter().filter_map(run)), [5, 1, 2]);
    assert_eq!((world.waiting(node(1)), counts(&mut world, 1)), (0, [8, 8, 0, 0]));
}

#[test]
fn a_primary_hands_its_role_over_only_if_most_reads_need_a_repair() {
    for (good_reads, serves) in [(1, 1), (0, 2)] {
        let mut world = filled(2, true);
        world.repairs.push(BlockRange::between(0, BLOCKS));
        for block in 8..8 + 1024 {
            plant(&mut world, 1, block, ROTTEN);
            world.read(node(1), block as u64);
            (0..good_reads).for_each(|_| world.read(node(1), 0));
            world.settle();
        }
        world.run(20);
        assert_eq!((world.serving(), world.config.in_sync.len()), (Some(node(serves)), 2));
    }
}
