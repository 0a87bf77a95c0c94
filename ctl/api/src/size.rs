//! Sizes as people write them: `10GiB`, `10g`, `1.5 TB`, a number of bytes.
//!
//! One rule, that of `dd` and `truncate`: a unit with a `B` of its own counts in thousands (`KB`, `MB`, `GB`, `TB`),
//! every other one in steps of 1024 (`K`, `KiB`, `Ki`, ...). Capitals make no difference.

use crate::keywords::is_off;
use crate::refusal::Refusal;

/// Bytes with a binary unit and at most one digit after the point.
pub fn bytes(n: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let mut unit = 0;
    let mut scaled = n as f64 / 1024.0;
    // A value that would round to 1024 is shown in the next unit.
    while scaled >= 1023.95 && unit + 1 < UNITS.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    let text = format!("{scaled:.1}");
    format!("{} {}", text.strip_suffix(".0").unwrap_or(&text), UNITS[unit])
}

/// Reads a size in bytes; a fraction of a byte is rounded up.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn parse_size(text: &str) -> Result<u64, Refusal> {
    split(text).and_then(|(number, unit)| in_bytes(number, unit)).ok_or_else(|| {
        let mut allowed = format!(
            "'{text}' is not a size; use bytes or a number with KiB, MiB, GiB or TiB, such as 10GiB or 1.5TiB \
             (KB, MB, GB and TB count in thousands)"
        );
        if text.contains(',') {
            allowed += "; write the fraction with a point, and no commas between thousands";
        }
Refusal::invalid(allowed)
    })
}

/// Reads the size of a volume. A size with a unit is rounded up to whole blocks; a number of bytes is meant
/// to the byte, and stays as it is.
///
/// # Errors
/// As [`parse_size`].
pub fn parse_volume_size(text: &str) -> Result<u64, Refusal> {
    let size = parse_size(text)?;
    let exact = split(text).is_none_or(|(_, unit)| unit == 1);
    let blocks = u64::from(blkrepl_core::types::BLOCK_SIZE_DEFAULT);
    Ok(if exact { size } else { size.checked_next_multiple_of(blocks).unwrap_or(size) })
}

/// Splits a size into its number and the bytes per unit.
fn split(text: &str) -> Option<(&str, u64)> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let unit = unit.trim_start().to_ascii_lowercase();
    let (prefix, rest) = if unit.is_empty() { ("", "") } else { unit.split_at_checked(1)? };
    let step: u64 = match rest {
        "" | "i" | "ib" => 1024,
        "b" => 1000,
        _ => return None,
    };
    let power = match prefix {
        "" => 0,
        "b" if rest.is_empty() => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return None,
    };
    Some((number, step.pow(power)))
}

/// Converts the decimal `number` of units, each of `unit` bytes, to bytes without floating point. `None` if the number
/// is malformed or zero, or the result does not fit in 64 bits.
fn in_bytes(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = match number.split_once('.') {
        // Accept a fraction only with a unit larger than a byte, and with digits on both sides of the point.
        Some((whole, fraction)) if unit > 1 && !whole.is_empty() && !fraction.is_empty() => (whole, fraction),
        Some(_) => return None,
        None => (number, "0"),
    };
    let fraction = fraction.trim_end_matches('0');
    let digits = u32::try_from(fraction.len()).ok().filter(|digits| *digits <= 18)?;
    let tenths = if fraction.is_empty() { 0 } else { fraction.parse::<u128>().ok()? };
    let part = (tenths * u128::from(unit)).div_ceil(10u128.pow(digits));
    let bytes = u128::from(whole.parse::<u64>().ok()?) * u128::from(unit) + part;
    u64::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}

/// Reads a size in bytes, of `max` at most.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn parse_size_up_to(text: &str, max: u32, what: &str) -> Result<u32, Refusal> {
    let size = parse_size(text)?;
    u32::try_from(size)
        .ok()
        .filter(|size| *size <= max)
        .ok_or_else(|| Refusal::invalid(format!("{size} bytes are more than {what} may have; at most {max}")))
}

/// Reads a rate in bytes or bits per second, and returns bytes per second. `none` is 0.
///
/// # Errors
/// The text is no rate, or has a unit that people use for both bytes and bits.
pub fn parse_rate(text: &str) -> Result<u64, Refusal> {
    let lower = text.trim().to_ascii_lowercase();
    let text = text.trim();
    // For `tc`, these are bytes.
    if let Some(unit) = ["mbps", "gbps", "KBPS", "MBPS", "GBPS"].iter().find(|unit| text.ends_with(*unit)) {
        let number = &text[..text.len() - unit.len()];
        let prefix = unit[..1].to_ascii_uppercase();
        let both = format!("{number}{prefix}bit or {number}{prefix}B");
        return Err(Refusal::invalid(format!("{unit} may mean bits or bytes; write {both}")));
    }
    let amount = lower.strip_suffix("/s").or(lower.strip_suffix("ps")).unwrap_or(&lower);
    let is_bits = ["Kb", "Mb", "Gb", "bps"].iter().any(|unit| text.contains(unit));
    let bits = if is_bits { amount.strip_suffix('b') } else { None };
    match amount.strip_suffix("bit").or(bits) {
        _ if is_off(amount) => Ok(0),
        Some(bits) => parse_size(&format!("{bits}b")).map(|bits| bits.div_ceil(8)),
        None => parse_size(amount),
    }
    .map_err(|_| Refusal::invalid("give bytes per second such as 20MB, bits such as 100Mbit, or `none`"))
}

