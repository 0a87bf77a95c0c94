//! Faults of processes, power and clocks.

use std::sync::atomic::Ordering;

use anyhow::Result;
use rustix::process::Signal;

use super::Strike;
use crate::faults::world::{End, Machine};

fn end_for_a_while(strike: &Strike<'_>, how: End) -> Result<()> {
    Machine::end_all(&strike.machines, how)?;
    strike.last();
    strike.each(Machine::start)
}

pub(super) fn stop(strike: &mut Strike<'_>) -> Result<()> {
    end_for_a_while(strike, End::Stop)
}

pub(super) fn crash(strike: &mut Strike<'_>) -> Result<()> {
    end_for_a_while(strike, End::Crash)
}

pub(super) fn kill(strike: &mut Strike<'_>) -> Result<()> {
    end_for_a_while(strike, End::Vanish)
}

pub(super) fn pause(strike: &mut Strike<'_>) -> Result<()> {
    strike.each(|machine| machine.signal(Signal::STOP))?;
    strike.last();
    strike.each(|machine| machine.signal(Signal::CONT))
}

/// The commands that run get Ctrl-C or SIGKILL, twice.
pub(super) fn interrupt(strike: &mut Strike<'_>) -> Result<()> {
    strike.world.weather.interrupts.fetch_add(1, Ordering::SeqCst);
    strike.last();
    strike.world.weather.interrupts.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

pub(super) fn power_cut(strike: &mut Strike<'_>) -> Result<()> {
    Machine::cut_power(&strike.machines)?;
    strike.last();
    strike.each(Machine::start)
}

/// The wall clock steps by a minute, an hour or three days in either direction, and later steps back.
pub(super) fn clock(strike: &mut Strike<'_>) -> Result<()> {
    let ahead = [60, 3600, 3 * 86_400][strike.below(3)] * [1, -1][strike.below(2)];
    strike.world.story.tell(&format!("  the clock steps by {ahead} s"));
    strike.each(|machine| machine.set_clock(ahead))?;
    // The node reads the offset once a second.
    std::thread::sleep(strike.lasts + std::time::Duration::from_secs(1));
    strike.each(|machine| machine.set_clock(0))
}
