//! What happens when the store is nearly full.

use blkrepl_core::replica::ClientError;

use super::rig::{CHUNK, CLIENT, Rig, is_live_write, point};
use crate::{Command, NewPoint, Notice, Origin, PointId, SnapshotError};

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
    rig.command(Command::Create(NewPoint { origin: Origin::Received, keeps_content: false, ..point(2) }))
        .unwrap();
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
