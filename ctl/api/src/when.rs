//! Times as people name them: `yesterday`, `2026-03-01 02:00`, `2h ago`.

use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::Refusal;
use crate::time::with_unit;
use crate::verify::date;

const DAY: i64 = 86_400;

/// Seconds since 1970.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// A time such as `2026-03-01 02:00:03 UTC`, which [`Until`] reads again.
pub fn shown(time: u64) -> String {
    date(time).replace('T', " ").replace('Z', " UTC")
}

/// The last second of the day, minute or second that a text names. So `02:00` includes a backup of 02:00:03.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Until(pub u64);

impl FromStr for Until {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        // The file of a backup stands for its time.
        let text =
            text.trim().strip_suffix(".qcow2").and_then(|file| file.rsplit('@').next()).unwrap_or(text);
        with_unit(text.trim().trim_end_matches("ago"))?;
        parse(text, now()).map(Self).ok_or_else(|| {
            Refusal::invalid(
                "give a time such as yesterday, 2026-03-01, '2026-03-01 02:00' or '2h ago'. It is in UTC, unless it \
                 ends with an offset such as +01:00",
            )
        })
    }
}

/// The second that a text such as [`shown`] names; `None` for a whole minute or day, or an age.
pub fn second(text: &str) -> Option<u64> {
    let clock = split_zone(&text.trim().to_ascii_lowercase())?.0.matches([':', '-']).count();
    if clock == 4 { parse(text, now()) } else { None }
}

/// Reads a time of day such as `02:00` or `2:00 +01:00`, as the seconds since midnight UTC.
///
/// # Errors
/// The text is no such time.
pub fn parse_time_of_day(text: &str) -> Result<u64, Refusal> {
    let lower = text.trim().to_ascii_lowercase();
    let (clock, offset) = split_zone(&lower).filter(|(clock, _)| clock.contains(':')).unzip();
    let time =
        clock.and_then(last_second).zip(offset).map(|(time, offset)| (time - offset).rem_euclid(DAY) as u64);
    let advice =
        "give a time of day such as 02:00. It is in UTC, unless it ends with an offset such as +01:00";
    time.map(|time| time / 60 * 60).ok_or_else(|| Refusal::invalid(advice))
}

fn parse(text: &str, now: u64) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    if ["now", "latest"].contains(&text.as_str()) {
        return Some(now);
    }
    if let Ok(Some(age)) = with_unit(text.strip_suffix("ago").unwrap_or(&text)) {
        return now.checked_sub(age.as_secs());
    }
    let (text, offset) = split_zone(&text)?;
    let today = (i64::try_from(now).ok()? + offset).div_euclid(DAY) * DAY;
    let (day, clock) = if let Some(clock) = text.strip_prefix("yesterday") {
        (today - DAY, clock)
    } else if let Some(clock) = text.strip_prefix("today") {
        (today, clock)
    } else if text.split([' ', 't']).next()?.contains(':') {
        (today, text)
    } else {
        let (day, clock) = text.split_once([' ', 't', '_']).unwrap_or((text, ""));
        (midnight(day)?, clock)
    };
    u64::try_from(day + last_second(clock.trim().trim_start_matches("at").trim())? - offset).ok()
}

/// Takes `z`, `utc` or an offset such as `+01:00` off the end, and returns the offset in seconds.
fn split_zone(text: &str) -> Option<(&str, i64)> {
    fn without_utc(text: &str) -> &str {
        ["utc", "gmt", "z"].iter().find_map(|zone| text.strip_suffix(zone)).unwrap_or(text).trim_end()
    }
    if without_utc(text) != text {
        return Some((without_utc(text), 0));
    }
    // A minus sign begins an offset only where it cannot be part of the date.
    let is_sign = |at: &usize| text[*at..].starts_with('+') || text[..*at].contains([':', ' ']);
    let Some(at) = text.rfind(['+', '-']).filter(is_sign) else { return Some((text, 0)) };
    let digits = &text[at + 1..];
    let parts = match digits.split_once(':') {
        None if digits.len() == 4 => digits.split_at_checked(2),
        parts => parts,
    };
    let (hours, minutes) = parts.unwrap_or((digits, "0"));
    let offset = number(hours, 14)? * 3600 + number(minutes, 59)? * 60;
    Some((without_utc(text[..at].trim_end()), if text[at..].starts_with('-') { -offset } else { offset }))
}

