//! Random schedules: faults of every kind over a workload, then convergence. A failing seed is printed
//! and can be run alone with `BLKREPL_SEED`; `BLKREPL_ROUNDS` multiplies the number of runs.

use std::time::Duration;

use crate::types::{BlockRange, Nanos};

use super::super::{Event, Flaw, Mismatch, VerifyMode};
use super::world::BLOCK;
use super::{Options, World, node};

/// Most blocks that a volume grows to.
const BLOCKS_MAX: u64 = 300;

/// From this seed on, a volume begins with checksums.
const SUMMED_FROM: u64 = 1 << 32;

/// The parameters of one random run.
struct Plan {
    replicas: u64,
    steps: u32,
    /// Disk errors are injected, but only while all replicas are in sync and no other disk is broken.
    disk_errors: bool,
}

fn faults(world: &mut World, plan: &Plan) {
    let id = node(1 + world.rng.below(plan.replicas));
    let other = node(1 + world.rng.below(plan.replicas));
    let up = world.nodes[&id].replica.is_some();
    match world.rng.below(17) {
        0 if up => world.crash(id),
        // Acknowledged writes need to survive only a single failure, so cut power only when all is healthy.
        1 if up && world.all_in_sync() && world.disks_work() => world.power_off(id),
        0..=4 if !up => world.start(id),
        2 if id != other => world.disconnect(id, other),
        3 if id != other => world.cut(id, other),
        4 => world.heal(),
        5 => world.nodes.get_mut(&id).unwrap().cut_off ^= true,
        6 => world.nodes.get_mut(&id).unwrap().disk_paused ^= true,
        7 => {
            world.clogged.insert(id);
        }
        8 => world.clogged.clear(),
        9 => world.hold_proposals ^= true,
        10 => {
            let now = Nanos(world.now);
            if let Some(p) = world.config.primary.filter(|p| world.nodes[&p.node].replica.is_some()) {
                let _ = world.replica(p.node).begin_move(now, id);
                world.collect(p.node);
            }
        }
        11 if up => {
            let now = Nanos(world.now);
            world.replica(id).begin_stop(now);
            world.collect(id);
        }
        12 if plan.disk_errors && world.all_in_sync() && world.disks_work() => break_disk(world, id),
        13 => world.mend_disks(),
        // All nodes lose power at once. Flushed writes must survive that.
        14 if world.disks_work() && world.rng.chance(30) => {
            for n in 1..=plan.replicas {
                world.power_off(node(n));
            }
            world.history.power_lost();
        }
        15..=16 => {
            let more = 1 + world.rng.below(40);
            world.prepare((world.config.geometry.blocks() + more).min(BLOCKS_MAX));
        }
        _ => {}
    }
    // End the processes whose replicas have finished a clean stop, sooner or later.
    for n in 1..=plan.replicas {
        if world.nodes[&node(n)].stopped && world.nodes[&node(n)].replica.is_some() && world.rng.chance(50) {
            world.crash(node(n));
        }
    }
}

/// Injects write errors, flush errors or bad blocks on one disk. The caller ensures that all replicas are in sync.
fn break_disk(world: &mut World, id: crate::types::NodeId) {
    let kind = world.rng.below(3);
    let block = world.rng.below(48);
    let disk = &mut world.nodes.get_mut(&id).unwrap().disk;
    match kind {
        0 => disk.write_error = true,
        1 => disk.flush_error = true,
        _ => disk.bad = vec![block, block + 1],
    }
}

fn request(world: &mut World, primary: crate::types::NodeId) {
    // Stay within the volume size that this primary knows, as a client does.
    let blocks = world.replica(primary).geometry().blocks();
    let block = world.rng.below(blocks);
    let fua = world.rng.chance(10);
    match world.rng.below(10) {
        0 => world.flush(primary),
        1 => world.read(primary, block),
        2 => world.extents(primary),
        3..=4 => {
            let offset = block * BLOCK + 512 * world.rng.below(8);
            let len = (512 * (1 + world.rng.below(24))).min(blocks * BLOCK - offset);
            let end = (offset + len).div_ceil(BLOCK);
            if (block..end).any(|b| world.history.busy(b)) {
                return;
            }
            if world.rng.chance(40) {
                world.zero_bytes(primary, offset, len);
            } else {
                world.write_bytes(primary, offset, len, fua);
            }
        }
        _ if !world.history.busy(block) => {
            world.write(primary, block, fua);
        }
        _ => {}
    }
}

