//! What happens when the store is nearly full.

use std::time::Duration;

use blkrepl_core::replica::ClientError;
use blkrepl_core::types::Store;

use super::rig::{CHUNK, CLIENT, Rig, is_live_write, point};
use crate::room::POSTPONED_TIMEOUT;
use crate::{Command, NewPoint, Notice, Origin, PointId, RoomNeed, RoomWish, SnapshotError};

/// A full volume with the snapshots 1 and 2, each of which has 10 of the room's 29 slots to itself.
fn with_two_snapshots() -> Rig {
    let mut rig = Rig::new(64, 2);
    rig.write(0..64 * CHUNK, 1);
    for id in [1, 2] {
        rig.create(id);
        rig.write(0..10 * CHUNK, 2);
    }
    rig
}

fn evicted(rig: &Rig) -> Vec<&str> {
    rig.notices
        .iter()
        .filter_map(|notice| if let Notice::Evicted(name) = notice { Some(&name[..]) } else { None })
        .collect()
}

#[test]
fn p30_a_pinned_snapshot_is_evicted_last_and_stays_pinned() {
    let mut rig = with_two_snapshots();
    let pin = |is_pinned| Command::Pin { id: PointId(1), is_pinned };
    rig.command(pin(true)).unwrap();
    rig.fail_over(|_| false);
    rig.write(0..24 * CHUNK, 3);
    assert_eq!((rig.read(1, 0..1), evicted(&rig)), (Ok(vec![1]), vec!["p2"]));
    rig.write(0..64 * CHUNK, 4);
    assert_eq!((rig.inventory().points[0].point.is_pinned, evicted(&rig)), (true, vec!["p2", "p1"]));
    assert_eq!(rig.command(pin(true)), Err(SnapshotError::Bookmark("p1".into())));
    rig.command(pin(false)).unwrap();
    assert!(!rig.inventory().points[0].point.is_pinned);
}

#[test]
fn p30_the_state_before_an_unfinished_receive_counts_as_pinned() {
    let mut rig = Rig::new(64, 2);
    rig.write(0..64 * CHUNK, 1);
    rig.create(1);
    let mark = NewPoint { name: "p2.unfinished".into(), keeps_content: false, ..point(2) };
    rig.command(Command::Create(NewPoint { origin: Origin::Received, ..mark })).unwrap();
    rig.write(0..10 * CHUNK, 2);
    rig.create(3);
    rig.write(0..20 * CHUNK, 3);
    assert_eq!(evicted(&rig), ["p3"]);
}

#[test]
fn a_write_that_may_fail_evicts_no_pinned_snapshot() {
    let mut rig = with_two_snapshots();
    rig.command(Command::Pin { id: PointId(1), is_pinned: true }).unwrap();
    rig.copier.spare(CLIENT, PointId(2));
    let refused = rig.begin_write(0..24 * CHUNK, 3);
    rig.run_but(is_live_write);
    assert_eq!((&rig.replies[&refused], evicted(&rig)), (&Err(ClientError::NoSpace), vec![]));
}

const WISH: RoomWish = RoomWish { size: 2 << 20, need: RoomNeed::Writes };

/// Two snapshots, and a write that waits for a larger store.
fn waiting_for_room() -> Rig {
    let mut rig = with_two_snapshots();
    rig.copier.offer_store_2(|| true);
    rig.answers_wishes = true;
    rig.write(0..13 * CHUNK, 3);
    assert_eq!(rig.wishes, [WISH], "the wish comes while there is room");
    rig.begin_write(0..64 * CHUNK, 4);
    rig.run();
    assert_eq!((rig.live()[0], evicted(&rig), &rig.wishes[..]), (3, vec![], &[WISH][..]));
    rig
}

#[test]
fn p31_the_store_is_asked_to_grow_in_good_time_and_writes_wait_for_that() {
    let mut rig = waiting_for_room();
    rig.disk.store = Some(Store { id: 7, size: 4 << 20 });
    rig.run();
    assert_eq!((rig.live()[0], rig.read(1, 255..256), evicted(&rig)), (4, Ok(vec![1]), vec![]));
}

#[test]
fn writes_wait_for_a_larger_store_only_until_a_refusal_or_for_20_s() {
    let mut rig = waiting_for_room();
    rig.command(Command::RefuseRoom(WISH)).unwrap();
    assert_eq!((evicted(&rig), &rig.wishes[..]), (vec!["p1"], &[WISH; 2][..]), "the next batch asks again");
    rig.command(Command::RefuseRoom(WISH)).unwrap();
    assert_eq!((rig.live()[0], evicted(&rig)), (4, vec!["p1", "p2"]));
    let mut rig = waiting_for_room();
    rig.wait(Duration::from_secs(20));
    rig.run();
    assert_eq!((rig.live()[0], evicted(&rig)), (4, vec!["p1", "p2"]));
}

