//! What the demo saw: events with times, measured numbers, and the results of its checks.

use std::time::{Duration, Instant};

use blkrepl_host::console;
use serde::Serialize;

/// Collects the demo's results, and prints them as they come unless JSON is wanted.
pub(super) struct Timeline {
    start: Instant,
    quiet: bool,
    result: DemoResult,
}

/// `demo --json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct DemoResult {
    /// All checks passed.
    pub(super) ok: bool,
    /// What happened when.
    pub(super) timeline: Vec<TimelineEntry>,
    /// The checks and their results.
    pub(super) checks: Vec<DemoCheck>,
    pub(super) measured: Measured,
}

/// One line of the timeline.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct TimelineEntry {
    /// Seconds since the start.
    pub(super) at_s: f64,
    /// What happened.
    pub(super) text: String,
}

/// One check of the demo.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct DemoCheck {
    /// What was checked.
    pub(super) text: String,
    /// Whether the check passed.
    pub(super) held: bool,
}

/// Measured numbers; `null` until measured.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct Measured {
    /// Bytes of FILE.
    pub(super) file_bytes: u64,
    /// From SIGKILL to the first write acknowledged by the new primary, milliseconds.
    pub(super) service_again_ms: Option<u64>,
    /// From the restart of the old primary until it was in sync, milliseconds.
    pub(super) rejoin_ms: Option<u64>,
    /// Bytes written while one replica was away, and in flight when it died.
    pub(super) changed_bytes: Option<u64>,
    /// Bytes that the resync moved.
    pub(super) moved_bytes: Option<u64>,
    /// Longest pause that a writing client saw around the move, milliseconds.
    pub(super) move_stall_ms: Option<u64>,
    /// The same client's longest pause in a quiet time, for comparison, milliseconds.
    pub(super) quiet_stall_ms: Option<u64>,
}

impl Timeline {
    /// Starts the clock.
    pub(super) fn new(quiet: bool) -> Self {
        Self { start: Instant::now(), quiet, result: DemoResult::default() }
    }

    /// Notes what happened just now.
    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.note_at(Instant::now(), text);
    }

    /// Notes what happened at `at`.
    pub(super) fn note_at(&mut self, at: Instant, text: impl Into<String>) {
        let entry = TimelineEntry { at_s: at.duration_since(self.start).as_secs_f64(), text: text.into() };
        if !self.quiet {
            console::out(format_args!("{:8.3} s  {}", entry.at_s, entry.text));
        }
        self.result.timeline.push(entry);
    }

    /// Records the result of a check.
    pub(super) fn check(&mut self, held: bool, text: impl Into<String>) {
        let text = text.into();
        if !self.quiet {
            console::out(format_args!("{}  {text}", if held { "      held" } else { "NOT   held" }));
        }
        self.result.checks.push(DemoCheck { text, held });
    }

    /// The measurements, for the caller to fill in.
    pub(super) fn measured(&mut self) -> &mut Measured {
        &mut self.result.measured
    }

    /// Returns the result. Call it after the last check.
    pub(super) fn finish(mut self) -> DemoResult {
        self.result.ok = !self.result.checks.is_empty() && self.result.checks.iter().all(|c| c.held);
        self.result
    }
}

/// A duration in whole milliseconds.
pub(super) fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_is_well_only_if_every_check_held_and_there_was_one() {
        assert!(!Timeline::new(true).finish().ok);
        let mut t = Timeline::new(true);
        t.check(true, "a");
        assert!(t.finish().ok);
        let mut t = Timeline::new(true);
        t.check(true, "a");
        t.check(false, "b");
        assert!(!t.finish().ok);
    }
}
