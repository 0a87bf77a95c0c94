//! Distinguishes a slow device from one whose connection is stuck.

use crate::front_end::RequestCounters;

/// Number of unanswered probes of the primary after which a connection is dropped: initial value and maximum.
const UNANSWERED_PROBES_MAX: (u32, u32) = (2, 60);

/// Tracks a device's progress, and decides when its connection counts as stuck.
#[derive(Debug)]
pub(crate) struct StallDetector {
    /// The device's counters at the last check.
    seen: Option<RequestCounters>,
    /// Consecutive unanswered probes of the primary since the device last made progress.
    silent: u32,
    /// The value of `silent` at which the connection is dropped.
    enough: u32,
}

/// The state before the first check of a device.
impl Default for StallDetector {
    fn default() -> Self {
        Self { seen: None, silent: 0, enough: UNANSWERED_PROBES_MAX.0 }
    }
}

impl StallDetector {
    /// Resets the count of unanswered probes for a new connection. The threshold `enough`, which doubles with each
    /// connection dropped as stuck, is not reset: the old connection may only have been slow.
    pub(crate) fn begin_again(&mut self) {
        self.seen = None;
        self.silent = 0;
    }

    /// Records the device's counters. True if requests are in flight and none has completed since the last call.
    pub(crate) fn stands_still(&mut self, now: Option<RequestCounters>) -> bool {
        let before = std::mem::replace(&mut self.seen, now);
        let (Some(now), Some(before)) = (now, before) else { return false };
        let still = now.in_flight > 0 && now.done == before.done;
        if !still {
            self.silent = 0;
            self.enough = UNANSWERED_PROBES_MAX.0;
        }
        still
    }

    /// Records whether the primary of a stalled device answered a probe. True if the connection should be dropped.
    ///
    /// A primary that answers is still working on the requests, however long they take, as with a discard of terabytes.
    pub(crate) fn is_over(&mut self, answers: bool) -> bool {
        self.silent = if answers { 0 } else { self.silent + 1 };
        let over = self.silent >= self.enough;
        if over {
            self.enough = (self.enough * 2).min(UNANSWERED_PROBES_MAX.1);
        }
        over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(stall: &mut StallDetector, done: u64, answers: bool) -> bool {
        stall.stands_still(Some(RequestCounters { done, in_flight: 1 })) && stall.is_over(answers)
    }

    /// Counts the unanswered probes on a new connection until the detector drops that connection.
    fn looks(stall: &mut StallDetector, done: u64) -> u32 {
        stall.begin_again();
        let first = look(stall, done, false);
        assert!(!first, "one look tells nothing");
        let count = (1..1000).find(|_| look(stall, done, false));
        count.expect("it is given up")
    }

    #[test]
    fn each_connection_that_leads_nowhere_gets_twice_the_time_of_the_last() {
        let mut stall = StallDetector::default();
        let all: Vec<u32> = (0..7).map(|_| looks(&mut stall, 5)).collect();
        assert_eq!(all, [2, 4, 8, 16, 32, 60, 60]);
        assert!(!look(&mut stall, 6, false), "something was done");
        assert_eq!(looks(&mut stall, 6), 2);
    }

    #[test]
    fn a_primary_that_answers_has_all_the_time_that_it_needs() {
        let mut stall = StallDetector::default();
        assert!((0..10_000).all(|_| !look(&mut stall, 5, true)));
        assert!(!look(&mut stall, 5, false), "silent once");
        assert!(!look(&mut stall, 5, true));
        assert!(!look(&mut stall, 5, false));
        assert!(look(&mut stall, 5, false), "and silent for good");
    }

    #[test]
    fn an_idle_device_is_well() {
        let mut stall = StallDetector::default();
        for _ in 0..100 {
            assert!(!stall.stands_still(Some(RequestCounters { done: 5, in_flight: 0 })));
            assert!(!stall.stands_still(None));
        }
    }
}
