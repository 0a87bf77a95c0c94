//! Limits how often one place in the code logs, whatever the text of its lines.

use std::time::{Duration, Instant};

/// Allows one line in each interval. The first line is allowed at once.
#[derive(Clone, Debug)]
pub struct Throttle {
    interval: Duration,
    logged: Option<Instant>,
}

impl Throttle {
    /// A throttle that has allowed no line yet.
    pub const fn new(interval: Duration) -> Self {
        Self { interval, logged: None }
    }

    /// Whether the caller may log a line. If so, the next interval begins.
    pub fn allows(&mut self) -> bool {
        self.allows_at(Instant::now())
    }

    fn allows_at(&mut self, now: Instant) -> bool {
        let is_due = self.logged.is_none_or(|at| now.duration_since(at) >= self.interval);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suppressed_line_does_not_delay_the_next_one() {
        let mut throttle = Throttle::new(Duration::from_secs(10));
        let start = Instant::now();
        let logged = (0..25).filter(|second| throttle.allows_at(start + Duration::from_secs(*second)));
        assert_eq!(logged.collect::<Vec<u64>>(), [0, 10, 20]);
    }
}
