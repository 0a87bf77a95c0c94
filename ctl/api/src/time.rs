//! Lengths of time as people write them: `500ms`, `2s`, `1m 30s`. A bare number has the unit of its option.

use std::ops::RangeInclusive;
use std::time::Duration;

use blkrepl_cluster::plans::EVERY_S;
use blkrepl_cluster::state::TIMEOUT_MAX;

use crate::refusal::Refusal;

/// The last second of the year 9999, counted from 1970. humantime cannot format a later date.
pub(crate) const DATE_SECONDS_MAX: u64 = 253_402_300_799;

/// The length of a month as a period: 30.44 days.
const MONTH_S: u64 = 2_630_016;

/// Reads a time that has a unit. `None` if the text is no such time. Capitals make no difference.
///
/// # Errors
/// The unit is `M`, which people write for minutes and for months.
pub fn with_unit(text: &str) -> Result<Option<Duration>, Refusal> {
    with_unit_up_to(text, Duration::MAX)
}

/// As [`with_unit`], for an option that takes no more than `longest`. `M` is minutes where months would exceed that.
fn with_unit_up_to(text: &str, longest: Duration) -> Result<Option<Duration>, Refusal> {
    let read = |text: &str| humantime::parse_duration(&with_months(&text.trim().to_lowercase())).ok();
    let time = read(text);
    if time.is_some() && text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        let minutes = text.trim().replace('M', "min");
        let months = text.trim().replace('M', "months");
        if read(&months).is_none_or(|months| months <= longest) {
            return Err(Refusal::invalid(format!(
                "M may mean minutes or months; write {minutes} or {months}"
            )));
        }
    }
    Ok(time)
}

/// Spells out the short units for months that a retention takes, since humantime lacks them.
fn with_months(text: &str) -> String {
    let is_no_letter = |c: char| !c.is_alphabetic();
    let spelled = |piece: &str| match piece.trim_end_matches(is_no_letter) {
        unit @ ("mo" | "mon") => piece.replacen(unit, "months", 1),
        _ => piece.to_owned(),
    };
    text.split_inclusive(is_no_letter).map(spelled).collect()
}

/// As [`with_unit`], but a bare number is seconds, and may have a fraction. `M` is minutes where months would exceed
/// `longest`. The caller checks that bound.
///
/// # Errors
/// As [`with_unit`].
pub fn parse_time(text: &str, longest: Duration) -> Result<Option<Duration>, Refusal> {
    let seconds = text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    Ok(seconds.or(with_unit_up_to(text, longest)?))
}

/// The parser of an option that needs a unit, because a bare number may be meant as days. Drops fractions of a second,
/// but gives 0 only for no time at all, which turns some options off.
///
/// # Errors
/// The text is no time with a unit.
pub fn parse_period(text: &str) -> Result<u64, Refusal> {
    with_unit(text)?.map(whole_seconds).ok_or_else(needs_unit)
}

fn whole_seconds(time: Duration) -> u64 {
    if time.is_zero() { 0 } else { time.as_secs().max(1) }
}

/// The parser of the time between two backups or two passes of a mirror, in seconds. The caller checks the range.
///
/// # Errors
/// The text is no time, or a number without a unit that is below `bare_min`, and so may be meant as hours or days.
pub fn parse_interval(text: &str, bare_min: u64) -> Result<u64, Refusal> {
    match text.trim().parse() {
        Ok(seconds) if seconds >= bare_min => Ok(seconds),
        _ => with_unit_up_to(text, Duration::from_secs(*EVERY_S.end()))?
            .map(whole_seconds)
            .ok_or_else(needs_unit),
    }
}

/// [`parse_interval`] as the parser of an option, with the range that a plan and a mirror allow.
pub fn interval(bare_min: u64) -> impl Fn(&str) -> Result<u64, Refusal> + Clone {
    move |text| match parse_interval(text, bare_min)? {
        seconds if EVERY_S.contains(&seconds) => Ok(seconds),
        _ => Err(Refusal::invalid(ask_for_time(&EVERY_S))),
    }
}

/// What to say about a time that lies outside this range of seconds.
pub(crate) fn ask_for_time(range: &RangeInclusive<u64>) -> String {
    format!("give a time from {} to {}", exact_span(*range.start()), exact_span(*range.end()))
}

