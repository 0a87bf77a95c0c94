//! Faults of disks.

use std::fs;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_tests::disk::Sickness;

use super::Strike;
use crate::faults::locked;
use crate::faults::world::{End, Machine, Site, VOLUMES, flip_bit};

/// Where the parts of a snapshot space begin, by docs/internals/snapshots.md.
const CATALOGS: [u64; 2] = [1024 << 10, 1280 << 10];
const TABLE: u64 = 1536 << 10;
const SLOTS: u64 = 2560 << 10;

fn sicken(strike: &Strike<'_>, sickness: Sickness) {
    strike.machines.iter().for_each(|machine| machine.pool.disk().set(sickness));
}

fn sicken_for_a_while(strike: &Strike<'_>, sickness: Sickness) -> Result<()> {
    sicken(strike, sickness);
    strike.last();
    sicken(strike, Sickness::default());
    Ok(())
}

pub(super) fn slow(strike: &mut Strike<'_>) -> Result<()> {
    let delay = Duration::from_millis(1 + strike.random.below(60));
    sicken_for_a_while(strike, Sickness { delay, ..Sickness::default() })
}

pub(super) fn hung(strike: &mut Strike<'_>) -> Result<()> {
    sicken_for_a_while(strike, Sickness { hung: true, ..Sickness::default() })
}

/// Reads, writes or flushes fail. ext4 gives up then, so the machine is switched off and on.
pub(super) fn failing(strike: &mut Strike<'_>) -> Result<()> {
    let what = strike.below(3);
    sicken(
        strike,
        Sickness { reads: what == 0, writes: what == 1, flushes: what == 2, ..Sickness::default() },
    );
    strike.last();
    Machine::cut_power(&strike.machines)?;
    strike.each(Machine::start)
}

/// The node starts before its pool is mounted.
pub(super) fn missing(strike: &mut Strike<'_>) -> Result<()> {
    let how = [End::Stop, End::Vanish][strike.below(2)];
    Machine::end_all(&strike.machines, how)?;
    strike.each(|machine| machine.pool.unmount())?;
    strike.each(Machine::start)?;
    std::thread::sleep(strike.lasts + Duration::from_secs(2));
    strike.each(|machine| machine.pool.mount())
}

pub(super) fn full_pool(strike: &mut Strike<'_>) -> Result<()> {
    strike.world.weather.may_be_full.store(true, Ordering::SeqCst);
    strike.each(|machine| machine.pool.fill())?;
    // Trims free room, which the filler takes, too.
    for _ in 0..10 {
        std::thread::sleep(strike.lasts / 10);
        strike.each(|machine| machine.pool.fill())?;
    }
    strike.each(|machine| machine.pool.free())
}

/// The disk of the node's directory is full. A node that cannot store its votes may end, and systemd starts it again.
pub(super) fn full_system(strike: &mut Strike<'_>) -> Result<()> {
    strike.each(|machine| {
        machine.may_end.store(true, Ordering::SeqCst);
        machine.system.fill()?;
        strike.last();
        machine.system.free()?;
        std::thread::sleep(Duration::from_millis(500));
        if machine.has_ended()? {
            machine.start()?;
        }
        machine.may_end.store(false, Ordering::SeqCst);
        Ok(())
    })
}

/// Flips a bit in each of these ranges of a replica's file, if the machine has that file.
fn flip(
    strike: &mut Strike<'_>,
    machine: &Machine,
    volume: &str,
    kind: &str,
    ranges: &[Range<u64>],
) -> Result<()> {
    let Some(file) = machine.file(volume, kind) else { return Ok(()) };
    let len = fs::metadata(&file)?.len();
    locked(&strike.world.weather.rotten).insert((volume.into(), machine.name.clone()));
    for range in ranges {
        let offset = range.start + strike.random.below(range.end.min(len) - range.start);
        strike.world.story.tell(&format!("  a bit flips in {volume}.{kind} of {} at {offset}", machine.name));
        flip_bit(&file, offset)?;
    }
    Ok(())
}

fn rot_in(strike: &mut Strike<'_>, kind: &str, ranges: &[Range<u64>]) -> Result<()> {
    for machine in strike.machines.clone() {
        VOLUMES.iter().try_for_each(|volume| flip(strike, machine, volume, kind, ranges))?;
    }
    Ok(())
}

pub(super) fn rot(strike: &mut Strike<'_>) -> Result<()> {
    rot_in(strike, "data", &vec![0..u64::MAX; 8])
}

/// In a catalog, in the table, and in the slots that are used first.
pub(super) fn rot_in_snapshots(strike: &mut Strike<'_>) -> Result<()> {
    let catalog = CATALOGS[strike.below(2)];
    let slots = SLOTS..SLOTS + (2 << 20);
    rot_in(strike, "store", &[vec![catalog..catalog + 128, TABLE..TABLE + 4096], vec![slots; 6]].concat())
}

/// The secondary has a wrong bit in its table when it has to take over.
pub(super) fn rot_in_table_and_crash(strike: &mut Strike<'_>) -> Result<()> {
    let world = strike.world;
    let volume = world.wait("home", || world.status(Site::Near)?.volume("home").cloned())?;
    let primary = volume.primary.context("home has no primary")?;
    for replica in volume.replicas.iter().filter(|replica| replica.node != primary) {
        flip(strike, world.machine(&replica.node)?, "home", "store", &[TABLE..TABLE + 512, TABLE..SLOTS])?;
    }
    strike.machines.retain(|machine| machine.name == primary);
    super::processes::crash(strike)
}
