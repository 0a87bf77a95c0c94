//! Repeats a request while its refusal is temporary.

use std::time::{Duration, Instant};

use crate::Refusal;

/// The shortest and the longest pause between two tries. In between, the pause is a tenth of the time so far.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// Repeats `attempt` until the `deadline`, while its refusal [is temporary](Refusal::is_temporary). The attempt must be
/// safe to repeat, because a refusal may leave open whether it has taken effect.
///
/// # Errors
/// The last refusal.
pub fn until<T>(deadline: Instant, attempt: impl FnMut() -> Result<T, Refusal>) -> Result<T, Refusal> {
    as_long_as(|_| Instant::now() < deadline, attempt)
}

/// As [`until`], but `goes_on` hears of each temporary refusal, and decides whether there is another try.
///
/// # Errors
/// The last refusal.
pub fn as_long_as<T>(
    mut goes_on: impl FnMut(&Refusal) -> bool,
    mut attempt: impl FnMut() -> Result<T, Refusal>,
) -> Result<T, Refusal> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(refusal) if refusal.is_temporary() && goes_on(&refusal) => {}
            result => return result,
        }
        std::thread::sleep((begun.elapsed() / 10).clamp(RETRY_INTERVAL.0, RETRY_INTERVAL.1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RefusalKind::{self, InUse, NoQuorum, Overtaken};

    /// The result of attempts that are refused with these kinds, and then succeed.
    fn after(kinds: &[RefusalKind], limit: Duration) -> Result<(), RefusalKind> {
        let mut left = kinds.iter();
        let attempt = || left.next().map_or(Ok(()), |kind| Err(kind.with("no")));
        until(Instant::now() + limit, attempt).map_err(|refusal| refusal.kind)
    }

    #[test]
    fn only_a_temporary_refusal_is_outlasted_and_only_until_the_deadline() {
        let long = Duration::from_secs(600);
        assert_eq!(after(&[NoQuorum, Overtaken], long), Ok(()));
        assert_eq!(after(&[NoQuorum, InUse], long), Err(InUse));
        assert_eq!(after(&[NoQuorum], Duration::ZERO), Err(NoQuorum));
    }
}
