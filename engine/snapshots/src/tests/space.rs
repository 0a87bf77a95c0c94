//! What snapshots take of the store, and that the live volume comes first.

use blkrepl_core::replica::{ClientError, ClientOp};
use blkrepl_core::types::{STORE_START, Store};

use super::rig::{CHUNK, Got, Rig, first_slot, point, table};
use crate::layout::BLOCK;
use crate::{Answer, Command, NewPoint, Notice, POINTS_MAX, PointId, PointKind, SnapshotError};

const SLOT: u64 = CHUNK * BLOCK;

fn usage(rig: &mut Rig) -> Vec<(u64, u64)> {
    rig.inventory().points.iter().map(|listed| (listed.own_bytes / SLOT, listed.kept_bytes / SLOT)).collect()
}

#[test]
fn one_copy_serves_all_snapshots_and_deleting_frees_what_only_one_needed() {
    let mut rig = Rig::new(64, 2);
    rig.write(0..64, 1);
    rig.create(1);
    rig.write(0..1, 2);
    rig.create(2);
    rig.write(20..21, 3);
    rig.write(21..22, 3);
    assert_eq!(usage(&mut rig), [(1, 2), (0, 1)]);
    assert_eq!(rig.inventory().used_bytes, 3 * SLOT, "two chunks and a change set");
    rig.command(Command::Delete { id: PointId(1), keep_bookmark: false }).unwrap();
    assert_eq!((usage(&mut rig), rig.inventory().used_bytes), (vec![(1, 1)], SLOT));
}

#[test]
fn a_full_store_evicts_the_oldest_snapshot_and_fails_no_write() {
    let mut rig = Rig::new(64, 2);
    rig.write(0..256, 1);
    rig.create(1);
    rig.write(0..20 * CHUNK, 2);
    rig.create(2);
    rig.write(0..20 * CHUNK, 3);
    assert_eq!(rig.notices, [Notice::Evicted("p1".into())]);
    assert_eq!((rig.read(1, 0..1), rig.read(2, 79..81)), (Err(ClientError::Io), Ok(vec![2, 1])));
    rig.write(0..256, 4);
    assert!(rig.inventory().points.iter().all(|listed| listed.point.kind == PointKind::Evicted));
    assert_eq!(rig.changed(1, Some(2)), (0..80).collect::<Vec<_>>(), "a bookmark still gives increments");
}

#[test]
fn a_larger_store_and_a_larger_volume_keep_the_snapshots() {
    let mut rig = Rig::new(64, 2);
    rig.disk.size -= BLOCK;
    rig.write(0..255, 1);
    rig.create(1);
    rig.disk.store = Some(Store { id: 7, size: 4 << 20 });
    rig.disk.size = 512 * BLOCK;
    rig.write(0..512, 2);
    rig.create(2);
    rig.fail_over(|_| false);
    assert_eq!((rig.read(1, 0..255), rig.read(1, 255..256)), (Ok(vec![1; 255]), Err(ClientError::Invalid)));
    rig.command(Command::Delete { id: PointId(2), keep_bookmark: true }).unwrap();
    rig.command(Command::Rollback(PointId(1))).unwrap();
    assert_eq!(rig.live(), [vec![1; 255], vec![0; 257]].concat());
}

#[test]
fn zeroing_a_hole_copies_nothing_and_a_snapshot_keeps_its_holes() {
    let mut rig = Rig::new(256, 2);
    rig.write(8..12, 1);
    rig.create(1);
    rig.write(0..1024, 0);
    assert_eq!(usage(&mut rig), [(1, 1)]);
    assert_eq!(rig.changed(1, None).len(), 1024, "zeroes are changes");
    rig.write(0..1, 2);
    let cookie = rig.begin_reading(1, ClientOp::Extents { max: 9 }, 0..1024);
    rig.run();
    let Ok(Got::Extents(extents)) = &rig.replies[&cookie] else { panic!("no extents") };
    let found: Vec<_> = extents.iter().map(|extent| (extent.len / BLOCK, extent.hole)).collect();
    assert_eq!(found, [(8, true), (4, false), (1012, true)]);
}

