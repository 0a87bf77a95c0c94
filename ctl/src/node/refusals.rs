//! Who was turned away, and why: a counter for each reason, and a log that nobody can fill.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Shortest time between two lines about one reason.
const PAUSE: Duration = Duration::from_secs(10);

/// See the module's head.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<&'static str, Counter>>);

#[derive(Debug, Default)]
struct Counter {
    count: u64,
    logged: Option<Instant>,
}

impl Refusals {
    /// Counts a refusal, and logs it unless one for that reason was logged just now. docs/security.md lists the
    /// reasons.
    pub fn note(&self, reason: &'static str, text: impl Display) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let counter = all.entry(reason).or_default();
        counter.count += 1;
        if counter.logged.is_none_or(|at| at.elapsed() >= PAUSE) {
            counter.logged = Some(Instant::now());
            tracing::warn!(reason, count = counter.count, "refused {text}");
        }
    }

    /// How many there were since the start, by reason.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().map(|(reason, counter)| ((*reason).to_owned(), counter.count)).collect()
    }
}
