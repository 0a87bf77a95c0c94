//! Says where in a cluster file a mistake is, and collects the mistakes, so that one run names them all.
//!
//! No message quotes a line of the file, because the line may hold a password.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use blkrepl_api::Refusal;
use blkrepl_cluster::Mistake;
use blkrepl_host::config::text::advice;
use toml::de::DeTable;

/// Most mistakes that are printed.
const MISTAKES_MAX: usize = 20;
/// The length of a path such as `volume.db.size`.
const DEPTH_MAX: usize = 3;

/// The text of a file, the positions of its keys, and the mistakes that were found in it.
pub(crate) struct Places {
    file: String,
    text: String,
    /// The offset in `text` of each table and key.
    offsets: BTreeMap<Vec<String>, usize>,
    /// Offset, dotted key and explanation.
    mistakes: BTreeSet<(usize, String, String)>,
}

impl Places {
    pub(super) fn new(file: &str, text: &str) -> Self {
        Self { file: file.into(), text: text.into(), offsets: BTreeMap::new(), mistakes: BTreeSet::new() }
    }

    /// Remembers the positions of the keys of `table`, which has the path `above`.
    pub(super) fn learn(&mut self, above: &[String], table: &DeTable<'_>) {
        for (key, value) in table {
            let path = [above, &[key.get_ref().to_string()]].concat();
            if let Some(below) = value.get_ref().as_table()
                && path.len() < DEPTH_MAX
            {
                self.learn(&path, below);
            }
            self.offsets.insert(path, key.span().start);
        }
    }

    fn offset(&self, path: &[&str]) -> Option<usize> {
        self.offsets.get(&path.iter().map(ToString::to_string).collect::<Vec<_>>()).copied()
    }

    /// True if the file has the key `path`.
    pub(crate) fn has(&self, path: &[&str]) -> bool {
        self.offset(path).is_some()
    }

    /// Records a mistake in the key `path`. If the file lacks that key, the line is that of its table.
    pub(crate) fn wrong(&mut self, path: &[&str], why: impl Display) {
        let offset = (1..=path.len()).rev().find_map(|len| self.offset(&path[..len]));
        self.mistakes.insert((offset.unwrap_or(0), path.join("."), why.to_string()));
    }

    /// Records a mistake in `table`, at the first of its keys that the file has.
    pub(crate) fn wrong_in(&mut self, table: &[&str], mistake: &Mistake) {
        let mut paths = mistake.keys.iter().map(|key| [table, &[key]].concat());
        let path = paths.find(|path| self.has(path));
        self.wrong(path.as_deref().unwrap_or(table), mistake);
    }

    /// Records an error of the TOML parser, which it found while it read `table`.
    pub(super) fn unreadable(&mut self, table: &[&str], error: &toml::de::Error) {
        let offset = error.span().map(|span| span.start).or_else(|| self.offset(table)).unwrap_or(0);
        let begin = self.text.get(..offset).and_then(|before| before.rfind('\n')).map_or(0, |at| at + 1);
        let line = self.text[begin..].lines().next().unwrap_or_default();
        let is_key = |key: &&str| key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let key = line.split_once('=').map(|(key, _)| key.trim()).filter(is_key);
        // A message about a wrong type quotes the value, so keep only what it expected.
        let message = error.message().trim_end();
        let expected = message.strip_prefix("invalid type").and_then(|rest| rest.rsplit_once(", expected "));
        let mut why =
            vec![expected.map_or_else(|| message.to_owned(), |(_, kind)| format!("expected {kind}"))];
        why.extend(advice(&self.text, error));
        self.mistakes.insert((offset, [table, key.as_slice()].concat().join("."), why.join("; ")));
    }

    /// Fails if there are mistakes, with a line for each.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if self.mistakes.is_empty() {
            return Ok(());
        }
        let mut text = String::new();
        for (offset, key, why) in self.mistakes.iter().take(MISTAKES_MAX) {
            let line = 1 + self.text.bytes().take(*offset).filter(|byte| *byte == b'\n').count();
            let key = if key.is_empty() { String::new() } else { format!(", key {key}") };
            text += &format!("{}, line {line}{key}: {why}", self.file).replace(char::is_control, " ");
            text.push('\n');
        }
        if self.mistakes.len() > MISTAKES_MAX {
            text += &format!("and {} more mistakes\n", self.mistakes.len() - MISTAKES_MAX);
        }
        Err(Refusal::invalid(text + "nothing was changed"))
    }
}
