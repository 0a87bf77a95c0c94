//! What the copier does for mirrors: transient points, and writes that spare a snapshot.

use blkrepl_core::replica::{ClientError, ClientOp};
use blkrepl_core::types::STORE_OFFSET;

use super::rig::{CHUNK, CLIENT, Got, Rig, is_live_write, point};
use crate::{Command, NewPoint, Notice, Origin, PointId, SnapshotError};

/// A volume of ones with the bookmark 1, then twos in the first `chunks`, and then the transient point 2.
fn with_transient(chunks: u64) -> Rig {
    let mut rig = Rig::new(64, 2);
    rig.write(0..256, 1);
    rig.command(Command::Create(NewPoint { keeps_content: false, ..point(1) })).unwrap();
    rig.write(0..chunks * CHUNK, 2);
    let transient = NewPoint { keeps_content: false, transient_since: Some(PointId(1)), ..point(2) };
    rig.command(Command::Create(transient)).unwrap();
    rig
}

#[test]
fn a_transient_point_keeps_only_its_changes_and_takes_no_stable_write() {
    let mut rig = with_transient(2);
    let write = rig.begin_write(0..256, 3);
    rig.pump();
    while !rig.replies.contains_key(&write) {
        assert!(rig.disk.queue.iter().all(|request| !request.fua && request.op != ClientOp::Flush));
        rig.finish(0);
    }
    assert_eq!((rig.read(2, 0..8), rig.read(2, 7..9)), (Ok(vec![2; 8]), Err(ClientError::Io)));
    let listed = rig.inventory().points[1].clone();
    assert_eq!((listed.is_transient, listed.kept_bytes), (true, 2 * CHUNK * 4096));
    rig.fail_over(|_| false);
    assert_eq!((rig.read(2, 0..1), rig.inventory().points[1].is_transient), (Err(ClientError::Io), false));
    assert_eq!(rig.changed(1, Some(2)).len(), 8, "the bookmark stays");
}

#[test]
fn marked_blocks_count_as_changed_once_and_the_transient_point_keeps_them() {
    let mut rig = with_transient(1);
    rig.command(Command::Mark(vec![8..10, 255..u64::MAX, u64::MAX..u64::MAX])).unwrap();
    let transient = NewPoint { keeps_content: false, transient_since: Some(PointId(2)), ..point(3) };
    rig.command(Command::Create(transient)).unwrap();
    rig.write(8..9, 3);
    assert_eq!((rig.changed(2, Some(3)), rig.read(3, 8..10)), (vec![8, 9, 255], Ok(vec![1; 2])));
    assert_eq!(rig.changed(3, None), [8]);
}

#[test]
fn a_full_store_drops_the_transient_point_before_any_snapshot() {
    let mut rig = with_transient(20);
    rig.write(0..20 * CHUNK, 3);
    rig.create(3);
    rig.write(0..20 * CHUNK, 4);
    assert_eq!((rig.read(2, 0..1), rig.read(3, 0..1)), (Err(ClientError::Io), Ok(vec![3])));
    assert_eq!(rig.notices, []);
}

#[test]
fn a_copy_for_the_transient_point_is_made_stable_for_a_snapshot_that_is_cut_meanwhile() {
    let mut rig = with_transient(1);
    rig.begin_write(0..1, 3);
    rig.run_but(|request| request.offset >= STORE_OFFSET);
    let copy = rig.disk.queue[0].cookie;
    rig.begin(Command::Create(point(3)));
    rig.run_but(|request| request.cookie == copy);
    rig.run();
    assert_eq!(rig.live()[0], 3);
    rig.lose_power_in_the_store();
    assert_eq!(rig.read(3, 0..1), Ok(vec![2]));
}

#[test]
fn a_write_that_spares_a_snapshot_evicts_the_others_and_then_fails() {
    let mut rig = Rig::new(64, 2);
    rig.write(0..256, 1);
    rig.create(1);
    rig.write(0..10 * CHUNK, 2);
    rig.create(2);
    rig.copier.spare(CLIENT, PointId(2));
    rig.write(0..25 * CHUNK, 3);
    assert_eq!(rig.notices, [Notice::Evicted("p1".into())]);
    let refused = rig.begin_write(0..256, 4);
    rig.run_but(is_live_write);
    assert_eq!((&rig.replies[&refused], rig.leaks()), (&Err(ClientError::NoSpace), 0));
    assert_eq!(rig.read(2, 39..41), Ok(vec![2, 1]));

    rig.close(CLIENT);
    let ordinary = rig.begin_write(0..256, 4);
    rig.run();
    assert_eq!(rig.replies[&ordinary], Ok(Got::Done), "the live volume comes first again");
}

#[test]
fn a_mirror_discards_only_points_that_are_still_its_own() {
    let mut rig = Rig::new(4, 2);
    for id in [1, 2] {
        rig.command(Command::Create(NewPoint { origin: Origin::Mirror, ..point(id) })).unwrap();
    }
    let rename = |name: &str| Command::Rename { id: PointId(1), name: name.into(), origin: Origin::Manual };
    assert_eq!(rig.command(rename("p2")), Err(SnapshotError::Exists("p2".into())));
    rig.command(rename("kept")).unwrap();
    for id in [1, 2, 3] {
        rig.command(Command::Discard { id: PointId(id), keep_bookmark: false }).unwrap();
    }
    rig.fail_over(|_| false);
    let names: Vec<String> = rig.inventory().points.iter().map(|listed| listed.point.name.clone()).collect();
    assert_eq!(names, ["kept"]);
}
