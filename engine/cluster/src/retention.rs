//! Which snapshots or backups to keep, written as `24x1h,7x1d`.
//!
//! Each rule divides time into periods, in UTC. It keeps the first point of each of the newest periods *that have a
//! point*. So a point goes only when newer points take its place, never because of its age: an outage or a wrong clock
//! removes nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::refused::Refused;

/// The most rules in one retention.
const RULES_MAX: usize = 8;
/// The highest count of one rule.
const COUNT_MAX: u64 = 10_000;

const DAY: u64 = 86_400;
const WEEK: u64 = 7 * DAY;
/// The longest period, in seconds: ten years.
const PERIOD_MAX: u64 = 120 * 31 * DAY;

/// The units, longest first. The first name of each is the one that is printed.
const UNITS: [(Period, &[&str]); 7] = [
    (Period::Months(12), &["y", "yr", "yrs", "year", "years", "yearly"]),
    (Period::Months(1), &["mo", "mon", "month", "months", "monthly"]),
    (Period::Seconds(WEEK), &["w", "wk", "wks", "week", "weeks", "weekly"]),
    (Period::Seconds(DAY), &["d", "day", "days", "daily"]),
    (Period::Seconds(3600), &["h", "hr", "hrs", "hour", "hours", "hourly"]),
    (Period::Seconds(60), &["min", "m", "mins", "minute", "minutes"]),
    (Period::Seconds(1), &["s", "sec", "secs", "second", "seconds"]),
];

/// A length of time by which the calendar is divided. Days begin at midnight UTC, and weeks on Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Period {
    Seconds(u64),
    Months(u64),
}

impl Period {
    /// The longest that such a period lasts, in seconds.
    fn seconds(self) -> u64 {
        match self {
            Self::Seconds(seconds) => seconds,
            Self::Months(months) => months.saturating_mul(31 * DAY),
        }
    }

    /// The number of the period in which `time` lies.
    fn number(self, time: u64) -> u64 {
        match self {
            // 1970 began on a Thursday.
            Self::Seconds(seconds) if seconds % WEEK == 0 => time.saturating_add(3 * DAY) / seconds,
            Self::Seconds(seconds) => time / seconds,
            Self::Months(months) => month_of(time) / months,
        }
    }
}

/// The month in which `time` lies, counted from January 1970.
fn month_of(time: u64) -> u64 {
    // The calendar repeats after 400 years.
    const CYCLE_DAYS: u64 = 146_097;
    let mut month = 0;
    let mut days = time / DAY % CYCLE_DAYS;
    loop {
        let year = 1970 + month / 12;
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let length = match month % 12 {
            1 => 28 + u64::from(is_leap),
            3 | 5 | 8 | 10 => 30,
            _ => 31,
        };
        if days < length {
            return time / DAY / CYCLE_DAYS * 4800 + month;
        }
        month += 1;
        days -= length;
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = UNITS.iter().find_map(|(unit, names)| match (*self, *unit) {
            (Self::Seconds(all), Self::Seconds(one)) | (Self::Months(all), Self::Months(one)) => {
                (all % one == 0).then(|| (all / one, names[0]))
            }
            _ => None,
        });
        whole.map_or(Ok(()), |(length, unit)| write!(f, "{length}{unit}"))
    }
}

/// Rules such as `24x1h,7x1d`: one point for each of 24 hours, and one for each of 7 days.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Retention {
    /// Count and period of each rule, the shortest period first. Never empty.
    rules: Vec<(usize, Period)>,
}

impl Retention {
    /// Reads rules, or `all`, which keeps everything.
    ///
    /// # Errors
    /// The text is neither.
    pub fn parse_or_all(text: &str) -> Result<Option<Self>, <Self as FromStr>::Err> {
        if text.trim().eq_ignore_ascii_case("all") { Ok(None) } else { text.parse().map(Some) }
    }

