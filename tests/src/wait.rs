//! Waiting for a condition of another process: polled, with a deadline and a text that says what was
//! waited for. Never sleeps blindly for a fixed time.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The pause between two looks, at first and in the end. A look costs the nodes time that the tests beside us lack.
const POLL: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(200));

/// Polls `look` until it yields a value.
///
/// # Errors
/// After `limit`, naming `what` and the last reason that `look` gave.
pub fn wait_for<T>(what: &str, limit: Duration, mut look: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + limit;
    let mut pause = POLL.0;
    loop {
        let reason = match look() {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        if Instant::now() >= deadline {
            bail!("waited {limit:?} for {what}; at last: {reason:#}");
        }
        std::thread::sleep(pause);
        pause = (pause * 5 / 4).min(POLL.1);
    }
}

/// Polls until `look` is true.
///
/// # Errors
/// After `limit`, naming `what`.
pub fn wait_until(what: &str, limit: Duration, mut look: impl FnMut() -> bool) -> Result<()> {
    wait_for(what, limit, || if look() { Ok(()) } else { bail!("not so") })
}

/// Waits until a listener has a connection, or for so short a time that its thread notices when it is to end.
pub(crate) fn wait_readable(listener: &impl AsFd) {
    let limit = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
    let _interrupted = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&limit));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_reason_is_told_after_the_deadline() {
        let mut seen = 0;
        let got = wait_for::<()>("a number", Duration::from_millis(120), || {
            seen += 1;
            bail!("look {seen}")
        });
        let text = format!("{:#}", got.unwrap_err());
        assert!(text.contains("a number") && text.contains("look "), "{text}");
        assert!(seen >= 2);
    }
}