/// Begins a verification pass if possible, and asserts that no finished pass has found a difference between members.
/// Returns how many passes have ended without an interruption.
fn verify(world: &mut World) -> u64 {
    if let Some(primary) = world.serving() {
        let now = Nanos(world.now);
        let mode = if world.rng.chance(50) { VerifyMode::Majority } else { VerifyMode::Look };
        let all = BlockRange::between(0, world.replica(primary).geometry().blocks());
        let _not_now = world.replica(primary).begin_verify(now, vec![all], mode);
        world.collect(primary);
    }
    let ended: Vec<_> = world.nodes.values_mut().flat_map(|n| std::mem::take(&mut n.verified)).collect();
    for finding in ended.iter().flat_map(|pass| &pass.findings) {
        assert!(world.errors_allowed && finding.flaw == Flaw::Unreadable, "{finding:?}");
    }
    ended.iter().filter(|pass| pass.interrupted.is_none()).count() as u64
}

fn one_run(seed: u64, replicas: u64, steps: u32) -> u64 {
    run_with(seed, replicas, steps, |_| {})
}

/// Runs one random schedule, calling `also` in each step. Returns the number of acknowledged writes.
fn run_with(seed: u64, replicas: u64, steps: u32, mut also: impl FnMut(&mut World)) -> u64 {
    let mut options = Options { replicas, seed, ..Options::default() };
    options.blocks = 48;
    options.settings.checksums = seed >= SUMMED_FROM;
    options.sums_cache = seed % 3 * 4096;
    let mut world = World::new(&options);
    let disk_errors = world.rng.chance(40);
    for id in 1..=replicas {
        world.nodes.get_mut(&node(id)).unwrap().disk.is_device = world.rng.chance(30);
    }
    let plan = Plan { replicas, steps, disk_errors };
    world.errors_allowed = disk_errors;
    world.run(30);
    for _ in 0..plan.steps {
        for _ in 0..world.rng.below(30) {
            world.step();
        }
        if let Some(primary) = world.serving() {
            for _ in 0..world.rng.below(4) {
                request(&mut world, primary);
            }
        }
        also(&mut world);
        if world.rng.chance(8) {
            faults(&mut world, &plan);
        }
        if world.rng.chance(30) {
            world.failover();
        }
        if world.rng.chance(10) {
            world.resize_if_ready();
        }
        let by = if world.rng.chance(10) { 1700 } else { 20 };
        world.pass(Duration::from_millis(by));
    }
    world.converge();
    for event in world.nodes.values().flat_map(|node| &node.events) {
        let is_alarm = matches!(event, Event::Mismatch { outcome: Mismatch::Bad | Mismatch::Healed, .. });
        assert!(!is_alarm, "{event:?}, although no disk has lied");
    }
    world.acked_writes
}

/// The range of `count` seeds from `first`. `BLKREPL_SEED` overrides `first`, and `BLKREPL_ROUNDS` multiplies `count`.
/// Without that variable, as in `cargo test`, the range has a third of the seeds.
pub(super) fn range(first: u64, count: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    let first = number("BLKREPL_SEED").unwrap_or(first);
    first..first + number("BLKREPL_ROUNDS").map_or(count.div_ceil(3), |factor| count * factor)
}

fn seeds(first: u64, count: u64, replicas: u64, steps: u32) {
    let seeds = range(first, count);
    let mut acked = 0;
    for seed in seeds.clone() {
        let run = std::panic::catch_unwind(|| one_run(seed, replicas, steps));
        match run {
            Ok(n) => acked += n,
            Err(panic) => {
                eprintln!("failed with BLKREPL_SEED={seed} ({replicas} replicas)");
                std::panic::resume_unwind(panic);
            }
        }
    }
    assert!(acked > (seeds.end - seeds.start) * 5, "the workload gets through: {acked} writes in {seeds:?}");
}

#[test]
fn two_replicas_under_random_faults_lose_nothing() {
    seeds(1, 150, 2, 200);
}

#[test]
fn three_replicas_under_random_faults_lose_nothing() {
    seeds(10_001, 100, 3, 200);
}

#[test]
fn verify_under_random_faults_finds_no_difference_and_loses_nothing() {
    let seeds = range(20_001, 40);
    let mut passes = 0;
    for seed in seeds.clone() {
        eprintln!("seed {seed}");
        run_with(seed, 2 + seed % 2, 200, |world| passes += verify(world));
    }
    assert!(passes > (seeds.end - seeds.start) * 5, "{passes} passes got through in {seeds:?}");
}

#[test]
fn checksums_under_random_faults_raise_no_false_alarm() {
    for seed in range(SUMMED_FROM, 60) {
        eprintln!("BLKREPL_SEED={seed}");
        run_with(seed, 2 + seed % 2, 200, |world| {
            if world.rng.chance(20) {
                verify(world);
            }
            if seed % 5 == 0 && world.rng.chance(2) {
                world.set_checksums(!world.config.settings.checksums);
            }
        });
    }
}
