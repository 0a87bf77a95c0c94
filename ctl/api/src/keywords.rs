//! Words that mean the same in every flag and every key of a file.

/// True for the words that turn off a limit, a space or a period: `none`, `never`, `off` and `0`, in any case.
pub fn is_off(text: &str) -> bool {
    ["none", "never", "off", "0"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::plans::{Cycle, PlanSettings, parse_keep};
    use crate::request::parse_snapshot_space;
    use crate::settings::parse_restore_after;
    use crate::size::parse_rate;

    #[test]
    fn a_request_takes_all_for_the_backups_to_keep() {
        let keep =
            |value| serde_json::from_value::<PlanSettings>(json!({"keep": value})).map(|it| it.keep).ok();
        assert_eq!([json!("All"), json!(null), json!("some")].map(keep), [Some(None), Some(None), None]);
        assert_eq!(keep(json!("7x1d")), parse_keep("7x1d").ok());
    }

    #[test]
    fn whatever_can_be_off_takes_the_same_words() {
        for word in ["none", "Never", " OFF ", "0"] {
            let cycle = Cycle::parse_or_off(word).map(Cycle::seconds);
            let values = [parse_rate(word), parse_snapshot_space(word), parse_restore_after(word), cycle];
            assert_eq!(values, [Ok(0), Ok(0), Ok(0), Ok(0)], "{word}");
            assert_eq!(crate::storage::parse_overbook(word), Ok(0), "{word}");
            assert!(Cycle::parse(word).unwrap_err().text.contains("cannot be turned off"));
        }
    }
}
