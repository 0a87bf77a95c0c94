//! The labels of volumes as people write and read them, in the spellings of Kubernetes and Docker.

use std::collections::BTreeMap;
use std::str::FromStr;

pub use blkrepl_cluster::labels::{Labels, check, check_key};

use crate::Refusal;

/// How the keys begin by which the CSI driver knows its volumes.
pub const CSI_PREFIX: &str = "blkrepl.io/";

/// The new value of each key that changes; `None` removes the label.
pub type LabelChange = BTreeMap<String, Option<String>>;

/// The value of one `--label`: `KEY=VALUE`, `KEY` for an empty value, or `KEY-` to remove a label. Commas separate
/// several labels if each part is a `KEY=VALUE` or a `KEY-`; otherwise they belong to the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelWords(pub LabelChange);

impl FromStr for LabelWords {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let is_label = |part: &str| (part.contains('=') || part.ends_with('-')) && one(part).is_ok();
        let is_list = !text.contains('=') || text.split(',').all(is_label);
        let parts: Vec<_> = if is_list { text.split(',').collect() } else { vec![text] };
        parts.into_iter().map(one).collect::<Result<_, _>>().map(Self)
    }
}

fn one(text: &str) -> Result<(String, Option<String>), Refusal> {
    let (key, value) = match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) => (key, Some(value)),
        (None, Some(key)) => (key, None),
        (None, None) => (text, Some("")),
    };
    Ok((parse_key(key)?, value.map(|value| value.trim().into())))
}

/// Parses the key of a label.
///
/// # Errors
/// What a key looks like.
pub fn parse_key(text: &str) -> Result<String, Refusal> {
    check_key(text.trim()).map_err(Refusal::invalid)?;
    Ok(text.trim().into())
}

/// Parses the value of one `--label` for a new volume, which has no label to remove.
///
/// # Errors
/// As [`LabelWords`].
pub fn parse_new(text: &str) -> Result<Labels, Refusal> {
    let value = |(key, value): (String, Option<String>)| match value {
        Some(value) => Ok((key, value)),
        None => Err(Refusal::invalid(format!("a new volume has no label {key} to remove; write KEY=VALUE"))),
    };
    text.parse::<LabelWords>()?.0.into_iter().map(value).collect()
}

/// The change that turns the labels `old` into `new`.
pub fn difference(old: &Labels, new: &Labels) -> LabelChange {
    let changed = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
    changed.map(|key| (key.clone(), new.get(key).cloned())).collect()
}

/// `app=db,tier=gold`.
pub fn text(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_kubernetes_and_docker_are_read() {
        let read =
            |text: &str| text.parse::<LabelWords>().map(|words| serde_json::json!(words.0).to_string());
        for (text, change) in [
            ("app.kubernetes.io/name=pg", r#"{"app.kubernetes.io/name":"pg"}"#),
            ("a=b, c=d,e-", r#"{"a":"b","c":"d","e":null}"#),
            ("com.example.note=fast, and small", r#"{"com.example.note":"fast, and small"}"#),
            ("url=http://h/?a=1,2", r#"{"url":"http://h/?a=1,2"}"#),
            ("a=b-", r#"{"a":"b-"}"#),
            ("beta", r#"{"beta":""}"#),
            ("beta=", r#"{"beta":""}"#),
            ("a-,b-", r#"{"a":null,"b":null}"#),
        ] {
            assert_eq!(read(text).unwrap(), change, "{text}");
        }
        for wrong in ["", "=b", "a b=c", "-", "a:b", "a!=b"] {
            assert!(read(wrong).unwrap_err().text.contains("is no key of a label"), "{wrong}");
        }
        assert!(parse_new("a=b,c-").unwrap_err().text.contains("no label c to remove"));
    }
}