    /// For each of `times`, in any order, whether its point is kept. Times are seconds since 1970.
    ///
    /// The newest point is always kept; of equal times, the later in the list is the newer. Points after `now` come
    /// from a wrong clock, or `now` does. They are kept, and take no other point's place.
    #[must_use]
    pub fn keeps(&self, times: &[u64], now: u64) -> Vec<bool> {
        let mut kept: Vec<bool> = times.iter().map(|time| *time > now).collect();
        let mut past: Vec<usize> = (0..times.len()).filter(|at| !kept[*at]).collect();
        past.sort_by_key(|at| times[*at]);
        for (count, period) in &self.rules {
            let mut firsts = BTreeMap::new();
            for at in &past {
                firsts.entry(period.number(times[*at])).or_insert(*at);
            }
            firsts.into_values().rev().take(*count).for_each(|at| kept[at] = true);
        }
        if let Some(newest) = past.last() {
            kept[*newest] = true;
        }
        kept
    }

    /// The most points up to `now` that [`Self::keeps`] keeps.
    #[must_use]
    pub fn kept_max(&self) -> usize {
        self.rules.iter().map(|(count, _)| count).sum::<usize>() + 1
    }

    /// The shortest period, in seconds; a month counts as 31 days. A schedule takes one snapshot in each such period.
    #[must_use]
    pub fn interval(&self) -> u64 {
        self.rules[0].1.seconds()
    }

    /// The shortest period as text, such as `1h`.
    #[must_use]
    pub fn interval_text(&self) -> String {
        self.rules[0].1.to_string()
    }

    /// The beginning of the shortest period in which `time` lies.
    #[must_use]
    pub fn period_start(&self, time: u64) -> u64 {
        let period = self.rules[0].1;
        let mut first = time.saturating_sub(period.seconds());
        let mut last = time;
        while first < last {
            let middle = first.midpoint(last);
            if period.number(middle) < period.number(time) { first = middle + 1 } else { last = middle }
        }
        first
    }
}

/// Cuts the characters that `is` accepts off the front of `rest`, and the blanks after them.
fn take<'a>(rest: &mut &'a str, is: impl Fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !is(c)).unwrap_or(rest.len()));
    *rest = after.trim_start();
    taken
}

/// Reads one rule from the front of `rest`: its count, its period, and its unit as written.
fn take_rule<'a>(rest: &mut &'a str) -> Option<(u64, Period, &'a str)> {
    // Digits fail to parse only if they are too many.
    let number = |digits: &str| (!digits.is_empty()).then(|| digits.parse().unwrap_or(u64::MAX));
    let count = number(take(rest, |c| c.is_ascii_digit()))?;
    if take(rest, |c| matches!(c, 'x' | 'X' | '*')).len() != 1 {
        return None;
    }
    let length = number(take(rest, |c| c.is_ascii_digit())).unwrap_or(1);
    let unit = take(rest, char::is_alphabetic);
    let period = match UNITS.iter().find(|(_, names)| names.contains(&&*unit.to_lowercase()))?.0 {
        Period::Seconds(one) => Period::Seconds(length.saturating_mul(one)),
        Period::Months(one) => Period::Months(length.saturating_mul(one)),
    };
    take(rest, |c| c == ',');
    Some((count, period, unit))
}

/// True if a rule whose unit is `m` can as well be read as months.
///
/// It can after a rule of days, as in `7x1d,12x5m`. It can also if its period divides a year, as in `12x1m,4x1w`. But
/// the unit is minutes if the rules after it grow from there, or if its span is whole half hours, as in `60x1m`, or
/// would exceed ten years.
fn may_mean_months(count: u64, minutes: Period, earlier: &[(usize, Period)], mut rest: &str) -> bool {
    let is_short = |period: Period| period.seconds() < DAY;
    if !earlier.iter().all(|(_, period)| is_short(*period)) {
        return true;
    }
    let length = minutes.seconds() / 60;
    let later = Vec::from_iter(std::iter::from_fn(|| Some(take_rule(&mut rest)?.1)));
    let leads_up = match later[..] {
        [next, ..] if is_short(next) => true,
        [next, after, ..] => next.seconds() < after.seconds(),
        _ => false,
    };
    let span = count * length;
    let is_for_calendar = span <= 10 * 12 && !span.is_multiple_of(30);
    12_u64.is_multiple_of(length) && is_for_calendar && !leads_up
}

