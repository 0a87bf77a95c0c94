//! Compact formatting of numbers for the overview.

pub use crate::time::span;

/// `7`, `0.5`, `1234`, `12.3k`, `1.2M`.
pub fn count(n: f32) -> String {
    match n {
        ..0.05 => "0".into(),
        ..0.95 => format!("{n:.1}"),
        ..9999.5 => format!("{n:.0}"),
        ..999_950.0 => format!("{:.1}k", n / 1e3),
        _ => format!("{:.1}M", n / 1e6),
    }
}

/// Microseconds as `0.08 ms`, `12 ms`, `1.5 s`.
pub fn latency(us: f32) -> String {
    match us {
        ..995.0 => format!("{:.2} ms", us / 1e3),
        ..9950.0 => format!("{:.1} ms", us / 1e3),
        ..999_500.0 => format!("{:.0} ms", us / 1e3),
        _ => format!("{:.1} s", us / 1e6),
    }
}

/// The time of day of a wall time in milliseconds, in UTC.
pub fn time_of_day(ms: u64) -> String {
    format!("{:02}:{:02}:{:02}", ms / 3_600_000 % 24, ms / 60_000 % 60, ms / 1000 % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_stay_short_at_the_edges_of_their_units() {
        assert_eq!([0.0, 0.5, 0.96, 9999.6, 999_999.0].map(count), ["0", "0.5", "1", "10.0k", "1.0M"]);
        assert_eq!([80.0, 999.0, 9999.0, 999_999.0].map(latency), ["0.08 ms", "1.0 ms", "10 ms", "1.0 s"]);
        assert_eq!([119, 120, 11_100, 172_800].map(span), ["119 s", "2 min", "3 h 5 min", "2 days"]);
        assert_eq!(time_of_day(1_767_225_599_999), "23:59:59");
    }
}
