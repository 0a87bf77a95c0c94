//! Keepalive: pings and their answers show whether a session delivers messages in both directions.
//!
//! A session goes *silent* when the peer is gone or hangs. It may also be *deaf*: the peer's messages arrive, but
//! nothing sent to the peer does. A path that drops large packets looks like that, because a connection delivers
//! nothing past a lost packet. Pings and their answers keep their order, so counting both gives the age of the oldest
//! unanswered ping.
//!
//! From time to time a primary sends a full-size frame ([`padding`]) ahead of a ping. The answer to that ping proves
//! that large packets, and so writes, reach the peer. No resync begins on a session without this proof.

use std::time::Duration;

use crate::types::{Nanos, Reign, ReplicaSlot};
use crate::wire::{PeerMsg, Run, RunsKind};

/// How often a primary sends a full-size frame ahead of a ping, to check that large packets still arrive.
pub(crate) const FULL_SIZE_INTERVAL: Duration = Duration::from_secs(10);
/// Runs in a full-size frame: 16 KiB, which exceeds the MTU of any network between machines.
const PADDING_RUNS: u64 = 1024;

/// The pings sent on a session, and their answers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Echo {
    sent: u64,
    heard: u64,
    /// The unanswered ping that is being timed: its number, and when it was sent or its timer was last restarted.
    watched: Option<(u64, Nanos)>,
    /// The last ping that followed a full-size frame: its number, and when it was sent.
    full_size: Option<(u64, Nanos)>,
    proven: bool,
}

impl Echo {
    /// True once a full-size frame (16 KiB of padding) is known to have reached the peer on this session, which shows
    /// that the network path does not drop large packets.
    pub(crate) fn carries_writes(&self) -> bool {
        self.proven
    }

    /// True if a ping is unanswered.
    pub(crate) fn waits(&self) -> bool {
        self.heard < self.sent
    }

    /// How long the peer has left a ping unanswered; zero if no ping is being timed.
    pub(crate) fn unanswered(&self, now: Nanos) -> Duration {
        self.watched.map_or(Duration::ZERO, |(_, at)| now.since(at))
    }

    /// How long the last full-size frame has been unanswered; zero once any such frame is known to have arrived.
    pub(super) fn unproven(&self, now: Nanos) -> Duration {
        match self.full_size {
            Some((_, at)) if !self.proven => now.since(at),
            _ => Duration::ZERO,
        }
    }

    /// Restarts the ping timer when the peer acknowledges a request: the path works, and the pings are only queued
    /// behind other messages.
    pub(crate) fn moves(&mut self, now: Nanos) {
        if let Some((_, since)) = &mut self.watched {
            *since = now;
        }
    }

    pub(crate) fn sends(&mut self, now: Nanos, full_size: bool) {
        self.sent += 1;
        self.watched = self.watched.or(Some((self.sent, now)));
        if full_size {
            self.full_size = Some((self.sent, now));
        }
    }

    /// Counts the answer to a ping. True if it is the first proof that full-size frames arrive.
    pub(crate) fn hears(&mut self) -> bool {
        self.heard += 1;
        self.watched = self.watched.filter(|(number, _)| *number > self.heard);
        let proves = !self.proven && self.full_size.is_some_and(|(number, _)| number <= self.heard);
        self.proven |= proves;
        proves
    }

    pub(crate) fn wants_full_size(&self, now: Nanos) -> bool {
        self.full_size.is_none_or(|(_, at)| now.since(at) >= FULL_SIZE_INTERVAL)
    }
}

/// A full-size frame without effect: a dirty bitmap for the receiver's own slot. A replica keeps no bitmap for itself,
/// so every version ignores the frame.
pub(crate) fn padding(reign: Reign, of: ReplicaSlot) -> PeerMsg {
    let runs = (0..PADDING_RUNS).map(|n| Run { start: 2 * n, count: 1 }).collect();
    PeerMsg::Runs { reign, kind: RunsKind::Dirty(of), runs, last: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Nanos {
        Nanos(millis * 1_000_000)
    }

    #[test]
    fn an_answer_settles_the_pings_up_to_it_and_no_later_one() {
        let mut echo = Echo::default();
        echo.sends(at(0), false);
        echo.sends(at(250), true);
        assert_eq!(echo.unanswered(at(300)), Duration::from_millis(300));
        assert!(!echo.hears(), "the answer was to the small one");
        assert_eq!(echo.unproven(at(300)), Duration::from_millis(50));
        echo.sends(at(500), false);
        assert_eq!(echo.unanswered(at(600)), Duration::from_millis(100));
        assert!(echo.hears() && echo.carries_writes());
        assert_eq!(echo.unproven(at(900)), Duration::ZERO);
    }

    #[test]
    fn a_ping_that_waits_behind_answered_writes_makes_nobody_deaf() {
        let mut echo = Echo::default();
        echo.sends(at(0), false);
        for millis in (100..=5000).step_by(100) {
            echo.moves(at(millis));
        }
        assert_eq!(echo.unanswered(at(5100)), Duration::from_millis(100));
    }
}
