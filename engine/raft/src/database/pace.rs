//! Measures how long the database's disk takes for a flush.

use std::collections::VecDeque;
use std::time::Duration;

use blkrepl_core::tally::Histogram;

use crate::runtime::Instant;

/// Number of recent writes that the median covers: few enough to notice that a disk's speed has changed.
const KEPT: usize = 9;

/// The flush times of the database's writes, and the start time of the running job.
#[derive(Debug, Default)]
pub(super) struct WriteTimes {
    since: Option<Instant>,
    /// The average time per flush of each recent write, the newest last.
    flushes: VecDeque<Duration>,
    /// Time per flush of all writes since the start.
    pub(super) all: Histogram,
}

impl WriteTimes {
    /// Records that a job of the database begins.
    pub(super) fn begin(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Records that the job has ended after `flushes` flushes.
    pub(super) fn end(&mut self, now: Instant, flushes: u32) {
        let Some(since) = self.since.take() else { return };
        if flushes > 0 {
            if self.flushes.len() == KEPT {
                self.flushes.pop_front();
            }
            self.flushes.push_back((now - since) / flushes);
            self.all.record((now - since) / flushes);
        }
    }

    /// For how long the present job has been running.
    pub(super) fn busy(&self, now: Instant) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now - since)
    }

    /// The median time per flush, so that one slow or one fast write does not change the estimate.
    pub(super) fn flush_time(&self) -> Duration {
        let mut times: Vec<_> = self.flushes.iter().copied().collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_hiccup_makes_no_slow_disk() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut pace = WriteTimes::default();
        let mut write = |taken: Duration, flushes| {
            pace.begin(start);
            assert_eq!(pace.busy(start + taken), taken);
            pace.end(start + taken, flushes);
            (pace.flush_time(), pace.busy(start + taken))
        };
        assert_eq!(write(ms(900), 0), (ms(0), ms(0)), "a read says nothing about flushes");
        assert_eq!(write(ms(4), 2), (ms(2), ms(0)));
        assert_eq!(write(ms(2), 1).0, ms(2));
        assert_eq!(write(ms(1000), 2).0, ms(2));
        for _ in 0..KEPT {
            write(ms(1000), 2);
        }
        assert_eq!(write(ms(4), 2).0, ms(500));
    }
}
