//! All nodes lose power at once, at random moments under load. Flushed writes must survive (design invariant 4), and no
//! block may hold a value that was never written to it.

use std::time::Duration;

use super::random::range;
use super::{Options, World, node};

fn one_run(seed: u64, replicas: u64) -> u64 {
    let writes_through: &[u64] = [&[][..], &[1], &[2], &[1, 2, 3]][usize::try_from(seed % 4).unwrap()];
    let options = Options { replicas, seed, blocks: 48, writes_through, ..Options::default() };
    let mut world = World::new(&options);
    world.run(20);
    for _ in 0..240 {
        let flushes = world.acked_flushes;
        for _ in 0..world.rng.below(10) {
            world.step();
        }
        // Cut the power more often right after a flush was answered, because that is the critical moment.
        let percent = if world.acked_flushes > flushes { 12 } else { 1 };
        if world.rng.chance(percent) {
            for n in 1..=replicas {
                world.power_off(node(n));
            }
            world.history.power_lost();
            world.converge();
        }
        let Some(primary) = world.serving() else {
            world.pass(Duration::from_millis(20));
            continue;
        };
        let block = world.rng.below(options.blocks);
        match world.rng.below(6) {
            0 => world.flush(primary),
            1 => world.read(primary, block),
            _ if !world.history.busy(block) => {
                let fua = world.rng.chance(10);
                world.write(primary, block, fua);
            }
            _ => {}
        }
        if world.rng.chance(20) {
            world.pass(Duration::from_millis(20));
        }
    }
    world.acked_writes
}

#[test]
fn flushed_writes_survive_power_loss_of_all_nodes_at_any_moment() {
    let seeds = range(0, 8);
    let mut acked = 0;
    for seed in seeds.clone() {
        eprintln!("BLKREPL_SEED={seed}");
        acked += one_run(20_000 + seed, 2) + one_run(30_000 + seed, 3);
    }
    assert!(acked > 34 * (seeds.end - seeds.start), "the workload gets through: {acked} writes");
}