impl FromStr for Retention {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        let mut rest = text.trim();
        let mut rules: Vec<(usize, Period)> = Vec::new();
        while !rest.is_empty() || rules.is_empty() {
            let form =
                "write each rule as COUNTxPERIOD, as in 24x1h,7x1d; the units are s, min, h, d, w, mo and y";
            let (count, period, unit) = take_rule(&mut rest).ok_or_else(|| Refused::Invalid(form.into()))?;
            if !(1..=COUNT_MAX).contains(&count) {
                return Err(Refused::Invalid(format!("the count of a rule is 1 to {COUNT_MAX}")));
            }
            if !(1..=PERIOD_MAX).contains(&period.seconds()) {
                return Err(Refused::Invalid("the period of a rule is 1 second to 10 years".into()));
            }
            if unit == "M" || unit == "m" && may_mean_months(count, period, &rules, rest) {
                return Err(Refused::Invalid(format!(
                    "the unit {unit} is unclear here; write min for minutes, or mo for months"
                )));
            }
            if rules.iter().any(|(_, earlier)| *earlier == period) {
                return Err(Refused::Invalid(format!("two rules have the period {period}; leave one out")));
            }
            if rules.len() == RULES_MAX {
                return Err(Refused::Invalid(format!("a retention has at most {RULES_MAX} rules")));
            }
            rules.push((count as usize, period));
        }
        rules.sort_by_key(|(_, period)| period.seconds());
        Ok(Self { rules })
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules: Vec<_> = self.rules.iter().map(|(count, period)| format!("{count}x{period}")).collect();
        f.write_str(&rules.join(","))
    }
}

impl TryFrom<String> for Retention {
    type Error = Refused;

    fn try_from(text: String) -> Result<Self, Refused> {
        text.parse()
    }
}

