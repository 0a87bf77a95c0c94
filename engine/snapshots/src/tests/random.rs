//! Random commands, writes, failovers and power losses, with requests that end in any order.

use std::collections::BTreeMap;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

use super::rig::{CHUNK, Rig, point};
use crate::{Command, NewPoint, Notice, PointId, PointKind};

const BLOCKS: u64 = 24 * CHUNK;

/// Checks the points against what was seen of them before, and returns how many snapshots there are.
fn check(rig: &mut Rig, seen: &mut BTreeMap<u128, Vec<u8>>) -> usize {
    let inventory = rig.inventory();
    let mut older: Option<u128> = None;
    for point in inventory.points.iter().map(|listed| &listed.point) {
        if point.kind == PointKind::Snapshot {
            let content = rig.read(point.id.0, 0..BLOCKS).unwrap();
            assert_eq!(
                *seen.entry(point.id.0).or_insert(content.clone()),
                content,
                "{} has changed",
                point.name
            );
        }
        let Some(content) = seen.get(&point.id.0) else { continue };
        for (since, until, new) in older
            .map(|older| (older, Some(point.id.0), content.clone()))
            .into_iter()
            .chain([(point.id.0, None, rig.live())])
        {
            let changed = rig.changed(since, until);
            let mut differing =
                (0..BLOCKS).filter(|block| seen[&since][*block as usize] != new[*block as usize]);
            assert!(differing.all(|block| changed.contains(&block)), "{since} to {until:?} lacks a block");
        }
        older = Some(point.id.0);
    }
    let transient = inventory.points.iter().find(|listed| listed.is_transient).map(|listed| listed.point.id);
    if let Some(id) = transient {
        rig.command(Command::Delete { id, keep_bookmark: true }).unwrap();
    }
    let inventory = rig.inventory();
    let kept: u64 = inventory.points.iter().map(|listed| listed.own_bytes).sum();
    assert!(kept <= inventory.used_bytes && rig.leaks() == 0);
    rig.fail_over(|_| false);
    assert_eq!(rig.inventory(), inventory, "the store has what the memory had");
    inventory.points.iter().filter(|listed| listed.point.kind == PointKind::Snapshot).count()
}

#[test]
fn snapshots_never_change_and_change_sets_lack_nothing() {
    let mut snapshots = 0;
    let mut evictions = 0;
    let mut rollbacks = 0;
    for seed in 0..90 {
        println!("seed {seed}");
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = move |limit: u64| rng.next_u64() % limit;
        let mut rig = Rig::new(BLOCKS / CHUNK, 2);
        let mut seen = BTreeMap::new();
        let mut ids = 0;
        rig.copier.offer_store_2(|| seed >= 45);
        rig.disk.is_dense = seed >= 75;
        for _ in 0..600 {
            let recent = PointId(u128::saturating_sub(ids, below(4).into()));
            match below(200) {
                0..2 if seed >= 45 => _ = rig.begin_trim(below(BLOCKS)..BLOCKS),
                0..30 => {
                    let start = below(BLOCKS);
                    rig.begin_write(
                        start..BLOCKS.min(start + 1 + below(9)),
                        below(256).saturating_sub(50) as u8,
                    );
                    rig.pump();
                }
                30..36 => {
                    ids += 1;
                    let transient_since = (below(3) > 0).then_some(recent);
                    rig.begin(Command::Create(NewPoint {
                        keeps_content: below(5) > 1,
                        transient_since,
                        ..point(ids)
                    }));
                }
                36..38 => _ = rig.begin(Command::Delete { id: recent, keep_bookmark: below(3) == 0 }),
                38 => _ = rig.begin(Command::Rollback(recent)),
                39..41 => rig.fail_over(|_| below(2) == 0),
                41 => rig.lose_power(|_, versions| below(versions as u64) as usize),
                42..48 => {
                    rig.run();
                    snapshots += check(&mut rig, &mut seen);
                }
                _ if rig.disk.queue.is_empty() => {}
                _ => _ = rig.finish(below(rig.disk.queue.len() as u64) as usize),
            }
        }
        evictions += rig.notices.iter().filter(|notice| matches!(notice, Notice::Evicted(_))).count();
        rollbacks += rig.closings;
        assert!(!rig.disk.gives_up && !rig.notices.iter().any(|notice| matches!(notice, Notice::Damaged(_))));
    }
    assert!(snapshots > 250 && evictions > 10 && rollbacks > 5, "{snapshots}, {evictions}, {rollbacks}");
}
