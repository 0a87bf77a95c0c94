//! For each rule, the schedule that breaks without it.

use blkrepl_core::replica::{ClientError, ClientOp, ClientRequest};

use super::rig::{
    CHUNK, CLIENT, Got, Rig, blocks_of, first_slot, is_catalog_write, is_live_write, point, table,
};
use crate::waiting::is_write;
use crate::{Answer, Command, HOLD_TIMEOUT, Notice, PointId, PointKind, SnapshotError};

/// A volume whose first two chunks hold ones, and its snapshot 1.
fn with_snapshot() -> Rig {
    let mut rig = Rig::new(8, 2);
    rig.write(0..8, 1);
    rig.create(1);
    rig
}

#[test]
fn p1_a_cut_waits_for_the_writes_that_have_started() {
    let mut rig = Rig::new(8, 2);
    rig.begin_write(0..1, 1);
    let ticket = rig.begin(Command::Create(point(1)));
    rig.begin_write(1..2, 2);
    rig.run_but(|request| is_live_write(request) && request.offset == 0);
    assert!(!rig.answers.contains_key(&ticket), "the write would land in the snapshot later");
    rig.run();
    assert_eq!((rig.read(1, 0..2), &rig.live()[..2]), (Ok(vec![1, 0]), &[1, 2][..]));
}

#[test]
fn p2_a_point_outlives_a_power_loss_with_the_writes_before_it() {
    let mut rig = with_snapshot();
    rig.lose_power(|_, _| 0);
    assert_eq!(rig.read(1, 0..1), Ok(vec![1]));
}

#[test]
fn p3_a_write_starts_only_when_the_copy_and_its_entry_are_stable() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.lose_power_in_the_store();
    assert_eq!((rig.read(1, 0..1), rig.live()[0]), (Ok(vec![1]), 2));
}

fn is_slot_write(request: &ClientRequest) -> bool {
    is_write(request) && blocks_of(request).start >= first_slot()
}

/// A volume with a snapshot, after a power loss that has kept the entry of a first write's copy, and not its slot.
fn with_torn_copy() -> Rig {
    let mut rig = with_snapshot();
    rig.begin_write(0..1, 2);
    rig.run_but(is_slot_write);
    assert!(rig.disk.blocks.contains_key(&table()) && rig.live()[0] == 1, "the entry alone is written");
    rig.lose_power(|_, _| 0);
    rig
}

#[test]
fn p3_an_entry_that_outlives_its_slot_is_dropped_for_good() {
    let mut rig = with_torn_copy();
    assert_eq!((rig.read(1, 0..1), rig.inventory().used_bytes), (Ok(vec![1]), 0));
    // Another chunk takes the slot, and then the first chunk changes.
    rig.write(4..5, 3);
    rig.write(0..1, 2);
    rig.lose_power_in_the_store();
    assert_eq!(rig.read(1, 0..8), Ok(vec![1; 8]));
}

#[test]
fn p3_a_provisional_entry_serves_neither_a_damaged_slot_nor_a_changed_chunk() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.disk.blocks.insert(first_slot(), vec![vec![9; 4096]]);
    rig.fail_over(|_| false);
    assert_eq!((rig.read(1, 0..1), rig.read(1, 4..5)), (Err(ClientError::Io), Ok(vec![1])));
}

#[test]
fn p3_a_new_copier_has_few_provisional_entries_to_check() {
    let mut rig = Rig::new(600, 16);
    rig.write(0..600 * CHUNK, 1);
    rig.create(1);
    // Downwards, so that no chunk is copied ahead.
    (0..600).rev().for_each(|chunk| rig.write(chunk * CHUNK..chunk * CHUNK + 1, 2));
    rig.fail_over(|_| false);
    let mut slots_read = 0;
    while let Some(request) = rig.disk.queue.first() {
        slots_read += u32::from(request.op == ClientOp::Read && blocks_of(request).start >= first_slot());
        rig.finish(0);
    }
    assert_eq!((slots_read, rig.read(1, 0..600 * CHUNK)), (1, Ok(vec![1; 600 * CHUNK as usize])));
}

