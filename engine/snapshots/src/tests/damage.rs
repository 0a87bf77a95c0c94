//! Damage in the store of one replica costs no snapshot that another replica can save [P14].

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::replica::StoreHold;

use super::rig::{Got, Rig, first_slot, table};
use crate::elsewhere::AWAY_TIMEOUT;
use crate::layout::{BLOCK, Layout};
use crate::{Notice, PointKind};

const SECOND: Duration = Duration::from_secs(1);

/// A volume with three members, whose snapshot 1 has its first chunk in the store.
fn with_members() -> Rig {
    let mut rig = Rig::new(8, 8);
    rig.write(0..8, 1);
    rig.create(1);
    rig.write(0..1, 2);
    rig.disk.blocks.insert(table() + 1, vec![Vec::new()]);
    rig.disk.others = vec![rig.disk.blocks.clone(); 2];
    rig
}

/// Does more harm to a block than a checksum can correct.
fn garble(versions: Option<&mut Vec<Vec<u8>>>, at: usize) {
    let block = versions.unwrap().last_mut().unwrap();
    block.resize(BLOCK as usize, 0);
    block[at] ^= 0xff;
}

/// The blocks of both copies of the catalog, a used and an unused block of the table, and a provisional slot.
fn places() -> [Vec<u64>; 4] {
    [
        vec![Layout::catalog(0) / BLOCK, Layout::catalog(1) / BLOCK],
        vec![table()],
        vec![table() + 1],
        vec![first_slot()],
    ]
}

fn assert_whole(rig: &mut Rig) {
    assert_eq!((rig.read(1, 0..8), &rig.notices[..]), (Ok(vec![1; 8]), &[][..]));
}

#[test]
fn p14_a_damaged_page_comes_from_a_member_that_has_it() {
    let mut rig = with_members();
    // No replica has the whole block.
    garble(rig.disk.blocks.get_mut(&table()), 40);
    garble(rig.disk.others[0].get_mut(&table()), 41);
    garble(rig.disk.others[1].get_mut(&table()), 600);
    rig.fail_over(|_| false);
    assert_whole(&mut rig);
    rig.disk.others.clear();
    rig.fail_over(|_| false);
    assert_whole(&mut rig);
}

#[test]
fn p14_a_catalog_or_a_provisional_slot_comes_from_a_member_too() {
    for blocks in places() {
        let mut rig = with_members();
        blocks.iter().for_each(|block| garble(rig.disk.blocks.get_mut(block), 40));
        rig.fail_over(|_| false);
        assert_whole(&mut rig);
    }
}

#[test]
fn p14_a_replica_that_is_away_is_waited_for_but_not_for_ever() {
    for (blocks, returns) in places().iter().flat_map(|blocks| [(blocks, true), (blocks, false)]) {
        let mut rig = with_members();
        let others = std::mem::take(&mut rig.disk.others);
        rig.disk.lacks_replica = true;
        blocks.iter().for_each(|block| garble(rig.disk.blocks.get_mut(block), 40));
        rig.fail_over(|_| false);
        let write = rig.begin_write(4..5, 3);
        rig.run();
        rig.wait(3 * SECOND);
        rig.run();
        assert!(!rig.replies.contains_key(&write) && rig.notices.is_empty(), "{:?}", rig.notices);
        assert_eq!(rig.disk.hold, StoreHold::Resyncs, "a resync would overwrite the good copy");
        if returns {
            rig.disk.others = others;
        }
        rig.wait(if returns { SECOND } else { AWAY_TIMEOUT });
        rig.run();
        assert_eq!((rig.replies.get(&write), rig.disk.hold), (Some(&Ok(Got::Done)), StoreHold::Nothing));
        if returns {
            assert_whole(&mut rig);
        } else {
            assert!(rig.read(1, 0..8).is_err());
        }
    }
}

#[test]
fn p14_the_blank_store_of_another_replica_mends_nothing() {
    let mut rig = with_members();
    rig.disk.others.fill(BTreeMap::new());
    garble(rig.disk.blocks.get_mut(&table()), 40);
    rig.fail_over(|_| false);
    assert_eq!(rig.inventory().points[0].point.kind, PointKind::Evicted);
    assert!(matches!(rig.notices[..], [Notice::Damaged(_)]), "{:?}", rig.notices);
}

#[test]
fn p14_a_blank_store_does_not_take_the_catalog_of_another_replica() {
    for is_unreadable in [false, true] {
        let mut rig = with_members();
        let second_copy = Layout::catalog(1) / BLOCK;
        rig.disk.blocks.retain(|block, _| *block < Layout::catalog(0) / BLOCK);
        if is_unreadable {
            rig.disk.bad.extend([second_copy]);
        } else {
            rig.disk.blocks.insert(second_copy, vec![vec![1]]);
        }
        rig.fail_over(|_| false);
        rig.run();
        rig.wait(AWAY_TIMEOUT);
        rig.run();
        // The rig refuses to write a bad block, too.
        rig.disk.bad.clear();
        rig.wait(SECOND);
        rig.run();
        assert!(rig.inventory().points.is_empty(), "snapshot 1 would have the newer block");
        assert!(matches!(rig.notices[..], [Notice::Damaged(_)]), "{:?}", rig.notices);
    }
}

#[test]
fn p14_one_flipped_bit_in_the_table_needs_no_other_replica() {
    for (block, at) in [(table(), 1), (table(), 5), (table(), 40), (table(), 4095), (table() + 1, 700)] {
        let mut rig = with_members();
        rig.disk.others.clear();
        rig.disk.lacks_replica = true;
        let bytes = rig.disk.blocks.get_mut(&block).unwrap().last_mut().unwrap();
        bytes.resize(BLOCK as usize, 0);
        let before = bytes[at];
        bytes[at] ^= 4;
        rig.fail_over(|_| false);
        assert_whole(&mut rig);
        assert!(block == table() || rig.disk.blocks[&block][0][at] == before, "the block is written again");
    }
}

#[test]
fn p14_a_read_error_that_passes_costs_no_snapshot() {
    // The last block is one of the volume, which the write has to copy.
    for blocks in places().into_iter().take(3).chain([vec![6]]) {
        let mut rig = with_members();
        rig.disk.others.clear();
        rig.disk.bad.extend(blocks);
        rig.fail_over(|_| false);
        let write = rig.begin_write(4..5, 3);
        rig.run();
        rig.wait(3 * SECOND);
        rig.run();
        rig.disk.bad.clear();
        rig.wait(SECOND);
        rig.run();
        assert_eq!(rig.replies.get(&write), Some(&Ok(Got::Done)));
        assert_whole(&mut rig);
    }
}
