//! A step that is an OCF resource agent, and its text: `ocf:PROVIDER:AGENT [INSTANCE] [NAME=VALUE]...`.

use std::fmt;
use std::str::FromStr;

use crate::refused::Refused;

/// An OCF resource agent with its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OcfAgent {
    /// The directory of the agent, such as `heartbeat`.
    pub provider: String,
    /// The agent's file name, such as `nfsserver`.
    pub kind: String,
    /// The name of the resource instance, if the step gives one.
    pub instance: Option<String>,
    /// Names and values of the parameters.
    pub parameters: Vec<(String, String)>,
}

impl OcfAgent {
    /// The agent without its parameters, which may hold passwords.
    #[must_use]
    pub fn name(&self) -> String {
        format!("ocf:{}:{}", self.provider, self.kind)
    }
}

/// True if `name` can be part of a path without leading to another directory.
fn is_file_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Splits text at blanks. Single or double quotes keep blanks in a word; nothing is expanded.
fn words(text: &str) -> Result<Vec<String>, Refused> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    for c in text.chars() {
        match (quote, c) {
            (_, '\0') => {
                return Err(Refused::Invalid(
                    "the parameters of an OCF agent cannot hold a zero byte".into(),
                ));
            }
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), _) if open == c => quote = None,
            (None, _) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    if let Some(open) = quote {
        return Err(Refused::Invalid(format!(
            "a value in the parameters of an OCF agent lacks its closing {open}"
        )));
    }
    words.extend(word);
    Ok(words)
}

impl FromStr for OcfAgent {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        let mut words = words(text)?.into_iter().peekable();
        let name = words.next().unwrap_or_default();
        let parts = name.strip_prefix("ocf:").and_then(|rest| rest.split_once(':'));
        let Some((provider, kind)) = parts.filter(|(a, b)| is_file_name(a) && is_file_name(b)) else {
            return Err(Refused::Invalid(format!(
                "{name:?} is not ocf:PROVIDER:AGENT, such as ocf:heartbeat:nfsserver"
            )));
        };
        // `params` is the keyword that the crm shell puts in front of the parameters.
        let instance = words.next_if(|word| is_file_name(word) && word != "params");
        words.next_if(|word| word == "params");
        let mut parameters: Vec<(String, String)> = Vec::new();
        for word in words {
            let is_key =
                |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            let Some((key, value)) = word.split_once('=').filter(|(key, _)| is_key(key)) else {
                return Err(Refused::Invalid(format!(
                    "{name}: {word:?} is not NAME=VALUE; put a value that has blanks in quotes"
                )));
            };
            if parameters.iter().any(|(known, _)| known == key) {
                return Err(Refused::Invalid(format!("{name}: the parameter {key} is given twice")));
            }
            parameters.push((key.into(), value.into()));
        }
        Ok(Self { provider: provider.into(), kind: kind.into(), instance, parameters })
    }
}

impl fmt::Display for OcfAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())?;
        self.instance.iter().try_for_each(|instance| write!(f, " {instance}"))?;
        self.parameters.iter().try_for_each(|(key, value)| {
            if value.contains(|c: char| c.is_whitespace() || c == '\'' || c == '"') {
                write!(f, " {key}='{}'", value.replace('\'', r#"'"'"'"#))
            } else {
                write!(f, " {key}={value}")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_agent_is_read_as_pacemaker_and_drbd_reactor_write_it() {
        let agent: OcfAgent =
            "ocf:heartbeat:exportfs  home params a=1\n b=\"x 'y'\" c= d=e=f".parse().unwrap();
        assert_eq!(
            (agent.name().as_str(), agent.instance.as_deref()),
            ("ocf:heartbeat:exportfs", Some("home"))
        );
        let pairs = [("a", "1"), ("b", "x 'y'"), ("c", ""), ("d", "e=f")];
        assert_eq!(agent.parameters, pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn a_mistake_is_named() {
        for (text, words) in [
            ("ocf:nfsserver", "ocf:PROVIDER:AGENT"),
            ("ocf:..:x", "ocf:PROVIDER:AGENT"),
            ("ocf:heartbeat:a/b", "ocf:PROVIDER:AGENT"),
            ("ocf:a:b x=1 op monitor", "\"op\" is not NAME=VALUE"),
            ("ocf:a:b x = 1", "\"=\" is not NAME=VALUE"),
            ("ocf:a:b x='1", "closing '"),
            ("ocf:a:b x=1 x=2", "x is given twice"),
            ("ocf:a:b x=\0", "zero byte"),
        ] {
            let why = text.parse::<OcfAgent>().unwrap_err().to_string();
            assert!(why.contains(words), "{text}: {why}");
        }
    }

    proptest! {
        #[test]
        fn what_is_accepted_is_read_back_from_its_text(rest in "( ?[ab]{1,2}=?[ab'\" =\n\u{a0}]{0,4}){0,3}") {
            if let Ok(agent) = format!("ocf:p:t {rest}").parse::<OcfAgent>() {
                prop_assert_eq!(agent.to_string().trim().parse(), Ok(agent));
            }
        }
    }
}
