//! Programs exchange values. A message may be reworded, so no code searches one, except for those of older releases.

use super::{report, sources};

const SEARCHES: [&str; 13] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split_once",
    "rsplit_once",
    "find",
    "rfind",
    "replace",
    "replacen",
    "trim_start_matches",
    "trim_end_matches",
];

/// The words that are no part of a message of ours, each with where it comes from.
const OTHER_WORDS: [(&str, &str); 13] = [
    ("invalid type", "serde"),
    ("invalid type: string", "serde"),
    ("missing field ", "serde"),
    (", expected ", "serde"),
    ("`{plain}`", "serde"),
    ("```", "a config that was copied from a page"),
    ("PRIVATE KEY", "PEM"),
    ("populated 1", "the kernel's cgroup.events"),
    ("node is shutting down", "a kubelet"),
    ("RCPT failed", "curl"),
    ("# The sandbox", "a heading in a unit that is compiled in"),
    ("service ", "the names of commands"),
    ("mirror ", "the labels of findings"),
];

/// The texts for which a line searches, as far as they are words of a sentence.
fn searched_words(line: &str) -> Vec<&str> {
    let is_prose = |text: &&str| {
        text.contains('`')
            || text.as_bytes().windows(2).any(|two| two[0].is_ascii_alphabetic() && two[1] == b' ')
    };
    let mut found = Vec::new();
    for (at, _) in line.match_indices('.') {
        let Some((method, argument)) = line[at + 1..].split_once('(') else { continue };
        let argument = argument.strip_prefix("&format!(").unwrap_or(argument);
        if SEARCHES.contains(&method) {
            found.extend(argument.strip_prefix('"').and_then(|rest| rest.split('"').next()).filter(is_prose));
        }
    }
    found
}

#[test]
fn words_are_told_from_separators_and_prefixes() {
    assert_eq!(searched_words(r#"if !why.1.contains("is not mapped") {"#), ["is not mapped"]);
    assert_eq!(
        searched_words(r#"a.starts_with(&format!("volume {v}")) || b.contains("`x`")"#),
        ["volume {v}", "`x`"]
    );
    assert_eq!(searched_words(r#"text.strip_prefix("/dev/")?.split_once(", ").expect("a comma")"#), [""; 0]);
}

#[test]
fn only_older_rs_searches_a_message() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.is_rust() && !source.is_test_file()) {
        let name = source.name();
        let is_product = ["ctl/", "engine/", "nbd-server/"].iter().any(|folder| name.starts_with(folder));
        if !is_product || name.ends_with("/older.rs") || name.contains("/simulator/") {
            continue;
        }
        for (number, line) in source.production() {
            for words in searched_words(line) {
                if !OTHER_WORDS.iter().any(|(other, _)| *other == words) {
                    findings.push(format!("{name}:{number}: see CONTRIBUTING.md#errors: {words}"));
                }
            }
        }
    }
    report(&findings);
}
