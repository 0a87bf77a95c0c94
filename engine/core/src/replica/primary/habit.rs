//! Recognises a client that flushes after each write, as a database does with its log.
//!
//! The primary makes such a client's write durable before the flush arrives, so that write and flush together take one
//! round trip to the other replicas. A wrong guess costs one durable write, and ends the guessing. No promise depends
//! on the guess.

/// How many flushes in a row must each have followed exactly one write.
const STREAK_MIN: u8 = 3;

/// The recent order of the clients' flushes and their writes without FUA.
#[derive(Debug, Default)]
pub(super) struct FlushHabit {
    /// The writes since the last flush.
    writes: u8,
    /// The flushes in a row that followed exactly one write.
    streak: u8,
}

impl FlushHabit {
    /// Notes a write. Returns true if a flush is likely to come before the next write.
    pub(super) fn write_starts(&mut self) -> bool {
        self.writes = self.writes.saturating_add(1);
        self.writes == 1 && self.streak >= STREAK_MIN
    }

    pub(super) fn flush_starts(&mut self) {
        self.streak = match std::mem::take(&mut self.writes) {
            0 => self.streak,
            1 => self.streak.saturating_add(1),
            _ => 0,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays writes (`w`) and flushes (`f`), and returns them with `W` for each write that a flush is expected after.
    fn guesses(requests: &str) -> String {
        let mut habit = FlushHabit::default();
        let play = |request| match request {
            'w' if habit.write_starts() => 'W',
            'f' => {
                habit.flush_starts();
                'f'
            }
            other => other,
        };
        requests.chars().map(play).collect()
    }

    #[test]
    fn a_flush_is_expected_after_three_lone_writes_and_until_two_writes_follow_each_other() {
        assert_eq!(guesses("wfwfwfwfwf"), "wfwfwfWfWf");
        assert_eq!(guesses("wfwffwfffwf"), "wfwffwfffWf");
        assert_eq!(guesses("wfwfwfwwwfwfwfwfwf"), "wfwfwfWwwfwfwfwfWf");
        assert!(!guesses(&"wwf".repeat(300)).contains('W'));
        assert_eq!(guesses(&format!("wfwfwf{}", "w".repeat(600))).matches('W').count(), 1);
    }
}
