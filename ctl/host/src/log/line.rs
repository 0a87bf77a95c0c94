//! One line of the log, as text and as JSON. Control characters are escaped, so untrusted text cannot end the line or
//! control a terminal.

use std::borrow::Cow;
use std::fmt::{self, Write};
use std::time::SystemTime;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use super::filter::target_of;

/// The level, target, message and fields of one `tracing` event.
pub(super) struct LogLine {
    pub(super) level: Level,
    /// The module that logged the line.
    pub(super) target: Cow<'static, str>,
    pub(super) message: String,
    pub(super) fields: Vec<(&'static str, Value)>,
    /// The fields as ` name=value` pairs, for the text format.
    pub(super) shown: String,
}

impl LogLine {
    pub(super) fn of(event: &Event<'_>) -> Self {
        let level = *event.metadata().level();
        let target = target_of(event.metadata().target());
        let mut line =
            Self { level, target, message: String::new(), fields: Vec::new(), shown: String::new() };
        event.record(&mut line);
        line
    }

    /// Whether repeats of this line may be suppressed. True for warnings and errors, except those that log an event
    /// (field `kind`): each event is a separate occurrence.
    pub(super) fn may_be_held_back(&self) -> bool {
        self.level <= Level::WARN && self.fields.iter().all(|(name, _)| *name != "kind")
    }

    /// Adds a field whose value is shown as `shown`.
    pub(super) fn add(&mut self, name: &'static str, value: impl Into<Value>, shown: impl fmt::Debug) {
        self.fields.push((name, value.into()));
        let _infallible = write!(self.shown, " {name}={shown:?}");
    }

    /// Message and fields, on one line.
    pub(super) fn said(&self) -> String {
        let mut said = String::new();
        for c in self.message.chars().chain(self.shown.chars()) {
            if c.is_control() && c != '\t' { said.extend(c.escape_default()) } else { said.push(c) }
        }
        said
    }

    pub(super) fn text(&self, now: SystemTime) -> String {
        format!("{} {:>5} {}: {}\n", time(now), self.level.as_str(), self.target, self.said())
    }

    pub(super) fn json(&self, now: SystemTime) -> String {
        let mut all: Map<String, Value> =
            self.fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        all.insert("time".into(), time(now).into());
        all.insert("level".into(), self.level.as_str().to_lowercase().into());
        all.insert("target".into(), self.target.as_ref().into());
        all.insert("message".into(), self.message.as_str().into());
        format!("{}\n", Value::Object(all))
    }
}

/// Formats a timestamp. humantime panics before 1970, so an earlier time shows as 1970. After 9999 the result is empty.
fn time(now: SystemTime) -> String {
    let mut text = String::new();
    let _too_late = write!(text, "{}", humantime::format_rfc3339_micros(now.max(SystemTime::UNIX_EPOCH)));
    text
}

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match (field.name(), format!("{value:?}")) {
            ("message", text) => self.message = text,
            (name, text) => self.add(name, text, value),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), value, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field.name(), value, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field.name(), value, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value, value);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    pub(in crate::log) fn line() -> LogLine {
        let target = "blkrepl_ctl::node".into();
        let message = "one\ntwo \x1b[2J".into();
        let mut line =
            LogLine { level: Level::WARN, target, message, fields: Vec::new(), shown: String::new() };
        line.add("volume", "db", format_args!("db"));
        line.add("why", "a \"b\"\n", "a \"b\"\n");
        line.add("count", 3, 3);
        line
    }

    #[test]
    fn a_line_stays_one_line_whatever_it_quotes() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(1500);
        assert_eq!(
            line().text(now),
            "1970-01-01T00:00:01.500000Z  WARN blkrepl_ctl::node: one\\ntwo \\u{1b}[2J volume=db \
             why=\"a \\\"b\\\"\\n\" count=3\n"
        );
        let json = line().json(now);
        assert_eq!(json.lines().count(), 1);
        let expected = json!({
            "time": "1970-01-01T00:00:01.500000Z", "level": "warn", "target": "blkrepl_ctl::node",
            "message": "one\ntwo \x1b[2J", "volume": "db", "why": "a \"b\"\n", "count": 3,
        });
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), expected);
    }

    #[test]
    fn a_wrong_clock_costs_no_line() {
        let far = Duration::from_secs(1 << 40);
        for wrong in [SystemTime::UNIX_EPOCH - far, SystemTime::UNIX_EPOCH + far] {
            assert!(line().text(wrong).ends_with("count=3\n"));
        }
    }

    #[test]
    fn events_and_information_are_never_held_back() {
        assert!(line().may_be_held_back());
        assert!(!LogLine { level: Level::INFO, ..line() }.may_be_held_back());
        assert!(!LogLine { fields: vec![("kind", "removing".into())], ..line() }.may_be_held_back());
    }
}