impl From<Retention> for String {
    fn from(retention: Retention) -> Self {
        retention.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3600;
    /// Monday, 1 January 2024, 00:00 UTC.
    const MONDAY: u64 = 1_704_067_200;

    fn read(text: &str) -> Retention {
        text.parse().unwrap()
    }

    fn kept(retention: &Retention, times: &[u64], now: u64) -> Vec<u64> {
        times.iter().zip(retention.keeps(times, now)).filter(|(_, is)| *is).map(|(time, _)| *time).collect()
    }

    #[test]
    fn ordinary_spellings_are_read() {
        for (text, printed) in [
            ("24x1h,7x1d", "24x1h,7x1d"),
            (" 7 X 1 Day, 24xhourly ,", "24x1h,7x1d"),
            ("4x1w 12x1mo 2*10y", "4x1w,12x1mo,2x10y"),
            ("6x10min", "6x10min"),
            ("60x1m", "60x1min"),
            ("30x1m,7x1d", "30x1min,7x1d"),
            ("20x3m", "20x3min"),
            ("1000x1m", "1000x1min"),
            ("10x1m,7x1d,4x1w", "10x1min,7x1d,4x1w"),
            ("6x10m,2x24h", "6x10min,2x1d"),
            ("60x1m,24x1H,12x1MO", "60x1min,24x1h,12x1mo"),
            ("3x90s,4x7d,1x12months", "3x90s,4x1w,1x1y"),
        ] {
            assert_eq!(read(text).to_string(), printed);
        }
    }

    #[test]
    fn a_wrong_retention_is_refused_with_the_reason() {
        for (text, why) in [
            ("", "COUNTxPERIOD"),
            ("7", "COUNTxPERIOD"),
            ("7d", "COUNTxPERIOD"),
            ("7x1", "COUNTxPERIOD"),
            ("7x1.5h", "COUNTxPERIOD"),
            ("7x1d,x", "COUNTxPERIOD"),
            ("0x1d", "1 to 10000"),
            ("99999999999999999999x1d", "1 to 10000"),
            ("7x0d", "1 second to 10 years"),
            ("7x11y", "1 second to 10 years"),
            ("7x99999999999999999999w", "1 second to 10 years"),
            ("7x1d,12x1m", "mo for months"),
            ("12x1m,4x1w,7x1d", "mo for months"),
            ("7x1d,60x1m", "mo for months"),
            ("36x1m", "mo for months"),
            ("4x3m", "mo for months"),
            ("12x1M", "mo for months"),
            ("6x10M,24x1h", "mo for months"),
            ("7x1d,3x24h", "two rules have the period 1d"),
            ("1x1s,1x2s,1x3s,1x4s,1x5s,1x6s,1x7s,1x8s,1x9s", "at most 8"),
        ] {
            assert!(
                text.parse::<Retention>().is_err_and(|refused| refused.to_string().contains(why)),
                "{text}"
            );
        }
    }

    #[test]
    fn the_first_point_of_each_period_and_the_newest_are_kept() {
        // Times are hours since MONDAY. 2024 is a leap year, so March begins at hour 1440.
        let table: [(&str, &[u64], u64, &[u64]); 8] = [
            ("3x1h", &[], 9, &[]),
            ("3x1h", &[1, 2, 3, 4, 5], 5, &[3, 4, 5]),
            ("2x1h,2x1d", &[0, 1, 24, 25, 48, 49, 50, 51], 51, &[24, 48, 50, 51]),
            ("2x1d", &[50, 2, 26, 30, 49], 50, &[50, 26, 49]),
            ("2x1w", &[0, 167, 168, 169, 170], 170, &[0, 168, 170]),
            ("2x1mo", &[743, 744, 1439, 1440, 1441], 1441, &[744, 1440, 1441]),
            // A long outage.
            ("3x1h", &[1, 2, 3, 9000], 90_000, &[2, 3, 9000]),
            // A clock that was ahead.
            ("2x1h", &[1, 2, 9000, 9001, 3], 3, &[2, 9000, 9001, 3]),
        ];
        let times = |hours: &[u64]| hours.iter().map(|hour| MONDAY + hour * HOUR).collect::<Vec<_>>();
        for (text, hours, now, expected) in table {
            assert_eq!(kept(&read(text), &times(hours), MONDAY + now * HOUR), times(expected), "{text}");
        }
        assert_eq!(read("1x1d").keeps(&[5, 5, 5], 5), [true, false, true]);
    }

    #[test]
    fn a_period_begins_with_the_calendar() {
        // Friday, 16 February 2024, 10:17:05.
        let time = MONDAY + 46 * DAY + 10 * HOUR + 1025;
        for (text, start) in [
            ("1x1s", time),
            ("1x1d,1x15min", time - 125),
            ("1x1d", MONDAY + 46 * DAY),
            ("1x1w", MONDAY + 42 * DAY),
            ("1x1mo", MONDAY + 31 * DAY),
            ("1x1y", MONDAY),
        ] {
            assert_eq!([time, start].map(|time| read(text).period_start(time)), [start; 2], "{text}");
        }
    }

    #[test]
    fn months_follow_the_calendar() {
        // The first seconds of March 2000, March 2100 and January 2400.
        for (time, month) in [(951_868_800, 362), (4_107_542_400, 1562), (13_569_465_600, 5160)] {
            assert_eq!([month_of(time - 1), month_of(time)], [month - 1, month]);
        }
    }

    proptest! {
        #[test]
        fn what_is_read_is_printed_so_that_it_reads_the_same(
            text in "([0-9]{0,3} ?[x*]? ?[0-9]{0,3}(s|m|min|h|d|w|mo|y|.)[, ]?){0,4}",
        ) {
            if let Ok(retention) = text.parse::<Retention>() {
                prop_assert_eq!(read(&retention.to_string()), retention);
            }
        }

        #[test]
        fn pruning_after_each_point_keeps_what_pruning_once_keeps(
            counts in (1..6usize, 1..6usize, 1..4usize),
            gaps in prop::collection::vec(prop_oneof![9 => 1..2 * HOUR, 1 => 1..20 * DAY], 1..60),
        ) {
            let retention = read(&format!("{}x1h,{}x1d,{}x1w", counts.0, counts.1, counts.2));
            let mut all = Vec::new();
            let mut left = Vec::new();
            let mut now = MONDAY;
            for gap in gaps {
                now += gap;
                all.push(now);
                left.push(now);
                let before = left.len();
                left = kept(&retention, &left, now);
                prop_assert!(left.len() <= retention.kept_max() && left.last() == Some(&now));
                // One new point displaces at most one point of each rule, and the point that was newest.
                prop_assert!(before - left.len() <= 4);
            }
            prop_assert_eq!(&kept(&retention, &all, now), &left);
            prop_assert_eq!(&kept(&retention, &left, u64::MAX), &left);
            prop_assert_eq!(&kept(&retention, &all, 0), &all);
        }
    }
}
