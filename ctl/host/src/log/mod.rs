//! The log of a process: where it goes, in which format, and what it lets through (docs/reference/logs.md).
//!
//! Logging never fails. A line that cannot be written is lost.

mod filter;
mod journal;
pub mod levels;
mod line;
mod repeats;
mod throttle;

use std::io::Write;
use std::sync::Mutex;
use std::time::{Instant, SystemTime};

use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use journal::JournalSocket;
use levels::Levels;
use line::LogLine;
use repeats::Repeats;

use crate::errors::InvalidValue;
use crate::sync::lock;
pub use throttle::Throttle;

enum Format {
    Text,
    Json,
    Journal(JournalSocket),
}

struct Log {
    format: Format,
    repeats: Mutex<Repeats>,
}

/// Sets up logging at level `default`, unless `BLKREPL_LOG` gives other levels, and in the format that
/// `BLKREPL_LOG_FORMAT` gives. An invalid value of either variable is logged and ignored, because it must not keep a
/// node from starting.
pub fn set_up(default: &'static str) {
    let variable = |name| std::env::var(name).ok().filter(|text| !text.trim().is_empty());
    let levels = Levels::parse(default, &variable("BLKREPL_LOG").unwrap_or_default());
    let format = format(variable("BLKREPL_LOG_FORMAT").as_deref());
    let ignored = [
        ("BLKREPL_LOG", levels.as_ref().err().cloned()),
        ("BLKREPL_LOG_FORMAT", format.as_ref().err().cloned()),
    ];
    let filter = levels::filter(default, levels.unwrap_or_else(|_| Levels::at(default)));
    let log = Log { format: format.unwrap_or(Format::Text), repeats: Mutex::default() };
    // Only fails if a log is set up already, which then stays.
    let _already = tracing_subscriber::registry().with(filter).with(log).try_init();
    for (name, why) in ignored {
        if let Some(why) = why {
            tracing::warn!("{name} is ignored: {why}");
        }
    }
}

fn format(wanted: Option<&str>) -> Result<Format, InvalidValue> {
    let journal = || {
        JournalSocket::open()
            .map(Format::Journal)
            .map_err(|error| InvalidValue(format!("cannot open a socket for the journal: {error}")))
    };
    match wanted.map(|word| word.trim().to_lowercase()).as_deref() {
        None if journal::has_stderr() => Ok(journal().unwrap_or(Format::Text)),
        None | Some("text") => Ok(Format::Text),
        Some("json") => Ok(Format::Json),
        Some("journal") => journal(),
        Some(other) => Err(InvalidValue(format!("'{other}' is not a log format; use text, json or journal"))),
    }
}

impl<S: Subscriber> Layer<S> for Log {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = LogLine::of(event);
        if line.may_be_held_back() {
            let mut repeats = lock(&self.repeats);
            match repeats.admit(&line.said(), Instant::now()) {
                None => return,
                Some(0) => {}
                Some(held_back) => line.add("repeated", held_back, held_back),
            }
        }
        let text = match &self.format {
            Format::Journal(journal) if journal.send(&line).is_ok() => return,
            Format::Journal(_) | Format::Text => line.text(SystemTime::now()),
            Format::Json => line.json(SystemTime::now()),
        };
        // A full disk under the log must not make the node fail.
        let _lost = std::io::stderr().write_all(text.as_bytes());
    }
}
