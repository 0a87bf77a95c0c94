//! Counts refused connections by reason, and logs them at a limited rate so that they cannot fill the log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Mutex;
use std::time::Duration;

use blkrepl_host::log::Throttle;
use blkrepl_host::sync::lock;

/// Shortest time between two lines about one reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A counter of refusals for each reason.
#[derive(Debug, Default)]
pub struct RefusalCounts(Mutex<BTreeMap<&'static str, Counter>>);

#[derive(Debug)]
struct Counter {
    count: u64,
    log: Throttle,
}

impl RefusalCounts {
    /// Counts a refusal, and logs it unless one for that reason was logged just now. docs/how-to/security.md lists the
    /// reasons.
    pub fn note(&self, reason: &'static str, text: impl Display) {
        let mut all = lock(&self.0);
        let counter = all.entry(reason).or_insert(Counter { count: 0, log: Throttle::new(LOG_INTERVAL) });
        counter.count += 1;
        if counter.log.allows() {
            tracing::warn!(reason, count = counter.count, "refused {text}");
        }
    }

    /// The number of refusals since the node started, by reason.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let all = lock(&self.0);
        all.iter().map(|(reason, counter)| ((*reason).to_owned(), counter.count)).collect()
    }
}
