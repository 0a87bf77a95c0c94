//! Backoff: how long a replica that stalled clients waits for its next resync.
//!
//! A member that falls silent, leaves a write unanswered or crashes stalls every client until it is removed. If it
//! rejoined at once, it could stall them again and again. So its resync is delayed. The delay doubles with each
//! failure, and each minute without a failure cancels one failure. A new incarnation waits a few seconds at most, and
//! not at all after a clean stop, because a restart is how operators fix a node.
//!
//! The backoff decides only when a resync may begin, not what is copied or whether the replica may join.

use std::time::Duration;

use crate::types::{Incarnation, Nanos};

/// The longest delay before a resync. A longer delay would cost redundancy and gain little.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest resync delay for a replica whose node has restarted since its last failure. It is shorter than
/// `PAUSE_MAX`, because a crash delays clients less than a hang does.
const NEW_RUN_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Each period of this length without a failure cancels one failure.
const FORGIVEN_AFTER: Duration = Duration::from_secs(60);
/// The count of failures stops at this value.
const FAILURES_MAX: u32 = 16;

/// The recent failures of one replica, and the time until which its next resync is delayed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backoff {
    /// The incarnation that failed last, and when.
    last: Option<(Incarnation, Nanos)>,
    failures: u32,
    until: Nanos,
}

impl Backoff {
    /// Records that this incarnation stalled clients. `first` is the delay after a first failure.
    pub(crate) fn failed(&mut self, now: Nanos, run: Incarnation, first: Duration) {
        let failures = (self.failures(now) + 1).min(FAILURES_MAX);
        let pause = first.saturating_mul(1 << (failures - 1)).min(PAUSE_MAX);
        *self = Self { last: Some((run, now)), failures, until: now.after(pause) };
    }

    /// The number of recent failures that have not been cancelled by time without a failure.
    pub(crate) fn failures(&self, now: Nanos) -> u32 {
        let quiet = now.since(self.until).as_secs() / FORGIVEN_AFTER.as_secs();
        self.failures.saturating_sub(u32::try_from(quiet).unwrap_or(u32::MAX))
    }

    /// The remaining delay before this incarnation may be resynced, if any.
    pub(crate) fn left(&self, now: Nanos, run: Incarnation) -> Option<Duration> {
        let until = match self.last {
            Some((failed, at)) if failed != run => self.until.min(at.after(NEW_RUN_PAUSE_MAX)),
            _ => self.until,
        };
        (now < until).then(|| until.since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_secs(1);
    const RUN: Incarnation = Incarnation { boot: 3, nonce: 7 };

    fn at(seconds: u64) -> Nanos {
        Nanos(seconds * 1_000_000_000)
    }

    fn pause(backoff: &mut Backoff, now: u64) -> u64 {
        backoff.failed(at(now), RUN, FIRST);
        backoff.left(at(now), RUN).unwrap().as_secs()
    }

    #[test]
    fn each_failure_doubles_the_pause_up_to_a_minute() {
        let mut backoff = Backoff::default();
        assert_eq!(backoff.left(at(5), RUN), None);
        let pauses: Vec<u64> = (0..20).map(|n| pause(&mut backoff, 100 + n)).collect();
        assert_eq!(pauses[..8], [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses[19], 60);
    }

    #[test]
    fn minutes_without_a_failure_take_the_failures_back() {
        let mut backoff = Backoff::default();
        for second in [10, 11, 12] {
            pause(&mut backoff, second);
        }
        assert_eq!((backoff.left(at(15), RUN), backoff.left(at(16), RUN)), (Some(FIRST), None));
        assert_eq!(backoff.failures(at(16 + 59)), 3);
        assert_eq!(pause(&mut backoff, 16 + 60), 4, "two are left, and this one");
        assert_eq!(pause(&mut backoff, 1000), 1);
    }

    #[test]
    fn another_run_waits_no_longer_than_some_seconds() {
        let mut backoff = Backoff::default();
        let next = Incarnation { boot: 4, nonce: 1 };
        assert_eq!(pause(&mut backoff, 10), 1);
        assert_eq!(backoff.left(at(10), next), Some(FIRST));
        for second in 11..20 {
            pause(&mut backoff, second);
        }
        assert_eq!(backoff.left(at(19), next), Some(NEW_RUN_PAUSE_MAX));
        assert_eq!(backoff.left(at(24), next), None);
    }
}