fn needs_unit() -> Refusal {
    Refusal::invalid("give a time with a unit, such as 10m, 24h or 90d")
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

/// Seconds in the largest unit that needs no rounding, as an option takes them: `90s`, `15min`, `7d`.
pub fn exact_span(seconds: u64) -> String {
    if seconds > 0 && seconds.is_multiple_of(MONTH_S) {
        // Earlier releases do not read `mo`.
        return format!("{}month{}", seconds / MONTH_S, if seconds == MONTH_S { "" } else { "s" });
    }
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

fn count(text: &str, unit: Duration, name: &str, range: &RangeInclusive<u64>) -> Result<u64, Refusal> {
    let whole = |time: Duration| {
        let time = time.as_nanos();
        let unit = unit.as_nanos();
        if time.is_multiple_of(unit) { u64::try_from(time / unit).ok() } else { None }
    };
    // A range without a real end is that of a timeout or an interval, which the cluster limits.
    let end = u32::try_from(*range.end()).ok().filter(|end| *end < u32::MAX);
    let longest = end.map_or(TIMEOUT_MAX, |end| unit * end);
    let count = text.trim().parse().ok().or(with_unit_up_to(text, longest)?.and_then(whole));
    let count = count.ok_or_else(|| {
        Refusal::invalid(format!("give a whole number of {name}, or a time such as 2s or 1m30s"))
    })?;
    if !range.contains(&count) {
        return Err(Refusal::invalid(format!("give {} to {} {name}", range.start(), range.end())));
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_has_the_unit_of_its_option() {
        let ms = millis(1..=200_000);
        let s = seconds(1..=200);
        assert_eq!([ms("120"), s("120")], [Ok(120), Ok(120)]);
        for text in ["120s", "2m", "2MIN", "2 min", "1m 60s", "120000ms", " 120s "] {
            assert_eq!([ms(text), s(text)], [Ok(120_000), Ok(120)], "{text}");
            assert_eq!(parse_time(text, Duration::MAX), Ok(Some(Duration::from_secs(120))), "{text}");
            assert_eq!(parse_period(text), Ok(120), "{text}");
        }
        assert_eq!([ms("1.5s"), ms("+7")], [Ok(1500), Ok(7)]);
    }

    #[test]
    fn a_capital_m_is_refused_with_both_of_its_meanings() {
        let refusals = [seconds(1..=100_000_000)("30M"), parse_period(" 30M")];
        for refusal in
            refusals.map(Result::unwrap_err).into_iter().chain(parse_time("30M", Duration::MAX).err())
        {
            assert_eq!(refusal.text, "M may mean minutes or months; write 30min or 30months");
        }
        assert_eq!(["30min", "1months"].map(parse_period), [Ok(1800), Ok(2_630_016)]);
        assert!(parse_period("30").is_err() && parse_time("1H30M", Duration::MAX).is_err());
    }

    #[test]
    fn a_capital_m_is_minutes_where_the_option_takes_no_such_months() {
        let up_to_a_year = seconds(1..=366 * 86_400);
        assert_eq!([up_to_a_year("30M"), up_to_a_year("1H30M")], [Ok(1800), Ok(5400)]);
        assert!(up_to_a_year("6M").is_err());
        assert_eq!(millis(0..=u64::MAX)("2M"), Ok(120_000));
        assert_eq!(parse_time("2M", TIMEOUT_MAX), Ok(Some(Duration::from_secs(120))));
    }

    #[test]
    fn months_are_written_as_in_a_retention_and_shown_as_months() {
        for text in ["2mo", "2 MO", "2mon", "2months", "1mo 1mo"] {
            assert_eq!(parse_period(text), Ok(2 * MONTH_S), "{text}");
        }
        assert_eq!([MONTH_S, 3 * MONTH_S].map(exact_span), ["1month", "3months"]);
        assert_eq!(parse_period(&exact_span(MONTH_S)), Ok(MONTH_S));
    }

    #[test]
    fn an_interval_takes_no_small_number_without_a_unit_and_is_never_rounded_to_nothing() {
        let read = |text| parse_interval(text, 60).ok();
        assert_eq!(["3600", "30M", "7s", "500ms"].map(read), [3600, 1800, 7, 1].map(Some));
        assert_eq!(["7", "6M", "soon"].map(read), [None; 3]);
        assert_eq!(["500ms", "0s"].map(parse_period), [Ok(1), Ok(0)]);
        assert_eq!(["7", "366d"].map(interval(1)), [Ok(7), Ok(366 * 86_400)]);
        for text in ["0s", "367d"] {
            assert_eq!(interval(1)(text), Err(Refusal::invalid("give a time from 1s to 366d")));
        }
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
