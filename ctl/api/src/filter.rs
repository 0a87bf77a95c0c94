//! Selects volumes by name, by label and by health. Pure.

use std::collections::BTreeSet;
use std::str::FromStr;

use clap::Args;

use crate::health::Severity;
use crate::labels::{Labels, parse_key};
use crate::{Refusal, StatusView, VolumeView};

/// Which volumes a view shows. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct VolumeFilter {
    /// Show only the volumes with one of these names. In a name, `*` stands for any text and `?` for one character.
    #[arg(value_name = "VOLUME", value_delimiter = ',')]
    pub names: Vec<String>,
    /// Show only the volumes whose labels meet all these conditions, separated by commas: KEY=VALUE, KEY!=VALUE, KEY,
    /// !KEY, `KEY in (A,B)` or `KEY notin (A,B)`. May be repeated.
    #[arg(long = "label", short = 'l', alias = "selector", value_name = "SELECTOR")]
    pub labels: Vec<Selector>,
    /// Show only the volumes with a warning or a critical finding that is not accepted.
    #[arg(long)]
    pub trouble: bool,
}

/// Stands for `\,` while a selector is split at its commas. No label has a control character.
const ESCAPED_COMMA: &str = "\0";

/// Conditions on labels, written as for `kubectl --selector`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector(Vec<Condition>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    key: String,
    /// The label has one of these values; `None`: any value.
    values: Option<Vec<String>>,
    is_negated: bool,
}

impl FromStr for Selector {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let mut is_inside = false;
        let mut is_value = false;
        let ends_condition = |c: char| {
            is_value = c == '=' || is_value && c != ',';
            is_inside = c == '(' && !is_value || is_inside && c != ')';
            c == ',' && !is_inside
        };
        text.replace("\\,", ESCAPED_COMMA)
            .split(ends_condition)
            .map(|part| Condition::parse(part.trim()))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

impl Selector {
    /// True if the labels meet all conditions.
    pub fn holds(&self, labels: &Labels) -> bool {
        self.0.iter().all(|condition| condition.holds(labels))
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Self, Refusal> {
        let set = || {
            let (head, values) = text.strip_suffix(')')?.split_once('(')?;
            let (key, word) = head.trim_end().rsplit_once(' ')?;
            ["in", "notin"].contains(&word).then(|| (key, values.split(',').collect(), word == "notin"))
        };
        let (key, values, is_negated): (_, Option<Vec<_>>, _) =
            if let Some((key, value)) = text.split_once('=') {
                let value = value.strip_prefix('=').unwrap_or(value);
                (key.strip_suffix('!').unwrap_or(key), Some(vec![value]), key.ends_with('!'))
            } else if let Some((key, values, is_negated)) = set() {
                (key, Some(values), is_negated)
            } else {
                (text.strip_prefix('!').unwrap_or(text), None, text.starts_with('!'))
            };
        let values = values
            .map(|values| values.into_iter().map(|value| value.trim().replace(ESCAPED_COMMA, ",")).collect());
        Ok(Self { key: parse_key(key)?, values, is_negated })
    }

    fn holds(&self, labels: &Labels) -> bool {
        let is_wanted = |value| self.values.as_ref().is_none_or(|values| values.contains(value));
        labels.get(&self.key).is_some_and(is_wanted) != self.is_negated
    }
}

impl VolumeFilter {
    /// The filter for what is typed into a view. A word with `=` or `!` is a condition on labels, and counts once it is
    /// valid. Any other word is a part of a name, or a pattern.
    pub fn typed(text: &str) -> Self {
        let (labels, names): (Vec<_>, Vec<_>) =
            text.split_whitespace().partition(|word| word.contains(['=', '!']));
        let pattern = |word: &str| if word.contains(['*', '?']) { word.into() } else { format!("*{word}*") };
        Self {
            names: names.into_iter().map(pattern).collect(),
            labels: labels.into_iter().filter_map(|word| word.parse().ok()).collect(),
            trouble: false,
        }
    }

    /// True if the filter selects every volume of every cluster.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Tells of each volume of `status` whether it is selected.
    pub fn on(&self, status: &StatusView) -> impl Fn(&VolumeView) -> bool + use<'_> {
        let troubled: Option<BTreeSet<String>> = self.trouble.then(|| {
            let health = status.judged();
            let all = health.by_volume().into_iter();
            let troubled =
                all.filter(|(_, found)| found.iter().any(|finding| finding.severity >= Severity::Warn));
            troubled.map(|(name, _)| name.into()).collect()
        });
        move |volume| {
            (self.names.is_empty() || self.names.iter().any(|pattern| fits(pattern, &volume.name)))
                && self.labels.iter().all(|selector| selector.holds(&volume.labels))
                && troubled.as_ref().is_none_or(|names| names.contains(&volume.name))
        }
    }