fn number(text: &str, most: u16) -> Option<i64> {
    text.parse::<u16>().ok().filter(|number| *number <= most).map(i64::from)
}

/// The start of a day such as `2026-03-01`.
fn midnight(day: &str) -> Option<i64> {
    let [year, month, day] = Vec::from_iter(day.split(['-', '/']))[..] else { return None };
    let year = number(year, 9999)?;
    let month = number(month, 12)?;
    let day = number(day, 31)?;
    let time = humantime::parse_rfc3339(&format!("{year:04}-{month:02}-{day:02}T00:00:00Z")).ok()?;
    i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()
}

/// The last second of a time of day. File names have `-` in place of `:`.
fn last_second(clock: &str) -> Option<i64> {
    let (hour, minute, second) = match Vec::from_iter(clock.split([':', '-']))[..] {
        [""] => ("23", "59", "59"),
        [hour, minute] => (hour, minute, "59"),
        [hour, minute, second] => (hour, minute, second.split('.').next()?),
        _ => return None,
    };
    Some(number(hour, 23)? * 3600 + number(minute, 59)? * 60 + number(second, 59)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_time_of_day_may_have_an_offset() {
        let read = ["2:00", "02:00:00 UTC", "00:30 +01:00", "22:00-05:00", "2", "24:00", ""]
            .map(|text| parse_time_of_day(text).ok());
        assert_eq!(read, [Some(7200), Some(7200), Some(84_600), Some(10_800), None, None, None]);
    }

    /// 2026-03-02 23:30:00 UTC.
    const NOW: u64 = 1_772_494_200;

    #[test]
    fn ordinary_spellings_name_the_end_of_their_day_or_minute() {
        for (text, expected) in [
            ("now", "2026-03-02 23:30:00"),
            ("2h ago", "2026-03-02 21:30:00"),
            ("2 Days ago", "2026-02-28 23:30:00"),
            ("Yesterday", "2026-03-01 23:59:59"),
            ("yesterday at 14:00", "2026-03-01 14:00:59"),
            ("yesterday +01:00", "2026-03-02 22:59:59"),
            ("today 2:00", "2026-03-02 02:00:59"),
            ("14:00", "2026-03-02 14:00:59"),
            ("14:00 UTC", "2026-03-02 14:00:59"),
            ("2026-03-01", "2026-03-01 23:59:59"),
            ("2026/3/1", "2026-03-01 23:59:59"),
            ("2026-03-01 02:00", "2026-03-01 02:00:59"),
            ("2026-03-01 02:00:03 UTC", "2026-03-01 02:00:03"),
            ("2026-03-01T02-00-03Z", "2026-03-01 02:00:03"),
            ("2026-03-01T02:00:03.25+01:00", "2026-03-01 01:00:03"),
            ("2026-03-01 02:00 -0530", "2026-03-01 07:30:59"),
            ("2026-03-01 02:00 UTC+2", "2026-03-01 00:00:59"),
        ] {
            assert_eq!(parse(text, NOW).map(shown), Some(format!("{expected} UTC")), "{text}");
        }
        for text in ["", "soon", "2", "2026-02-30", "01/03/26", "2026-03-01 25:00", "2026-03-01 02:00 CET"] {
            assert_eq!(parse(text, NOW), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_a_time_or_refused(text in "(yesterday|2026-03-01)?[-+:tz 0-9\u{e9}]{0,12}|.{0,12}") {
            let _no_panic = parse(&text, NOW);
        }

        #[test]
        fn a_time_that_is_shown_is_read_again(time in 0..NOW) {
            prop_assert_eq!(parse(&shown(time), NOW), Some(time));
        }
    }
}
