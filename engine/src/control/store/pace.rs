//! How fast the disk under the store is.

use std::collections::VecDeque;
use std::time::Duration;

use crate::tally::Histogram;

use super::super::runtime::Instant;

/// Writes that are looked at: few enough to notice that a disk has changed.
const KEPT: usize = 9;

/// Times of the store's last writes.
#[derive(Debug, Default)]
pub(super) struct Pace {
    since: Option<Instant>,
    /// Time for each flush of the last writes, the newest last.
    flushes: VecDeque<Duration>,
    /// The same for all writes.
    pub(super) all: Histogram,
}

impl Pace {
    /// A job begins.
    pub(super) fn begin(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// It ends, after so many flushes.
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

    /// The median: one hiccup does not make a disk slow, nor one quick write a quick one.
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
        let (ms, start) = (Duration::from_millis, Instant::now());
        let mut pace = Pace::default();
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