#[test]
fn a_refusal_that_came_while_there_was_room_evicts_nothing() {
    let mut rig = with_two_snapshots();
    rig.copier.offer_store_2(|| true);
    rig.write(0..13 * CHUNK, 3);
    assert_eq!(rig.wishes, [WISH], "the rig has refused this wish");
    rig.answers_wishes = true;
    rig.begin_write(0..64 * CHUNK, 4);
    rig.run();
    assert_eq!((evicted(&rig), &rig.wishes[..]), (vec![], &[WISH; 2][..]));
    let_grow(&mut rig);
    assert_eq!((rig.live()[0], evicted(&rig)), (4, vec![]));
}

#[test]
fn a_pinned_snapshot_goes_only_when_room_is_refused_for_it() {
    let mut rig = waiting_for_room();
    rig.command(Command::Pin { id: PointId(1), is_pinned: true }).unwrap();
    rig.command(Command::RefuseRoom(WISH)).unwrap();
    rig.wait(Duration::from_secs(60));
    rig.run();
    let for_pin = RoomWish { need: RoomNeed::Pin, ..WISH };
    assert_eq!((rig.live()[0], evicted(&rig), rig.wishes.last()), (3, vec!["p2"], Some(&for_pin)));
    rig.command(Command::RefuseRoom(for_pin)).unwrap();
    assert_eq!((rig.live()[0], evicted(&rig)), (4, vec!["p2", "p1"]));
}

const FOR_TRANSFER: RoomWish = RoomWish { need: RoomNeed::Transfer, ..WISH };

/// Two snapshots in a store that is at its limit, and a transfer of 24 chunks that waits for more room.
fn transferring(is_mirror: bool, has_store_2: bool) -> Rig {
    let mut rig = with_two_snapshots();
    rig.copier.offer_store_2(|| has_store_2);
    rig.answers_wishes = true;
    if is_mirror {
        rig.copier.spare(CLIENT, PointId(2));
    } else {
        let mark = NewPoint { name: "p3.unfinished".into(), keeps_content: false, ..point(3) };
        rig.command(Command::Create(NewPoint { origin: Origin::Received, ..mark })).unwrap();
    }
    rig.begin_write(0..24 * CHUNK, 3);
    rig.run();
    rig.command(Command::RefuseRoom(WISH)).unwrap();
    assert_eq!((rig.wishes.last(), evicted(&rig)), (Some(&FOR_TRANSFER), vec![]));
    rig
}

fn let_grow(rig: &mut Rig) {
    rig.disk.store = Some(Store { id: 7, size: 4 << 20 });
    rig.wait(Duration::from_secs(1));
    rig.run();
}

#[test]
fn p31_a_transfer_waits_for_room_beyond_the_limit_and_evicts_nothing() {
    for (is_mirror, has_store_2) in [(true, true), (true, false), (false, true)] {
        let mut rig = transferring(is_mirror, has_store_2);
        rig.wait(Duration::from_secs(600));
        rig.run();
        let_grow(&mut rig);
        assert_eq!((rig.live()[0], rig.read(1, 0..1), evicted(&rig)), (3, Ok(vec![1]), vec![]));
    }
}

#[test]
fn a_pass_fails_while_growth_is_postponed_and_evicts_only_when_it_is_refused() {
    let mut rig = transferring(true, true);
    rig.command(Command::PostponeRoom(FOR_TRANSFER)).unwrap();
    assert_eq!((rig.replies.values().last(), evicted(&rig)), (Some(&Err(ClientError::NoSpace)), vec![]));
    let mut rig = transferring(true, true);
    rig.command(Command::RefuseRoom(FOR_TRANSFER)).unwrap();
    assert_eq!((rig.live()[0], evicted(&rig)), (3, vec!["p1"]));
}

#[test]
fn a_write_whose_connection_has_ended_evicts_nothing() {
    let mut rig = waiting_for_room();
    rig.close(CLIENT);
    rig.command(Command::RefuseRoom(WISH)).unwrap();
    assert_eq!((rig.live()[0], evicted(&rig)), (3, vec![]));
}

#[test]
fn a_rollback_waits_for_the_answer_and_outlasts_a_failure_that_passes() {
    for passes in [true, false] {
        let mut rig = with_two_snapshots();
        rig.create(3);
        rig.copier.offer_store_2(|| true);
        rig.answers_wishes = true;
        rig.command(Command::Rollback(PointId(1))).unwrap();
        rig.wait(Duration::from_secs(60));
        rig.command(Command::PostponeRoom(WISH)).unwrap();
        rig.wait(Duration::from_secs(1));
        assert_eq!((rig.wishes.len(), evicted(&rig)), (2, vec![]));
        if passes {
            let_grow(&mut rig);
        } else {
            rig.wait(POSTPONED_TIMEOUT);
            rig.command(Command::PostponeRoom(WISH)).unwrap();
        }
        assert_eq!((rig.live()[0], evicted(&rig).is_empty()), (1, passes));
    }
}
