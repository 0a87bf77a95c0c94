//! Lengths of time as people write them: `500ms`, `2s`, `1m 30s`. A bare number has the unit of its option.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::refusal::{Refusal, RefusalKind};

/// The last second of the year 9999, counted from 1970. humantime cannot format a later date.
pub(crate) const DATE_SECONDS_MAX: u64 = 253_402_300_799;

/// Reads a time. A bare number is seconds, and may have a fraction.
pub fn parse_time(text: &str) -> Option<Duration> {
    let seconds = text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.or_else(|| with_unit(text))
}

/// The parser of an option that counts whole milliseconds.
pub fn millis(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, Refusal> + Clone {
    move |text| count(text, Duration::from_millis(1), "milliseconds", &range)
}

/// The parser of an option that counts whole seconds.
pub fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, Refusal> + Clone {
    move |text| count(text, Duration::from_secs(1), "seconds", &range)
}

/// Seconds as `45 s`, `12 min`, `3 h 5 min`, `4 days`.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Units are read in lower case, so that `2M` is two minutes and not two months.
fn with_unit(text: &str) -> Option<Duration> {
    humantime::parse_duration(&text.trim().to_lowercase()).ok()
}

/// Parses a time with a unit, such as `10m`, and drops fractions of a second.
pub(crate) fn parse_whole_seconds(text: &str) -> Result<u64, humantime::DurationError> {
    humantime::parse_duration(text).map(|time| time.as_secs())
}

fn count(text: &str, unit: Duration, name: &str, range: &RangeInclusive<u64>) -> Result<u64, Refusal> {
    let whole = |time: Duration| {
        let (time, unit) = (time.as_nanos(), unit.as_nanos());
        u64::try_from(time / unit).ok().filter(|_| time % unit == 0)
    };
    let count = text.trim().parse().ok().or_else(|| whole(with_unit(text)?));
    let count = count.ok_or_else(|| {
        RefusalKind::Invalid.with(format!("give a whole number of {name}, or a time such as 2s or 1m30s"))
    })?;
    if !range.contains(&count) {
        return Err(RefusalKind::Invalid.with(format!("give {} to {} {name}", range.start(), range.end())));
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_has_the_unit_of_its_option() {
        let (ms, s) = (millis(1..=200_000), seconds(1..=200));
        assert_eq!([ms("120"), s("120")], [Ok(120), Ok(120)]);
        for text in ["120s", "2m", "2M", "2 min", "1m 60s", "120000ms", " 120s "] {
            assert_eq!([ms(text), s(text)], [Ok(120_000), Ok(120)], "{text}");
            assert_eq!(parse_time(text), Some(Duration::from_secs(120)), "{text}");
        }
        assert_eq!([ms("1.5s"), ms("+7")], [Ok(1500), Ok(7)]);
    }

    #[test]
    fn a_time_is_never_rounded_or_cut() {
        let s = seconds(1..=200);
        for text in ["1500ms", "1.5", "-1", "", "soon", "99999999999999999999999"] {
            assert!(s(text).unwrap_err().to_string().contains("whole number of seconds"), "{text}");
        }
        assert_eq!([s("0"), s("1h")].map(|refused| refused.unwrap_err().text), ["give 1 to 200 seconds"; 2]);
    }
}
