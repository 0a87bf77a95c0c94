//! The one budget for all resyncs from and to a node. It does no I/O and reads no clock.
//!
//! The budget follows the latency of all the node's clients, as a volume's own budget follows that of its clients. It
//! is split evenly among the sources: the nodes that resync to this node, and this node itself.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::tally::{BOUNDS_NS, Durations};
use blkrepl_core::types::{Nanos, NodeId, WINDOW_SHARES};

/// Four resync windows: 16 MiB in flight with the default settings.
const SHARES_MAX: u32 = 4 * WINDOW_SHARES as u32;
/// Half a window. Among many volumes some clients are always slow, and must not stop the resyncs of all the others.
const SHARES_MIN: u32 = WINDOW_SHARES as u32 / 2;
/// What the budget gains in an interval in which the clients were answered in time.
const GAIN: u32 = 4;
/// A node that has not asked for its part for this long no longer counts as a source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Counts of answered client requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Answers {
    pub all: u64,
    /// Those that took longer than their volume's latency budget.
    pub late: u64,
}

impl Answers {
    /// Counts a histogram's requests. The bucket in which `budget` lies counts as in time.
    pub(super) fn of(durations: &Durations, budget: Duration) -> Self {
        let in_time = BOUNDS_NS.iter().take_while(|bound| Duration::from_nanos(**bound) < budget).count() + 1;
        Self { all: durations.count(), late: durations.buckets.iter().skip(in_time).sum() }
    }
}

pub(super) struct Budget {
    shares: u32,
    /// When each of the other sources last asked for its part.
    sources: BTreeMap<NodeId, Nanos>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { shares: SHARES_MAX, sources: BTreeMap::new() }
    }
}

impl Budget {
    /// Adjusts the budget to the answers of one interval: it is halved if more than one in a hundred was late.
    pub(super) fn adjust(&mut self, answers: Answers) {
        let is_late = answers.late > (answers.all / 100).max(1);
        self.shares =
            if is_late { self.shares / 2 } else { self.shares + GAIN }.clamp(SHARES_MIN, SHARES_MAX);
    }

    /// Notes that `source` resyncs to this node.
    pub(super) fn note_source(&mut self, now: Nanos, source: NodeId) {
        self.sources.insert(source, now);
    }

    /// The number of other nodes that resync to this node.
    pub(super) fn sources(&mut self, now: Nanos) -> usize {
        self.sources.retain(|_, asked| now.since(*asked) < SOURCE_TIMEOUT);
        self.sources.len()
    }

    /// The shares of each source. `sends`: this node is a source itself.
    pub(super) fn part(&mut self, now: Nanos, sends: bool) -> u32 {
        let sources = u32::try_from(self.sources(now) + usize::from(sends)).unwrap_or(u32::MAX);
        (self.shares / sources.max(1)).max(1)
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::tally::Histogram;

    use super::*;

    #[test]
    fn late_answers_halve_the_budget_down_to_its_floor_and_timely_ones_restore_it() {
        let mut budget = Budget::default();
        let mut after = |all, late| {
            budget.adjust(Answers { all, late });
            budget.part(Nanos(0), true)
        };
        assert_eq!([after(1000, 10), after(3, 1), after(1000, 11)], [64, 64, 32]);
        assert_eq!([after(2, 2), after(2, 2), after(2, 2)], [16, 8, 8]);
        assert_eq!([after(0, 0), after(500, 0)], [12, 16]);
    }

    #[test]
    fn the_sources_share_the_budget_for_as_long_as_they_ask() {
        let mut budget = Budget::default();
        let start = Nanos(0);
        (1..=3).for_each(|node| budget.note_source(start, NodeId(node)));
        assert_eq!((budget.part(start, false), budget.part(start, true)), (21, 16));
        (4..=100).for_each(|node| budget.note_source(start, NodeId(node)));
        assert_eq!(budget.part(start, true), 1);
        assert_eq!(budget.part(start.after(SOURCE_TIMEOUT), true), 64);
    }

    #[test]
    fn a_request_is_late_only_if_its_whole_bucket_is() {
        let histogram = Histogram::default();
        [10, 11, 30, 60_000].into_iter().for_each(|ms| histogram.record(Duration::from_millis(ms)));
        let late =
            [1, 10, 20, 10_000].map(|ms| Answers::of(&histogram.read(), Duration::from_millis(ms)).late);
        assert_eq!(late, [4, 3, 2, 0]);
    }
}
