//! Numbers that one thread keeps and any thread may read: no lock, no allocation, no locked instruction.
//!
//! With a second writer, some of its additions would be lost. A reading of several numbers is not one instant's.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper ends of a histogram's buckets, in nanoseconds. A last bucket takes all that is longer.
pub const BOUNDS_NS: [u64; 12] = [
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    100_000_000,
    250_000_000,
    1_000_000_000,
    5_000_000_000,
];

/// One number.
#[derive(Debug, Default)]
pub struct Tally(AtomicU64);

impl Tally {
    /// Its value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, more: u64) {
        self.set(self.get().wrapping_add(more));
    }
}

/// How long something took, each time.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [Tally; BOUNDS_NS.len() + 1],
    sum_ns: Tally,
}

/// A reading of a [`Histogram`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    /// How many fell into each bucket of [`BOUNDS_NS`], and not into one before it.
    pub buckets: [u64; BOUNDS_NS.len() + 1],
    /// All of them added up. It wraps after 584 years.
    pub sum_ns: u64,
}

impl Histogram {
    pub(crate) fn record(&self, took: Duration) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[BOUNDS_NS.iter().take_while(|bound| **bound < ns).count()].add(1);
        self.sum_ns.add(ns);
    }

    /// What it holds.
    #[must_use]
    pub fn read(&self) -> Durations {
        Durations { buckets: self.buckets.each_ref().map(Tally::get), sum_ns: self.sum_ns.get() }
    }
}

impl Durations {
    /// How many there are.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Adds those of another reading.
    pub fn add(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(mine, more)| *mine += more);
        self.sum_ns = self.sum_ns.wrapping_add(other.sum_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_end() {
        let histogram = Histogram::default();
        for ns in [0, 100_000, 100_001, 5_000_000_000, 5_000_000_001] {
            histogram.record(Duration::from_nanos(ns));
        }
        let read = histogram.read();
        assert_eq!(read.buckets, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!((read.count(), read.sum_ns), (5, 10_000_200_002));
    }
}
