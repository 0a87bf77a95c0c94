//! The facts of an answer, and the file `tests/corpus/COMMIT.answers`, which has each step with its facts below it.
//!
//! A later answer keeps a promise if it has all the recorded facts. It may have more.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result};
use blkrepl_tests::released::Release;
use serde_json::Value;

/// Sentences such as `exit 0`, `.nodes[].boot integer` or `.error.kind = "exists"`. A path alone says that the field
/// exists, which is all that a null tells.
pub(super) type Facts = BTreeSet<String>;

/// A step, and what a release has answered.
pub(super) struct Answer {
    pub(super) step: String,
    pub(super) facts: Facts,
}

/// The fields whose values are facts too: words that programs match on, and what a flag's value was read as.
#[rustfmt::skip]
const WITH_VALUE: &[&str] = &[
    "kind", "role", "state", "origin", "promote", "channel", "durability", "sharing", "size", "keep", "rate",
    "every_s", "alert_after_s", "restore_after_s", "peer_timeout_ms", "disk_timeout_ms", "resync_latency_ms",
    "resync_window_bytes", "start_timeout_ms", "stop_timeout_ms",
];

/// Kinds of events that only a busy machine causes.
const OF_BUSY_MACHINE: [&str; 4] = ["lease_lost", "lease_back", "slow_store", "quick_store"];

/// Adds the facts of `value`, which lies at `path`. The entries of a list share one path.
pub(super) fn add_json(path: &str, value: &Value, facts: &mut Facts) {
    let kind = match value {
        Value::Null => None,
        Value::Bool(_) => Some("boolean"),
        Value::Number(number) => Some(if number.is_f64() { "float" } else { "integer" }),
        Value::String(_) => Some("string"),
        Value::Array(entries) => {
            entries.iter().for_each(|entry| add_json(&format!("{path}[]"), entry, facts));
            Some("list")
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(name, field)| add_json(&format!("{path}.{name}"), field, facts));
            Some("object")
        }
    };
    if path.is_empty() {
        return;
    }
    facts.insert(path.into());
    facts.extend(kind.map(|kind| format!("{path} {kind}")));
    let has_value = path.rsplit('.').next().is_some_and(|field| WITH_VALUE.contains(&field));
    // `failed` stands for any other reason, so a later release may give such a refusal a kind of its own.
    let is_open = path == ".error.kind" && value == "failed";
    let is_chance = OF_BUSY_MACHINE.iter().any(|kind| value == kind);
    if has_value && (value.is_string() || value.is_number()) && !is_open && !is_chance {
        facts.insert(format!("{path} = {value}"));
    }
}

pub(super) fn read(release: Release) -> Result<Vec<Answer>> {
    let path = release.corpus("answers");
    let mut all: Vec<Answer> = Vec::new();
    for line in fs::read_to_string(&path).with_context(|| path.display().to_string())?.lines() {
        match line.strip_prefix("  ") {
            Some(fact) => _ = all.last_mut().context("a fact without a step")?.facts.insert(fact.into()),
            None => all.push(Answer { step: line.into(), facts: Facts::new() }),
        }
    }
    Ok(all)
}

/// Leaves out the facts that follow from others.
pub(super) fn write(release: Release, all: &[Answer]) -> Result<()> {
    let mut text = String::new();
    for Answer { step, facts } in all {
        let has_one =
            |begin: String| facts.range(begin.clone()..).next().is_some_and(|it| it.starts_with(&begin));
        let follows = |fact: &String| match fact.split_once(' ') {
            None => has_one(format!("{fact} ")),
            Some((path, "object")) => has_one(format!("{path}.")),
            Some((path, "list")) => has_one(format!("{path}[]")),
            Some((path, "string" | "integer")) => has_one(format!("{path} = ")),
            Some(_) => false,
        };
        text += &format!("{step}\n");
        text.extend(facts.iter().filter(|fact| !follows(fact)).map(|fact| format!("  {fact}\n")));
    }
    Ok(fs::write(release.corpus("answers"), text)?)
}