#[test]
fn a_sequential_writer_finds_its_chunks_copied_and_a_random_writer_copies_no_more_than_it_must() {
    let mut rig = Rig::new(1024, 64);
    rig.create(1);
    (0..20).for_each(|chunk| rig.write(2048 + 28 * chunk..2049 + 28 * chunk, 1));
    assert_eq!(usage(&mut rig)[0].1, 20);
    let mut waits = 0;
    for chunk in 0..400 {
        rig.begin_write(chunk * CHUNK..(chunk + 1) * CHUNK, 1);
        waits += usize::from(rig.disk.queue.is_empty());
        rig.run();
    }
    assert!(waits < 16 && usage(&mut rig)[0].1 <= 20 + 400 + 64, "{waits} of 400 writes have waited");
}

#[test]
fn chunks_that_cannot_be_read_hold_the_writes_up_only_once() {
    let mut rig = Rig::new(8, 2);
    rig.write(0..12, 1);
    rig.create(1);
    rig.disk.bad.insert(7);
    let first = rig.begin_write(2..6, 2);
    rig.run();
    rig.wait(crate::repeats::REPEAT_TIMEOUT);
    rig.run();
    assert_eq!(rig.replies[&first], Ok(Got::Done));
    rig.disk.bad.insert(31);
    rig.write(28..29, 2);
    rig.disk.bad.clear();
    assert!(matches!(std::mem::take(&mut rig.notices)[..], [Notice::Damaged(_), Notice::Damaged(_)]));
    assert_eq!((rig.read(1, 0..4), rig.read(1, 4..5)), (Ok(vec![1; 4]), Err(ClientError::Io)));
    rig.command(Command::Rollback(PointId(1))).unwrap();
    assert_eq!(rig.notices, [Notice::RolledBack { name: "p1".into(), unreadable_bytes: 2 * SLOT }]);
}

#[test]
fn a_snapshot_is_listed_as_damaged_for_as_long_as_it_lacks_a_chunk() {
    let mut rig = Rig::new(8, 2);
    let lost =
        |rig: &mut Rig| Vec::from_iter(rig.inventory().points.iter().map(|listed| listed.lost_bytes / SLOT));
    rig.write(0..12, 1);
    rig.create(1);
    rig.write(8..9, 2);
    rig.disk.bad.insert(7);
    rig.begin_write(4..5, 2);
    rig.outlast_repeats();
    rig.disk.bad.clear();
    rig.create(2);
    rig.fail_over(|_| false);
    assert_eq!(lost(&mut rig), [1, 0], "a chunk could not be kept");
    rig.disk.bad.extend([0, first_slot() + 1]);
    let checked = [1, 2].map(|id| rig.command(Command::Check { id: PointId(id), from: 0 }));
    assert_eq!(checked, [2 * SLOT, 0].map(|lost| Ok(Answer::Checked(lost, None))));
    rig.disk.lists_bad = true;
    assert_eq!(lost(&mut rig), [3, 1], "a slot has rotted, and a block that both share with the volume");
    rig.disk.bad.clear();
    assert_eq!(lost(&mut rig), [1, 0], "a replica has healed them");
}

#[test]
fn a_bad_block_of_a_slot_is_overwritten_once_no_snapshot_needs_it() {
    let mut rig = Rig::new(8, 2);
    rig.write(0..1, 1);
    rig.create(1);
    rig.write(0..1, 2);
    rig.disk.bad.insert(first_slot());
    rig.disk.lists_bad = true;
    let mends = |rig: &mut Rig| {
        rig.run_but(|request| request.offset == first_slot() * 4096);
        rig.disk.queue.len()
    };
    assert_eq!(mends(&mut rig), 0);
    rig.begin(Command::Delete { id: PointId(1), keep_bookmark: false });
    assert_eq!(mends(&mut rig), 1);
}

#[test]
fn an_error_of_the_store_that_passes_costs_no_snapshot() {
    let mut rig = Rig::new(8, 2);
    rig.write(0..1, 1);
    rig.create(1);
    rig.disk.bad_for_writes.insert(table());
    let cookie = rig.begin_write(0..1, 2);
    for _ in 0..10 {
        rig.run();
        rig.wait(std::time::Duration::from_secs(1));
    }
    assert!(!rig.replies.contains_key(&cookie));
    rig.disk.bad_for_writes.clear();
    rig.run();
    assert_eq!((&rig.replies[&cookie], rig.disk.gives_up), (&Ok(Got::Done), false));
    rig.fail_over(|_| false);
    assert_eq!((rig.read(1, 0..1), rig.live()[0], rig.leaks()), (Ok(vec![1]), 2, 0));
}

