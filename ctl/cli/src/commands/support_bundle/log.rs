//! The end of this machine's log, without the lines that may quote a service's command or output.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, ensure};
use blkrepl_api::events::{EventRecord, format_wall};
use blkrepl_membership::access::redact::clean_event;
use serde_json::{Map, Value};

use super::machine;
use super::secrets::WITHHELD;

/// The last 5000 entries of the node, the supervisor and the map processes.
const JOURNAL: &str = "journalctl --identifier blkrepl --lines 5000 --all --quiet --no-pager --output json \
                       --output-fields MESSAGE,PRIORITY,BLKREPL_TARGET";
/// Most bytes that are read from the end of a log file.
const TAIL_BYTES_MAX: u64 = 2 << 20;
/// The modules of the supervisor that quote neither a service's description nor its programs.
const PLAIN_MODULES: [&str; 5] = ["::fence", "::neighbours", "::relay", "::unit", "::watchdog"];

/// The recent log, from `file` or else from the journal.
pub(super) fn recent(file: Option<&Path>) -> anyhow::Result<String> {
    let log = match file {
        Some(file) => tail(file).with_context(|| format!("cannot read {}", file.display()))?,
        None => machine::output(JOURNAL)?,
    };
    ensure!(
        file.is_some() || !log.is_empty(),
        "this user sees no entry in the journal; ask as root, or use --log"
    );
    Ok(log.lines().map(|line| cleaned(line) + "\n").collect())
}

fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let start = file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX);
    if start > 0 {
        file.seek(SeekFrom::Start(start))?;
    }
    file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    // A line that lacks its beginning does not tell who wrote it.
    Ok(if start > 0 { text.split_once('\n').unwrap_or_default().1 } else { &text }.to_owned())
}

/// A line of any format, in the text format.
fn cleaned(line: &str) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_slice(line.as_bytes()) else {
        return if line.starts_with('{') { WITHHELD.into() } else { of_text(line) };
    };
    let field = |name: &str| fields.get(name).and_then(Value::as_str);
    let Some(micros) = field("__REALTIME_TIMESTAMP") else {
        let [time, level, target, message] =
            ["time", "level", "target", "message"].map(|name| field(name).unwrap_or("-"));
        let more = fields
            .iter()
            .filter(|(name, _)| !["time", "level", "target", "message"].contains(&name.as_str()));
        let message = more.fold(message.to_owned(), |text, (name, value)| format!("{text} {name}={value}"));
        return format!("{time} {} {target}: {}", level.to_uppercase(), said(target, &message));
    };
    let time = format_wall(micros.parse::<u64>().unwrap_or(0) / 1000);
    let message = field("MESSAGE").unwrap_or(WITHHELD);
    let level = match field("PRIORITY") {
        Some("3") => "ERROR",
        Some("4") => "WARN",
        Some("7") => "DEBUG",
        _ => "INFO",
    };
    match field("BLKREPL_TARGET") {
        Some(target) => format!("{time} {level} {target}: {}", said(target, message)),
        // What a process has written to its standard error.
        None => format!("{time} {}", cleaned(message)),
    }
}

/// Cleans `TIME LEVEL TARGET: MESSAGE`. Any other line is a last word of the node, such as an error or a panic.
fn of_text(line: &str) -> String {
    let (head, message) = line.split_once(": ").unwrap_or_default();
    match head.split_whitespace().rev().take(2).collect::<Vec<_>>()[..] {
        [target, "ERROR" | "WARN" | "INFO" | "DEBUG" | "TRACE"] => {
            format!("{head}: {}", said(target, message))
        }
        _ => line.into(),
    }
}

/// What may be shown of a message with its fields.
fn said(target: &str, message: &str) -> String {
    let is_plain = PLAIN_MODULES.iter().any(|module| target.ends_with(module));
    if target.starts_with("openraft") || (target.contains("supervis") && !is_plain) {
        return WITHHELD.into();
    }
    // A command to Raft may hold a description, or why a program failed.
    let text = message
        .split_once(" op=")
        .map_or_else(|| message.to_owned(), |(what, _)| format!("{what} {WITHHELD}"));
    let kinds =
        message.split(" kind=").skip(1).map(|rest| rest.trim_start_matches('"').split(['"', ' ']).next());
    kinds.flatten().fold(text, |text, kind| {
        let node = String::new();
        let kind = kind.to_owned().into();
        let data = Map::new();
        clean_event(EventRecord { seq: 0, time_ms: 0, node, volume: None, kind, text, data }).text
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_format_shows_what_a_program_said() {
        for (target, message, field, shown) in [
            ("blkrepl_supervisor::job", "s3cret", ("service", "db"), WITHHELD),
            ("blkrepl_ctl::supervise::steps", "sh -c s3cret", ("service", "db"), WITHHELD),
            ("openraft::core", "entry s3cret", ("term", "1"), WITHHELD),
            (
                "blkrepl_node::events",
                "service db failed: s3cret",
                ("kind", "service_failed"),
                "service db failed: ",
            ),
            ("blkrepl_node::services", "not committed", ("op", "Failed(s3cret)"), "not committed"),
            ("blkrepl_node::events", "n2 is removed: silent", ("kind", "removing"), "removed: silent"),
            ("blkrepl_supervisor::fence", "ends by force", ("service", "db"), "ends by force"),
        ] {
            let whole = format!("{message} {}={:?}", field.0, field.1);
            let text = format!("2026-01-31T18:00:00.000000Z  WARN {target}: {whole}");
            let json =
                json!({"time": "t", "level": "warn", "target": target, "message": message, field.0: field.1});
            let native = json!({"__REALTIME_TIMESTAMP": "1000", "BLKREPL_TARGET": target, "MESSAGE": whole});
            let relayed = |line: String| json!({"__REALTIME_TIMESTAMP": "1000", "MESSAGE": line}).to_string();
            for line in
                [relayed(text.clone()), relayed(json.to_string()), text, json.to_string(), native.to_string()]
            {
                let clean = cleaned(&line);
                assert!(
                    clean.contains(shown) && clean.contains(target) && !clean.contains("s3cret"),
                    "{line}: {clean}"
                );
            }
        }
        assert_eq!(cleaned("blkrepl: cannot open /x: denied"), "blkrepl: cannot open /x: denied");
        assert_eq!(cleaned(r#"{"message":"s3cret"#), WITHHELD);
    }

    #[test]
    fn a_line_that_is_cut_by_the_limit_is_left_out() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let long = "s3cret".repeat(TAIL_BYTES_MAX as usize / 5);
        std::fs::write(&file, format!("t INFO blkrepl_supervisor::job: {long}\nlast\n")).unwrap();
        assert_eq!(recent(Some(file.path())).unwrap(), "last\n");
    }
}