/// A size in the largest unit that needs no rounding.
pub fn exact_size(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let (unit, shift) =
        units.into_iter().find(|(_, shift)| bytes.trailing_zeros() >= *shift).unwrap_or(("B", 0));
    format!("{}{unit}", bytes >> shift)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_read_well() {
        let cases = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1 KiB"),
            (1536, "1.5 KiB"),
            (1 << 30, "1 GiB"),
            ((1 << 20) - 1, "1 MiB"),
        ];
        for (n, text) in cases {
            assert_eq!(bytes(n), text);
        }
    }

    #[test]
    fn rates_are_read_as_people_write_them() {
        let bytes = ["20MB", "20 mb/s", "20MBps", "20000kBps", "20000000"];
        let bits = ["160Mbit", "160 Mbit/s", "160Mbps", "160Mb/s", "0.16Gbit", "160000kbps"];
        for text in bytes.iter().chain(&bits) {
            assert_eq!(parse_rate(text), Ok(20_000_000), "{text}");
        }
        assert_eq!(
            ["None", "0", "fast", "-1"].map(|text| parse_rate(text).ok()),
            [Some(0), Some(0), None, None]
        );
        for text in ["100mbps", "100MBPS"] {
            assert!(parse_rate(text).unwrap_err().text.ends_with("write 100Mbit or 100MB"), "{text}");
        }
    }

    const TB: u64 = 1_000_000_000_000;

    #[test]
    fn sizes_as_people_write_them() {
        for (text, bytes) in [
            ("4096", 4096),
            ("4096B", 4096),
            ("64M", 64 << 20),
            ("10g", 10 << 30),
            ("10Gi", 10 << 30),
            ("10GiB", 10 << 30),
            ("10 gib", 10 << 30),
            ("10\u{a0}GiB", 10 << 30),
            ("10GB", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("2kB", 2000),
            ("1.5TiB", 3 << 39),
            ("1.5 TB", 3 * TB / 2),
            ("0.3K", 308),
            (" 1.000M ", 1 << 20),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn what_is_no_size_is_refused_with_what_is_one() {
        for bad in [
            "",
            "GiB",
            "-1",
            "0",
            "0.0G",
            "99999999999TiB",
            "1 gigs",
            "1.5",
            "1.5B",
            ".5G",
            "1.G",
            "1.2.3G",
            "1bb",
        ] {
            let error = parse_size(bad).unwrap_err();
            assert!(
                error.to_string().contains(&format!("'{bad}'")) && error.to_string().contains("10GiB"),
                "{error}"
            );
        }
        assert!(parse_size("1,5GiB").unwrap_err().to_string().contains("with a point"));
    }

    #[test]
    fn a_volume_has_whole_blocks_unless_its_bytes_were_counted() {
        assert_eq!(parse_volume_size("10GB"), Ok(10_000_003_072));
        assert_eq!(parse_volume_size("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_volume_size("10000000000"), Ok(10_000_000_000));
        assert_eq!(parse_volume_size("10000000000 B"), Ok(10_000_000_000));
        assert!(parse_volume_size("ten").is_err());
    }

    /// Each way to write a unit, and what it has.
    const UNITS: [(&str, u64); 13] = [
        ("", 1),
        ("B", 1),
        ("K", 1 << 10),
        ("KiB", 1 << 10),
        ("KB", 1000),
        ("m", 1 << 20),
        ("MiB", 1 << 20),
        ("MB", 1_000_000),
        ("G", 1 << 30),
        ("gib", 1 << 30),
        ("GB", 1_000_000_000),
        ("TiB", 1 << 40),
        ("tb", TB),
    ];

    proptest! {
        #[test]
        fn any_size_is_its_number_times_its_unit(
            (unit, bytes) in proptest::sample::select(UNITS.to_vec()), bits in 0u32..64, any in any::<u64>(),
            thousandths in proptest::option::of(0u64..1000), zeroes in "[0]{0,2}", gap in " {0,2}",
        ) {
            let number = any >> bits;
            let thousandths = if bytes > 1 { thousandths } else { None };
            let fraction = thousandths.map(|t| format!(".{t:03}")).unwrap_or_default();
            let exact = u128::from(number) * 1000 + u128::from(thousandths.unwrap_or(0));
            let exact = (exact * u128::from(bytes)).div_ceil(1000);
            let expected = u64::try_from(exact).ok().filter(|size| *size > 0);
            let text = format!("{zeroes}{number}{fraction}{gap}{unit}");
            prop_assert_eq!(parse_size(&text).ok(), expected, "{}", text);
        }

        #[test]
        fn any_other_text_is_no_size(text in "[0-9]{0,20}[ .,+-]{0,2}[A-Za-z]{0,4}|.{0,12}") {
            let unit = text.trim().trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').trim().to_lowercase();
            let known = UNITS.iter().any(|(word, _)| word.to_lowercase() == unit)
                || ["m", "ki", "mi", "gi", "ti", "t"].contains(&unit.as_str());
            match parse_size(&text) {
                Ok(size) => prop_assert!(size > 0 && known, "{} is {}", text, size),
                Err(error) => {
                    let error = error.to_string();
                    prop_assert!(error.contains(&text) && error.contains("GiB"), "{}", error);
                }
            }
        }
    }
}