#[test]
fn a_volume_whose_write_hangs_does_not_settle_and_holds_no_write_for_that() {
    let mut rig = Rig::new(8, 2);
    rig.begin_write(0..1, 1);
    rig.wait(std::time::Duration::from_secs(1));
    let ticket = rig.begin(Command::Settle);
    let other = rig.begin_write(5..6, 2);
    rig.run_but(|request| request.offset == 0 && request.len > 0);
    assert!(rig.replies.contains_key(&other) && !rig.answers.contains_key(&ticket));
    rig.wait(std::time::Duration::from_secs(5));
    assert_eq!(rig.answers[&ticket], Err(SnapshotError::Busy));
    assert!(rig.command(Command::Settle).is_ok());
}

#[test]
fn a_store_that_cannot_be_written_is_given_up_and_the_write_goes_on() {
    let mut rig = Rig::new(8, 2);
    rig.create(1);
    rig.disk.bad.insert(table());
    let cookie = rig.begin_write(0..1, 1);
    let ticket = rig.begin(Command::Create(point(2)));
    rig.outlast_repeats();
    assert!(rig.disk.gives_up && !rig.replies.contains_key(&cookie), "the write waits for the commit [P4]");
    rig.disk.store = None;
    rig.run();
    assert_eq!((&rig.replies[&cookie], &rig.notices[..]), (&Ok(Got::Done), &[Notice::GivenUp][..]));
    assert!(rig.answers.contains_key(&ticket));
    assert_eq!((rig.command(Command::List), rig.leaks()), (Err(SnapshotError::NoStore), 0));
}

#[test]
fn one_damaged_catalog_is_rewritten_and_two_are_reported_once() {
    let mut rig = Rig::new(8, 2);
    rig.create(1);
    let damage = |rig: &mut Rig, copies: &[u64]| {
        copies
            .iter()
            .for_each(|copy| rig.disk.blocks.get_mut(&(STORE_START + 64 * copy)).unwrap()[0][20] ^= 1);
        rig.fail_over(|_| false);
        (rig.inventory().points.len(), rig.notices.len())
    };
    let seen = [&[0][..], &[1], &[0, 1], &[]].map(|copies| damage(&mut rig, copies));
    assert_eq!(seen, [(1, 0), (1, 0), (0, 1), (0, 1)]);
}

#[test]
fn commands_are_refused_with_their_reasons_and_a_repeated_one_makes_one_point() {
    let mut rig = Rig::new(8, 2);
    let bookmark = |id| NewPoint { keeps_content: false, name: format!("{id:064}"), ..point(id) };
    (1..=POINTS_MAX as u128).for_each(|id| _ = rig.command(Command::Create(bookmark(id))).unwrap());
    rig.fail_over(|_| false);
    let name = bookmark(1).name;
    let outcomes = [
        (Command::Create(bookmark(1)), Ok(Answer::Done)),
        (
            Command::Create(NewPoint { id: PointId(0), ..bookmark(1) }),
            Err(SnapshotError::Exists(name.clone())),
        ),
        (Command::Create(NewPoint { name: String::new(), ..point(0) }), Err(SnapshotError::BadName)),
        (Command::Create(point(0)), Err(SnapshotError::TooMany)),
        (Command::Rollback(PointId(1)), Err(SnapshotError::Bookmark(name))),
        (Command::Delete { id: PointId(0), keep_bookmark: false }, Err(SnapshotError::NotFound)),
        (Command::Changes { since: PointId(2), until: Some(PointId(1)) }, Err(SnapshotError::WrongOrder)),
    ];
    for (command, outcome) in outcomes {
        assert_eq!(rig.command(command), outcome);
    }
    rig.write(0..1, 1);
    assert_eq!((rig.inventory().points.len(), rig.inventory().used_bytes), (POINTS_MAX, 0));
}
