//! Damage in the store of one replica costs no snapshot that another replica can save [P14].

use std::time::Duration;

use super::rig::{Got, Rig, first_slot, table};
use crate::elsewhere::AWAY_TIMEOUT;
use crate::layout::{BLOCK, Layout};
use crate::{Notice, PointKind};

/// A volume with three members, whose snapshot 1 has its first chunk in the store.
fn with_members() -> Rig {
    let mut rig = Rig::new(8, 2);
    rig.write(0..8, 1);
    rig.create(1);
    rig.write(0..1, 2);
    rig.disk.others = vec![rig.disk.blocks.clone(); 2];
    rig
}

fn flip(versions: Option<&mut Vec<Vec<u8>>>, at: usize) {
    versions.unwrap().last_mut().unwrap()[at] ^= 1;
}

fn assert_whole(rig: &mut Rig) {
    assert_eq!((rig.read(1, 0..8), &rig.notices[..]), (Ok(vec![1; 8]), &[][..]));
}

#[test]
fn p14_a_damaged_page_comes_from_a_member_that_has_it() {
    let mut rig = with_members();
    // No replica has the whole block.
    flip(rig.disk.blocks.get_mut(&table()), 40);
    flip(rig.disk.others[0].get_mut(&table()), 41);
    flip(rig.disk.others[1].get_mut(&table()), 600);
    rig.fail_over(|_| false);
    assert_whole(&mut rig);
    rig.disk.others.clear();
    rig.fail_over(|_| false);
    assert_whole(&mut rig);
}

#[test]
fn p14_a_catalog_or_a_provisional_slot_comes_from_a_member_too() {
    for blocks in [&[Layout::catalog(0) / BLOCK, Layout::catalog(1) / BLOCK][..], &[first_slot()]] {
        let mut rig = with_members();
        blocks.iter().for_each(|block| flip(rig.disk.blocks.get_mut(block), 40));
        rig.fail_over(|_| false);
        assert_whole(&mut rig);
    }
}

#[test]
fn p14_a_replica_that_is_away_is_waited_for_but_not_for_ever() {
    for returns in [true, false] {
        let mut rig = with_members();
        (rig.disk.others, rig.disk.lacks_replica) = (Vec::new(), true);
        rig.disk.bad.insert(table());
        rig.fail_over(|_| false);
        let write = rig.begin_write(4..5, 3);
        rig.run();
        rig.wait(Duration::from_secs(3));
        rig.run();
        assert!(!rig.replies.contains_key(&write) && rig.notices.is_empty(), "{:?}", rig.notices);
        if returns {
            rig.disk.bad.clear();
        }
        rig.wait(if returns { Duration::from_secs(1) } else { AWAY_TIMEOUT });
        // The block is bad until it is written.
        rig.run_but(|request| request.fua);
        rig.disk.bad.clear();
        rig.run();
        assert_eq!(rig.replies.get(&write), Some(&Ok(Got::Done)));
        if returns {
            assert_whole(&mut rig);
        } else {
            assert!(matches!(rig.notices[..], [Notice::Damaged(_)]), "{:?}", rig.notices);
            assert_eq!(rig.inventory().points[0].point.kind, PointKind::Evicted);
        }
    }
}
