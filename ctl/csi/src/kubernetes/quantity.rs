//! Sizes as the API server prints them. `m` is a thousandth there, so blkrepl's own sizes do not fit.

const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];

/// Rounds up to whole bytes; `None` if the text is no size, or too large.
pub(crate) fn parse(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let place =
        |units: &[&str]| units.iter().position(|it| *it == unit).and_then(|at| i32::try_from(at).ok());
    let (twos, tens) = match (place(&BINARY), place(&DECIMAL)) {
        (Some(at), _) => (at * 10, 0),
        (_, Some(at)) => (0, at * 3 - 9),
        _ => (0, unit.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let digits = [whole, fraction].concat().parse::<u128>().ok()?.checked_mul(1 << twos)?;
    let tens = tens.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10u128.checked_pow(tens.unsigned_abs())?;
    if tens < 0 { digits.div_ceil(scale) } else { digits.checked_mul(scale)? }.try_into().ok()
}

pub(crate) fn text(bytes: u64) -> String {
    let unit = bytes.trailing_zeros() / 10;
    format!("{}{}", bytes >> (unit * 10), BINARY[unit as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_quantity_is_read() {
        let texts = ["1.5Ki", "2k", "1181116006400m", "1e3", "1E", "12E-1", "+7"];
        assert_eq!(texts.map(parse), [1536, 2000, 1_181_116_007, 1000, 10u64.pow(18), 2, 7].map(Some));
        assert_eq!(["", "-1", "16Ei", "1GB", "1e99"].map(parse), [None; 5]);
    }

    proptest::proptest! {
        #[test]
        fn property_any_text_is_refused_or_printed_whole(given in "[0-9.]{0,22}([eE]-?[0-9]{1,11}|[KME]i?|\\PC?)") {
            assert!(parse(&given).is_none_or(|bytes| parse(&text(bytes)) == Some(bytes)));
        }
    }
}