    /// Removes the other volumes from `status`. Its health stays that of the whole cluster.
    pub fn apply(&self, status: &mut StatusView) {
        if !self.is_empty() {
            status.health = Some(status.judged().into_owned());
            let is_selected = self.on(status);
            status.volumes.retain(is_selected);
        }
    }

    /// Checks the names that are no patterns, so that a typing error does not look like an empty list.
    ///
    /// # Errors
    /// No volume has such a name.
    pub fn check(&self, status: &StatusView) -> Result<(), Refusal> {
        let known = || status.volumes.iter().map(|volume| volume.name.as_str());
        let is_unknown =
            |name: &&String| !name.contains(['*', '?']) && !known().any(|other| fits(name, other));
        self.names.iter().find(is_unknown).map_or(Ok(()), |name| Err(Refusal::unknown_volume(name, known())))
    }
}

/// True if `name` fits a pattern with `*` and `?`.
fn fits(pattern: &str, name: &str) -> bool {
    let pattern = pattern.trim().as_bytes();
    let name = name.as_bytes();
    // After a mismatch, only the last `*` has to take one more character.
    let mut p = 0;
    let mut n = 0;
    let mut star = None;
    while let Some(next) = name.get(n) {
        match (pattern.get(p), star) {
            (Some(b'*'), _) => {
                p += 1;
                star = Some((p, n));
            }
            (Some(wanted), _) if *wanted == b'?' || wanted == next => {
                p += 1;
                n += 1;
            }
            (_, Some((after, taken))) => {
                p = after;
                n = taken + 1;
                star = Some((after, taken + 1));
            }
            _ => return false,
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, resync};
    use crate::labels::parse_new;

    fn selected(filter: &VolumeFilter) -> String {
        let mut status = cluster(4);
        for (volume, labels) in
            status.volumes.iter_mut().zip(["app=db,tier=gold", "app=db", "app=web,beta=", "zones=a,b"])
        {
            volume.labels = parse_new(labels).unwrap();
        }
        resync(&mut status.volumes[1]);
        filter.apply(&mut status);
        assert_eq!(status.judged().level, Severity::Warn, "the health is that of all volumes");
        status.volumes.iter().map(|volume| &volume.name[2..]).collect()
    }

    #[test]
    fn selectors_mean_what_they_mean_in_kubernetes() {
        for (selector, volumes) in [
            ("app=db", "01"),
            ("app == db, tier", "0"),
            ("app!=db", "23"),
            ("!app", "3"),
            ("beta=", "2"),
            ("note!=a(b,app=web", "2"),
            (r"zones=a\,b,!app", "3"),
            (r"zones in (c,a\,b)", "3"),
            ("app in (web, db),!tier", "12"),
            ("app notin (db),app", "2"),
        ] {
            let filter = VolumeFilter { labels: vec![selector.parse().unwrap()], ..VolumeFilter::default() };
            assert_eq!(selected(&filter), volumes, "{selector}");
        }
        for wrong in ["", "a,", "=b", "a in (b", "a on (b)"] {
            assert!(wrong.parse::<Selector>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_labels_and_trouble_narrow_each_other() {
        let names = |names: &[&str]| VolumeFilter {
            names: names.iter().map(ToString::to_string).collect(),
            ..VolumeFilter::default()
        };
        assert_eq!(selected(&names(&["v03", "*1"])), "13");
        assert_eq!(selected(&VolumeFilter { trouble: true, ..names(&["v0?"]) }), "1");
        assert_eq!(selected(&VolumeFilter::typed("1 2 app=db !")), "1");
        assert!(names(&["v00", "x*"]).check(&cluster(1)).is_ok());
        assert!(names(&["v0"]).check(&cluster(1)).unwrap_err().text.contains("'v0'"));
        let cases = [("*ab", "aab"), ("a*b*", "ab"), ("*", "a"), ("a*b", "abc"), ("a?", "a"), ("", "a")];
        assert_eq!(cases.map(|(pattern, name)| fits(pattern, name)), [true, true, true, false, false, false]);
    }
}
