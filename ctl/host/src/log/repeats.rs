//! Suppresses repeats of a warning, so that they do not drown the other lines during an incident.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// How many times the same line is logged before repeats are suppressed.
const UNSUPPRESSED_MAX: u64 = 5;
/// The interval between logged repeats once suppression has begun: its initial value, and the maximum that doubling
/// reaches.
const REPEAT_INTERVAL: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));
/// A line that has not occurred for this time counts as new again.
const FORGET_TIMEOUT: Duration = Duration::from_secs(600);
/// Most distinct lines tracked at once. A further line clears the table, so no line is suppressed wrongly.
const LINES_MAX: usize = 4096;

struct Seen {
    count: u64,
    held_back: u64,
    last: Instant,
    logged: Instant,
    pause: Duration,
}

/// The recently logged lines, by hash.
#[derive(Default)]
pub(super) struct Repeats {
    hasher: RandomState,
    seen: HashMap<u64, Seen>,
}

impl Repeats {
    /// `None` if the line is to be suppressed. Otherwise the number of repeats suppressed since it was last logged.
    pub(super) fn admit(&mut self, line: &str, now: Instant) -> Option<u64> {
        let key = self.hasher.hash_one(line);
        if self.seen.len() >= LINES_MAX && !self.seen.contains_key(&key) {
            self.seen.clear();
        }
        let new = |held_back| Seen { count: 0, held_back, last: now, logged: now, pause: REPEAT_INTERVAL.0 };
        let seen = self.seen.entry(key).or_insert_with(|| new(0));
        if now.duration_since(seen.last) >= FORGET_TIMEOUT {
            *seen = new(seen.held_back);
        }
        seen.count += 1;
        seen.last = now;
        if seen.count > UNSUPPRESSED_MAX {
            if now.duration_since(seen.logged) < seen.pause {
                seen.held_back += 1;
                return None;
            }
            seen.pause = (seen.pause * 2).min(REPEAT_INTERVAL.1);
        }
        seen.logged = now;
        Some(std::mem::take(&mut seen.held_back))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_every_second_is_logged_ever_more_seldom_and_each_time_is_counted() {
        let mut repeats = Repeats::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let logged: Vec<(u64, u64)> =
            (0..8000).filter_map(|second| Some((second, repeats.admit("full", at(second))?))).collect();
        let seconds: Vec<u64> = logged.iter().map(|(second, _)| *second).collect();
        assert_eq!(seconds, [0, 1, 2, 3, 4, 64, 184, 424, 904, 1864, 3784, 7384]);
        assert_eq!(logged.iter().map(|(_, held_back)| held_back + 1).sum::<u64>(), 7385);
        assert_eq!(repeats.admit("another", at(8000)), Some(0));
        assert_eq!(repeats.admit("full", at(8600)), Some(615), "after a quiet time it is news");
        assert_eq!(repeats.admit("full", at(8601)), Some(0));
    }

    #[test]
    fn memory_is_bounded() {
        let mut repeats = Repeats::default();
        let now = Instant::now();
        assert!((0..3 * LINES_MAX).all(|n| repeats.admit(&n.to_string(), now) == Some(0)));
        assert!(repeats.seen.len() <= LINES_MAX);
    }
}
