//! Keeps secrets out of a bundle. The types of the cluster file say which of their texts are secret, and the
//! [`Scrubber`] removes those from any part in which they turn up all the same.

use std::collections::BTreeSet;

use blkrepl_cluster::secrecy::{Secrecy, Withhold};

use crate::commands::cluster_file::Setup;
use crate::commands::cluster_file::print::{sections, text};

/// Replaces what may be secret.
pub(super) const WITHHELD: &str = "(withheld)";

/// Shorter values, such as the command `true`, are not searched for: they are parts of ordinary words.
const SECRET_LEN_MIN: usize = 6;
/// A join token is a longer word than this that begins with [`TOKEN_PREFIX`].
const TOKEN_LEN_MIN: usize = 64;
const TOKEN_PREFIX: &str = "blkrepl-";

/// Removes known secrets, join tokens, keys and quoted lines of a config file from a text.
#[derive(Default)]
pub(super) struct Scrubber(BTreeSet<String>);

/// The cluster file without the values that may be secret. `scrubber` learns those values.
pub(super) fn cluster_file(setup: &Setup, scrubber: &mut Scrubber) -> String {
    let mut setup = setup.clone();
    setup.withhold(&mut |text, secrecy| {
        // A user's name or a mail address may well be a part of a harmless text.
        if secrecy == Secrecy::Secret {
            scrubber.learn(text);
        }
        *text = WITHHELD.into();
    });
    // The first line makes the file invalid, so that nobody applies it by mistake.
    format!("withheld = \"this file is only for reading\"\n{}", text(&sections(&setup)))
}

impl Scrubber {
    fn learn(&mut self, secret: &str) {
        self.0.extend(
            secret.lines().map(str::trim).filter(|line| line.len() >= SECRET_LEN_MIN).map(str::to_owned),
        );
    }

    pub(super) fn text(&self, text: &str) -> String {
        let mut secrets = Vec::from_iter(&self.0);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let text = secrets.into_iter().fold(text.to_owned(), |text, secret| text.replace(secret, WITHHELD));
        let mut in_key = false;
        let lines = text.split('\n').map(|line| {
            let is_key = in_key || line.contains("-----BEGIN");
            in_key = is_key && !line.contains("-----END");
            // The TOML parser quotes a line as `12 | TEXT`. In the log, that follows an escaped line break.
            let is_number = |word: &str| word.parse::<u32>().is_ok();
            let ends_in_number = |head: &str| head.rsplit([' ', 'n']).next().is_some_and(is_number);
            match line.match_indices(" | ").map(|(at, _)| &line[..at]).find(|head| ends_in_number(head)) {
                _ if is_key => WITHHELD.into(),
                Some(head) => without_tokens(&format!("{head} | {WITHHELD}")),
                None => without_tokens(line),
            }
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    pub(super) fn json(&self, value: &mut serde_json::Value) {
        match value {
            serde_json::Value::String(text) => *text = self.text(text),
            serde_json::Value::Array(list) => list.iter_mut().for_each(|value| self.json(value)),
            serde_json::Value::Object(fields) => fields.values_mut().for_each(|value| self.json(value)),
            _ => {}
        }
    }
}

fn without_tokens(line: &str) -> String {
    let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
    let tokens = words.filter(|word| word.starts_with(TOKEN_PREFIX) && word.len() > TOKEN_LEN_MIN);
    tokens.fold(line.to_owned(), |line, token| line.replace(token, WITHHELD))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cluster_file::read::parse;
    use crate::commands::cluster_file::tests::{EVERYTHING, setup};

    #[test]
    fn what_may_be_secret_is_withheld_wherever_it_stands() {
        let mut scrubber = Scrubber::default();
        let file = cluster_file(&setup(EVERYTHING), &mut scrubber);
        assert!(
            !file.contains("s3cret") && file.contains("nginx.service") && file.contains("/srv/db"),
            "{file}"
        );
        assert!(parse("f", file.as_bytes()).is_err());
        let token = format!("blkrepl-{}", "s3cret".repeat(11));
        for text in [
            "a https://example.org/s3cret z",
            "a s3cret-password z",
            "a echo s3cret z",
            &format!("a join '{token}' z"),
            "a\n-----BEGIN PRIVATE KEY-----\ns3cret\n-----END PRIVATE KEY-----\n z",
            "a\n12 | password = s3cret\n z",
        ] {
            let clean = scrubber.text(text);
            assert!(!clean.contains("s3cret") && clean.starts_with('a') && clean.ends_with(" z"), "{clean}");
        }
    }
}
