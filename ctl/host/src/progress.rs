//! Progress of a waiting command, on standard error: each new state is printed once, and a lasting state is repeated at
//! intervals.

use std::time::{Duration, Instant};

/// How often a state that lasts is printed again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The state that was printed last.
#[derive(Default)]
pub struct ProgressLine {
    text: String,
    /// When that state began, and when it was printed last.
    times: Option<(Instant, Instant)>,
}

impl ProgressLine {
    /// Prints `text` if it differs from the last state. An unchanged state is printed again every 30 s, with its age.
    pub fn tell(&mut self, text: &str) {
        if let Some(line) = self.line(text, Instant::now()) {
            crate::console::err(line);
        }
    }

    fn line(&mut self, text: &str, now: Instant) -> Option<String> {
        let times = if self.text == text { self.times.as_mut() } else { None };
        match times {
            Some((_, printed)) if now - *printed < REPEAT_INTERVAL => None,
            Some((since, printed)) => {
                *printed = now;
                Some(format!("no change for {} s: {text}", (now - *since).as_secs()))
            }
            None => {
                *self = Self { text: text.into(), times: Some((now, now)) };
                Some(text.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_lasts_is_printed_again_with_its_age() {
        let mut progress = ProgressLine::default();
        let start = Instant::now();
        let mut at = |seconds, text| progress.line(text, start + Duration::from_secs(seconds));
        assert_eq!([at(0, "a"), at(29, "a")], [Some("a".into()), None]);
        assert_eq!([at(31, "a"), at(60, "a")], [Some("no change for 31 s: a".into()), None]);
        assert_eq!(at(61, "a").unwrap(), "no change for 61 s: a");
        assert_eq!([at(62, "b"), at(91, "b")], [Some("b".into()), None]);
    }
}
