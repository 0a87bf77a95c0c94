//! The pings of a reactor's idle volumes. Only a few of them are sent each second, so that idle volumes wake their
//! reactor no more often, however many they are. The ping that has been due for longest goes first.

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_core::types::Nanos;

use crate::ring::Owner;

/// The most pings in one [`ROUND`]. A volume wants a ping every 10 s, so 80 idle volumes do not have to wait.
const PINGS_MAX: usize = 8;
const ROUND: Duration = Duration::from_secs(1);

/// The idle volumes, by the time at which their pings are due.
#[derive(Default)]
pub(super) struct Roster {
    due: BTreeSet<(Nanos, Owner)>,
    /// The end of the round, and how many more pings it may have.
    round_ends: Nanos,
    left: usize,
}

impl Roster {
    /// Replaces the time at which a volume's ping is due. `None`: it needs no ping.
    pub(super) fn set(&mut self, owner: Owner, old: Option<Nanos>, new: Option<Nanos>) {
        if old != new {
            old.map(|at| self.due.remove(&(at, owner)));
            self.due.extend(new.map(|at| (at, owner)));
        }
    }

    /// When [`Self::take`] returns a volume next.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        self.due.first().map(|&(at, _)| if self.left == 0 { at.max(self.round_ends) } else { at })
    }

    /// A volume that may ping now. It leaves the roster.
    pub(super) fn take(&mut self, now: Nanos) -> Option<Owner> {
        self.deadline().filter(|at| *at <= now)?;
        if self.round_ends <= now {
            self.round_ends = now.after(ROUND);
            self.left = PINGS_MAX;
        }
        self.left -= 1;
        self.due.pop_first().map(|(_, owner)| owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    /// Runs idle volumes for 1,000 s. Returns the reactor's wake-ups, and the fewest pings that a volume has sent.
    fn idle(volumes: usize) -> (usize, usize) {
        let mut roster = Roster::default();
        let mut pings = vec![0; volumes];
        let mut wake_ups = 0;
        let start = |owner: usize| Nanos(0).after(INTERVAL * owner as u32 / volumes as u32);
        (0..volumes).for_each(|owner| roster.set(owner, None, Some(start(owner))));
        while let Some(now) = roster.deadline().filter(|at| *at < Nanos(0).after(100 * INTERVAL)) {
            wake_ups += 1;
            while let Some(owner) = roster.take(now) {
                pings[owner] += 1;
                roster.set(owner, None, Some(now.after(INTERVAL)));
            }
        }
        (wake_ups, pings.into_iter().min().unwrap())
    }

    #[test]
    fn few_volumes_ping_on_time_and_many_take_turns_with_one_wake_up_a_second() {
        assert_eq!(idle(64), (6400, 100));
        let (wake_ups, fewest) = idle(4000);
        assert!(wake_ups <= 1000 + PINGS_MAX && fewest == 2, "{wake_ups} {fewest}");
    }

    #[test]
    fn a_volume_that_wakes_leaves_the_roster() {
        let mut roster = Roster::default();
        roster.set(3, None, Some(Nanos(5)));
        assert_eq!(roster.take(Nanos(4)), None);
        roster.set(3, Some(Nanos(5)), None);
        assert_eq!((roster.deadline(), roster.take(Nanos(9))), (None, None));
    }
}