#[test]
fn p3_a_small_copy_takes_one_round_of_writes_and_serves_a_snapshot_that_is_cut_meanwhile() {
    let mut rig = with_snapshot();
    rig.begin_write(0..1, 2);
    rig.run_but(is_write);
    assert_eq!(rig.disk.queue.len(), 2, "the slot and its entry");
    rig.begin(Command::Create(point(2)));
    rig.run();
    rig.lose_power_in_the_store();
    assert_eq!((rig.read(1, 0..1), rig.read(2, 0..1), rig.live()[0]), (Ok(vec![1]), Ok(vec![1]), 2));
}

#[test]
fn p8_a_rollback_is_stuck_for_all_to_see_if_a_new_copier_cannot_write_the_store() {
    for fails_at_catalog in [false, true] {
        let mut rig = with_snapshot();
        rig.write(0..1, 2);
        rig.begin(Command::Rollback(PointId(1)));
        let second_copy = table() - 64;
        rig.run_but(|request| {
            is_live_write(request) || fails_at_catalog && blocks_of(request).start == second_copy
        });
        rig.fail_over(|_| false);
        rig.disk.bad_for_writes.extend([second_copy, table()]);
        rig.outlast_repeats();
        let is_stuck = rig.inventory().rollback.as_ref().map(|rollback| rollback.is_stuck);
        assert_eq!((is_stuck, rig.disk.gives_up), (Some(true), false));
    }
}

#[test]
fn p8_a_store_that_fails_in_a_rollback_is_given_up_if_the_rollback_ends_all_the_same() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.create(2);
    // The rollback copies one chunk for snapshot 2. No task waits for the zeroes in the slots after that copy.
    rig.fail_over(|_| false);
    rig.run();
    rig.disk.bad_for_writes.extend(first_slot() + 3 * CHUNK..first_slot() + 8 * CHUNK);
    rig.begin(Command::Rollback(PointId(1)));
    rig.run_but(is_live_write);
    assert!(rig.copier.inventory().unwrap().rollback.is_some() && !rig.disk.gives_up);
    rig.outlast_repeats();
    assert_eq!((rig.live()[0], rig.disk.gives_up), (1, true));
}

#[test]
fn p4_a_snapshot_is_kept_until_the_catalog_has_dropped_it() {
    let mut rig = with_snapshot();
    rig.begin(Command::Delete { id: PointId(1), keep_bookmark: false });
    rig.begin_write(0..1, 2);
    rig.run_but(is_catalog_write);
    rig.fail_over(|_| false);
    assert_eq!((rig.read(1, 0..1), rig.live()[0]), (Ok(vec![1]), 2));
}

#[test]
fn p5_a_new_copier_makes_stable_what_it_has_read() {
    // The failover finds the slot and the entry of a small batch unanswered, or the entries of a large batch.
    for blocks in [1, 8 * CHUNK] {
        let mut rig = Rig::new(8, 4);
        rig.write(0..8 * CHUNK, 1);
        rig.create(1);
        rig.begin_write(0..blocks, 2);
        rig.run_but(|request| is_write(request) && (blocks == 1 || blocks_of(request).start == table()));
        rig.fail_over(|_| true);
        rig.write(0..1, 2);
        rig.lose_power_in_the_store();
        assert_eq!(rig.read(1, 0..1), Ok(vec![1]));
    }
}

#[test]
fn p6_the_entries_of_an_unfinished_point_serve_no_later_point() {
    let mut rig = Rig::new(8, 2);
    rig.write(0..1, 1);
    rig.begin(Command::Create(point(1)));
    rig.begin_write(0..1, 2);
    rig.run_but(is_catalog_write);
    rig.fail_over(|_| false);
    rig.create(2);
    rig.fail_over(|_| false);
    assert_eq!((rig.read(2, 0..1), rig.inventory().points.len()), (Ok(vec![2]), 1));
}

#[test]
fn p7_a_reader_is_not_misled_by_a_write_that_overtakes_it() {
    let mut rig = with_snapshot();
    let cookie = rig.begin_reading(1, ClientOp::Read, 0..8);
    let read = rig.disk.queue[0];
    rig.begin_write(0..1, 2);
    rig.run_but(|request| *request == read);
    assert_eq!(rig.live()[0], 2);
    rig.run();
    assert_eq!(rig.replies[&cookie], Ok(Got::Blocks(vec![1; 8])));
}

#[test]
fn p7_a_reader_gets_nothing_from_a_slot_that_may_have_been_reused() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    let cookie = rig.begin_reading(1, ClientOp::Read, 0..1);
    let read = rig.disk.queue[0];
    rig.begin(Command::Delete { id: PointId(1), keep_bookmark: false });
    rig.run_but(|request| *request == read);
    rig.run();
    assert_eq!(rig.replies[&cookie], Err(ClientError::Io));
}

