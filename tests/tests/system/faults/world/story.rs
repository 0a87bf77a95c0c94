//! What has happened in a run, for the reader of a failure, and how often.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use blkrepl_tests::report::step;

use crate::faults::locked;

pub(crate) struct Story {
    begun: Instant,
    lines: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<(Counted, String), u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counted {
    Commands,
    /// By their kinds.
    Refusals,
    Faults,
    /// Advice of `health` that was followed, by the kinds of the findings.
    Advice,
    /// Advice that was tried, by the kinds of the findings and the commands.
    Tried,
}

impl Story {
    pub(super) fn new() -> Self {
        Self { begun: Instant::now(), lines: Mutex::default(), counts: Mutex::default() }
    }

    pub(crate) fn tell(&self, what: &str) {
        let line = format!("{:7.2} {what}", self.begun.elapsed().as_secs_f64());
        // Commands are indented. Without them, the output of a long run stays short.
        if !what.starts_with(' ') {
            step("faults", &line);
        }
        locked(&self.lines).push(line);
    }

    pub(crate) fn text(&self) -> String {
        locked(&self.lines).join("\n") + "\n"
    }

    pub(crate) fn count(&self, what: Counted, name: &str) {
        *locked(&self.counts).entry((what, name.into())).or_default() += 1;
    }

    pub(crate) fn counts(&self, what: Counted) -> BTreeMap<String, u64> {
        let counts = locked(&self.counts);
        counts
            .iter()
            .filter(|((of, _), _)| *of == what)
            .map(|((_, name), count)| (name.clone(), *count))
            .collect()
    }
}
