//! The bytes in the store, which later releases must read.

use std::collections::BTreeSet;

use blkrepl_core::types::{STORE_OFFSET, Store, VOLUME_SIZE_MAX};
use blkrepl_core::wire::Run;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

use super::rig::{Rig, table};
use crate::layout::{BLOCK, Layout, SECTION_SLOTS};
use crate::{Catalog, ChangeSet, decode_table_page};

#[test]
fn the_bytes_of_a_store_stay_as_they_are_and_any_flipped_bit_is_noticed() {
    let mut rig = Rig::new(8, 2);
    rig.write(0..8, 1);
    rig.create(1);
    rig.write(3..6, 2);
    rig.create(2);
    let stored = rig.disk.blocks.range(STORE_OFFSET / BLOCK..);
    let sums: Vec<_> =
        stored.map(|(block, bytes)| (block - STORE_OFFSET / BLOCK, crc32fast::hash(&bytes[0]))).collect();
    assert_eq!(sums.iter().map(|(block, _)| *block).collect::<Vec<_>>()[..5], [0, 64, 128, 384, 385]);
    assert_eq!(sums.iter().fold(0, |all, (_, sum)| u32::rotate_left(all, 1) ^ sum), 430_340_075);

    let catalog = &rig.disk.blocks[&(STORE_OFFSET / BLOCK)][0];
    let page = &rig.disk.blocks[&table()][0][..512];
    assert_eq!(Catalog::decode(catalog, 7).unwrap().encode(7), *catalog);
    assert!(
        Catalog::decode(catalog, 8).is_none() && decode_table_page(page.try_into().unwrap(), 1, 7).is_none()
    );
    let flipped = |bytes: &[u8], bit: usize| -> Vec<u8> {
        (0..).zip(bytes).map(|(at, byte)| byte ^ u8::from(at == bit / 8) << (bit % 8)).collect()
    };
    let len = u32::from_le_bytes(catalog[12..16].try_into().unwrap()) as usize;
    assert!((0..8 * len).all(|bit| Catalog::decode(&flipped(catalog, bit), 7).is_none()));
    assert!(
        (0..8 * 512).all(|bit| decode_table_page(&flipped(page, bit).try_into().unwrap(), 0, 7).is_none())
    );
}

#[test]
fn slots_and_table_lie_inside_a_store_of_any_size() {
    for size in [2 << 20, 961 << 20, 962 << 20, 963 << 20, 64 << 30, 200 << 30, VOLUME_SIZE_MAX] {
        let layout = Layout::new(Store { id: 1, size }, 0);
        let last = layout.slots() - 1;
        assert!(layout.slot(last) + layout.chunk <= STORE_OFFSET + size && layout.slots() <= 1 << 26);
        assert!(layout.slots() <= 1 << 22 || layout.chunk == 1 << 20);
        assert!(layout.table_block(last / 240) + BLOCK <= layout.slot(last / SECTION_SLOTS * SECTION_SLOTS));
        assert_eq!(layout.slot(SECTION_SLOTS - 1) + layout.chunk, layout.table_block(256));
    }
}

#[test]
fn a_change_set_is_a_set_of_blocks_and_decodes_to_itself() {
    for seed in 0..40 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut set = ChangeSet::default();
        let mut model = BTreeSet::new();
        let (runs, longest) = [(6000, 3), (40, 900), (3, 40_000)][seed as usize % 3];
        for at in 0..runs {
            let start = if at == 1 { 0 } else { rng.next_u64() % 100_000 };
            let count = 1 + rng.next_u64() % longest;
            set.insert(Run { start, count });
            model.extend(start..start + count);
        }
        let mut bytes = Vec::new();
        let mut from = 0;
        let mut blocks = 0;
        while let Some((next, count)) = set.encode_page(from, &mut bytes) {
            from = next;
            blocks += count;
        }
        let mut read = ChangeSet::default();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            rest = read.decode_page(rest, 140_000).unwrap();
        }
        for set in [set, read] {
            assert!(set.runs(0).flat_map(|run| run.start..run.start + run.count).eq(model.iter().copied()));
        }
        assert!(blocks == model.len() as u64 && bytes.len() <= 5 * 4102);
    }
}