#[test]
fn p8_a_rollback_is_finished_by_the_next_primary_before_any_client_is_served() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.write(12..13, 2);
    rig.create(2);
    let ticket = rig.begin(Command::Rollback(PointId(1)));
    rig.run_but(|request| is_live_write(request) && request.offset > 0);
    assert_eq!((&rig.answers[&ticket], rig.live()[0], rig.live()[12]), (&Ok(Answer::Done), 1, 2));
    rig.fail_over(|_| false);
    let early = rig.request(CLIENT, ClientOp::Read, 12..13);
    rig.run();
    assert_eq!((rig.replies.get(&early), rig.live()[12]), (None, 0));
    assert_eq!(rig.notices, [Notice::RolledBack { name: "p1".into(), unreadable_bytes: 0 }]);
    rig.lose_power(|_, _| 0);
    assert_eq!(Ok(rig.live()), rig.read(1, 0..32));
    assert_eq!(rig.read(2, 12..13), Ok(vec![2]), "a newer snapshot stays");
    assert!(rig.changed(2, None).contains(&12), "backups go on");
}

#[test]
fn p11_the_change_map_keeps_the_writes_that_follow_the_cut() {
    let mut rig = Rig::new(8, 2);
    rig.write(3..4, 1);
    rig.begin(Command::Create(point(1)));
    rig.begin_write(5..6, 2);
    rig.run_but(is_catalog_write);
    rig.run();
    rig.create(2);
    assert_eq!(rig.changed(1, Some(2)), [5]);
}

#[test]
fn p12_no_point_is_cut_after_its_hold_has_lapsed() {
    let mut rig = Rig::new(8, 2);
    assert_eq!(rig.command(Command::Hold(point(1))), Ok(Answer::Done));
    let held = rig.begin_write(0..1, 1);
    rig.run();
    assert!(!rig.replies.contains_key(&held));
    rig.wait(HOLD_TIMEOUT);
    rig.run();
    assert!(rig.replies.contains_key(&held));
    assert_eq!(rig.command(Command::Cut(PointId(1))), Err(SnapshotError::Lapsed));

    assert_eq!(rig.command(Command::Hold(point(1))), Ok(Answer::Done));
    rig.begin_write(0..1, 2);
    assert_eq!(rig.command(Command::Cut(PointId(1))), Ok(Answer::Done));
    assert_eq!((rig.read(1, 0..1), rig.live()[0]), (Ok(vec![1]), 2));
    assert_eq!(rig.command(Command::Cut(PointId(1))), Ok(Answer::Done), "a repeated command");

    assert_eq!(rig.command(Command::Hold(point(2))), Ok(Answer::Done));
    assert_eq!(rig.command(Command::Release(PointId(2))), Ok(Answer::Done));
    rig.write(0..1, 3);
    assert_eq!(rig.inventory().points.len(), 1);
}

#[test]
fn p13_waiting_writes_keep_their_order_and_end_with_their_connection() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.begin_write(3..5, 3);
    rig.begin_write(3..4, 4);
    rig.run();
    assert_eq!(rig.live()[3..5], [4, 3]);
    rig.begin_write(24..25, 5);
    rig.close(CLIENT);
    rig.run();
    assert_eq!((rig.live()[24], rig.leaks()), (0, 0));
}

#[test]
fn p14_damage_in_the_store_is_never_served() {
    let mut rig = with_snapshot();
    rig.write(0..1, 2);
    rig.create(2);
    rig.disk.blocks.get_mut(&table()).unwrap()[0][40] ^= 0xff;
    rig.fail_over(|_| false);
    assert_eq!(rig.read(1, 0..1), Err(ClientError::Io));
    assert!(rig.inventory().points.iter().all(|listed| listed.point.kind == PointKind::Evicted));
    assert!(matches!(rig.notices[..], [Notice::Damaged(_)]));
    assert_eq!(rig.changed(1, Some(2)).len(), 32, "a change set that is lost has all blocks");

    // The page has been rewritten, so it costs no later snapshot.
    rig.create(3);
    rig.fail_over(|_| false);
    assert_eq!(rig.read(3, 0..1), Ok(vec![2]));
}
