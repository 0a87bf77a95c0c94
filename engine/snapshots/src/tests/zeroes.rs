//! Zeroes take next to no room, and a trim costs no snapshot.

use blkrepl_core::replica::{ClientError, ClientOp};
use blkrepl_core::types::Store;

use super::rig::{CHUNK, Got, Rig, point};
use crate::layout::BLOCK;
use crate::stretches::ZONE_CHUNKS;
use crate::{Command, PointId};

fn slots(rig: &mut Rig) -> u64 {
    rig.inventory().used_bytes / (CHUNK * BLOCK)
}

#[test]
fn filling_empty_space_takes_one_slot_in_any_order_also_without_holes() {
    const CHUNKS: u64 = 512;
    for (is_dense, step) in [(false, 1), (false, 211), (false, CHUNKS - 1), (true, 1), (true, 211)] {
        let mut rig = Rig::of_version_2(CHUNKS, 2);
        rig.disk.is_dense = is_dense;
        rig.write(0..CHUNK, 1);
        rig.create(1);
        (0..CHUNKS).map(|n| n * step % CHUNKS * CHUNK).for_each(|block| rig.write(block..block + 1, 2));
        rig.lose_power_in_the_store();
        assert_eq!((slots(&mut rig), rig.notices.len()), (2, 0), "{is_dense}, {step}");
        let before = [vec![1; CHUNK as usize], vec![0; ((CHUNKS - 1) * CHUNK) as usize]].concat();
        assert_eq!(rig.read(1, 0..CHUNKS * CHUNK), Ok(before.clone()));
        rig.command(Command::Rollback(PointId(1))).unwrap();
        assert_eq!(rig.live(), before);
    }
}

#[test]
fn a_rollback_zeroes_only_what_was_written_into_a_stretch() {
    let mut rig = Rig::of_version_2(ZONE_CHUNKS + 8, 2);
    rig.disk.size -= BLOCK;
    rig.create(1);
    let end = rig.disk.size / BLOCK;
    [8, ZONE_CHUNKS * CHUNK - 1, end - 2].into_iter().for_each(|block| rig.write(block..block + 2, 1));
    rig.create(2);
    assert_eq!(rig.inventory().points[0].kept_bytes, 2 * CHUNK * BLOCK, "a stretch in each zone");
    rig.command(Command::Rollback(PointId(1))).unwrap();
    assert!(rig.live().iter().all(|value| *value == 0));
    assert_eq!((rig.changed(2, None).len(), rig.read(2, end - 3..end)), (15, Ok(vec![0, 1, 1])));
}

#[test]
fn the_stretches_of_a_deleted_snapshot_are_freed_if_an_older_one_has_its_own() {
    let mut rig = Rig::of_version_2(64, 2);
    rig.create(1);
    rig.write(0..1, 1);
    for id in 2..40 {
        rig.create(id);
        rig.write(id as u64 * CHUNK..id as u64 * CHUNK + 1, 1);
        rig.command(Command::Delete { id: PointId(id), keep_bookmark: false }).unwrap();
    }
    assert_eq!((slots(&mut rig), rig.read(1, 0..256)), (2, Ok(vec![0; 256])), "a stretch and a change set");
}

#[test]
fn p28_a_stretch_serves_no_snapshot_that_is_cut_while_it_is_found() {
    let mut rig = Rig::of_version_2(64, 4);
    rig.write(20 * CHUNK..21 * CHUNK, 1);
    rig.create(1);
    // One batch has a chunk in each hole. It finds the first hole, and then looks for the second.
    rig.begin_write(0..1, 2);
    rig.begin_write(30 * CHUNK..30 * CHUNK + 1, 2);
    rig.run_but(|request| matches!(request.op, ClientOp::Extents { .. }) && request.offset > 0);
    let second = rig.disk.queue[0];
    rig.begin_write(5 * CHUNK..5 * CHUNK + 1, 3);
    rig.run_but(|request| *request == second);
    rig.begin(Command::Create(point(2)));
    rig.run_but(|request| *request == second);
    rig.run();
    let block = 5 * CHUNK..5 * CHUNK + 1;
    assert_eq!((rig.read(1, block.clone()), rig.read(2, block)), (Ok(vec![0]), Ok(vec![3])));
}

#[test]
fn p29_a_trim_fails_if_its_copies_leave_no_room_and_the_store_cannot_grow() {
    let mut rig = Rig::new(64, 2);
    rig.write(0..48 * CHUNK, 1);
    rig.create(1);
    // The room has 29 slots, and trims may take 22. The second trim would fit if the first were not there.
    let trims =
        [0..64, 0..12, 12..24, 44..64].map(|chunks| rig.begin_trim(chunks.start * CHUNK..chunks.end * CHUNK));
    rig.run();
    let errors = trims.map(|trim| rig.replies[&trim].clone().err());
    assert_eq!(errors, [Some(ClientError::Io), None, Some(ClientError::Io), None]);
    let live: Vec<u8> = rig.live().into_iter().step_by(CHUNK as usize).collect();
    assert_eq!(live, [vec![0; 12], vec![1; 32], vec![0; 20]].concat());
    assert_eq!((slots(&mut rig), rig.read(1, 0..48 * CHUNK)), (16, Ok(vec![1; 48 * CHUNK as usize])));
    rig.write(0..64 * CHUNK, 0);
    assert_eq!((rig.live()[12 * CHUNK as usize], rig.notices.len()), (0, 1), "zeroes that are written count");
}

#[test]
fn p29_a_trim_of_any_length_waits_until_the_store_has_grown_enough() {
    const CHUNKS: u64 = 320;
    let mut rig = Rig::of_version_2(CHUNKS, 2);
    rig.answers_wishes = true;
    rig.write(0..CHUNKS * CHUNK, 1);
    rig.create(1);
    let trim = rig.begin_trim(0..CHUNKS * CHUNK);
    for mib in [4, 16] {
        rig.run();
        assert!(!rig.replies.contains_key(&trim));
        assert_eq!(rig.wishes.last().map(|wish| wish.size), rig.disk.store.map(|store| store.size));
        rig.disk.store = Some(Store { id: 7, size: mib << 20 });
    }
    rig.run();
    let all = |value| vec![value; (CHUNKS * CHUNK) as usize];
    assert_eq!((&rig.replies[&trim], rig.live()), (&Ok(Got::Done), all(0)));
    assert_eq!(rig.read(1, 0..CHUNKS * CHUNK), Ok(all(1)));
}

#[test]
fn a_trim_needs_no_room_for_zeroes_that_are_no_holes() {
    let mut rig = Rig::new(64, 2);
    rig.disk.is_dense = true;
    rig.write(CHUNK..2 * CHUNK, 1);
    rig.create(1);
    let trim = rig.begin_trim(0..64 * CHUNK);
    rig.run();
    assert_eq!((&rig.replies[&trim], rig.live()), (&Ok(Got::Done), vec![0; 256]));
    assert_eq!((slots(&mut rig), rig.read(1, 3..5)), (1, Ok(vec![0, 1])));
}
