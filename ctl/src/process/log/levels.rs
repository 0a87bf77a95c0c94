//! What the log lets through, and how that changes while a process runs.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Registry, reload};

/// What lines come from.
const CRATES: [&str; 5] = ["blkrepl", "blkrepl_ctl", "blkrepl_engine", "blkrepl_nbd", "openraft"];

/// Directives of `tracing`'s filter that were checked: the level of all modules, then those of some.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels(String);

impl Levels {
    pub(super) fn at(level: &str) -> Self {
        Self(level.to_owned())
    }

    /// Reads `debug`, or `blkrepl_engine=debug,openraft=info`. Modules that are not named have level `default`.
    ///
    /// # Errors
    /// What is wrong, and what would be right.
    pub fn parse(default: &str, text: &str) -> Result<Self, String> {
        let mut directives = vec![default.to_owned()];
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            match part.split_once('=') {
                Some((module, word)) => {
                    directives.push(format!("{}={}", checked(module.trim())?, level(word)?))
                }
                // `tracing` reads a module alone as all of its lines.
                None if checked(part).is_ok() => directives.push(format!("{part}=trace")),
                None => directives[0] = level(part)?,
            }
        }
        Ok(Self(directives.join(",")))
    }

    fn filter(&self) -> Targets {
        // openraft tells of every message to a node that is down. What an operator must know of that reaches the log
        // through the control plane. A later directive for the same module wins.
        format!("openraft=off,{}", self.0).parse().expect("the directives were checked")
    }
}

fn checked(module: &str) -> Result<&str, String> {
    let is_path = module.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'));
    if is_path && CRATES.contains(&module.split("::").next().unwrap_or_default()) {
        return Ok(module);
    }
    Err(format!("no module is named '{module}'; names begin with one of {}", CRATES.join(", ")))
}

fn level(word: &str) -> Result<String, String> {
    let word = word.trim().to_lowercase();
    match word.replace("warning", "warn").parse::<LevelFilter>() {
        Ok(level) if !word.is_empty() => Ok(level.to_string()),
        _ => Err(format!("'{word}' is no level; there are off, error, warn, info, debug and trace")),
    }
}

/// `log --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelsView {
    /// What is logged now.
    pub levels: String,
    /// What the process began with.
    pub usual: String,
    /// Seconds until that holds again; `null` if it does.
    pub seconds_left: Option<u64>,
}

/// The levels of this process's log.
pub struct Switch {
    handle: reload::Handle<Targets, Registry>,
    default: &'static str,
    usual: Levels,
    /// Other levels, and their end.
    changed: Mutex<Option<(Levels, Instant)>>,
}

static SWITCH: OnceLock<Switch> = OnceLock::new();

/// The filter of the process's log, which [`switch`] changes from now on.
pub(super) fn filter(default: &'static str, usual: Levels) -> reload::Layer<Targets, Registry> {
    let (filter, handle) = reload::Layer::new(usual.filter());
    SWITCH.get_or_init(|| Switch { handle, default, usual, changed: Mutex::default() });
    filter
}

/// `None` in a process without a log.
pub fn switch() -> Option<&'static Switch> {
    SWITCH.get()
}

impl Switch {
    /// Logs by `text`, as [`Levels::parse`] reads it, until [`Self::view`] is asked at `until` or later.
    ///
    /// # Errors
    /// What is wrong with the text. Nothing changes then.
    pub fn set(&self, text: &str, until: Instant) -> Result<(), String> {
        let levels = Levels::parse(self.default, text)?;
        let mut changed = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        self.handle.reload(levels.filter()).map_err(|error| error.to_string())?;
        *changed = (levels != self.usual).then_some((levels, until));
        Ok(())
    }

    /// The levels now. Those whose time is over end here.
    pub fn view(&self) -> LevelsView {
        let now = Instant::now();
        let mut changed = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        if changed.take_if(|(_, until)| *until <= now).is_some() {
            // It fails only when the log is gone.
            let _gone = self.handle.reload(self.usual.filter());
            tracing::info!(levels = self.usual.0, "the log has its usual levels again");
        }
        let left = |until: Instant| (until - now + Duration::from_millis(999)).as_secs();
        LevelsView {
            levels: changed.as_ref().map_or(&self.usual, |(levels, _)| levels).0.clone(),
            usual: self.usual.0.clone(),
            seconds_left: changed.as_ref().map(|(_, until)| left(*until)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn levels_are_read_as_people_write_them() {
        for (text, meant) in [
            ("", "info"),
            (" DEBUG ", "debug"),
            ("Warning", "warn"),
            ("blkrepl_engine = debug,", "info,blkrepl_engine=debug"),
            ("blkrepl_engine::control, error", "error,blkrepl_engine::control=trace"),
        ] {
            assert_eq!(Levels::parse("info", text), Ok(Levels::at(meant)), "{text}");
        }
        for (text, named) in
            [("verbose", "no level"), ("engine=debug", "blkrepl_engine"), ("blkrepl=", "no level")]
        {
            assert!(Levels::parse("info", text).unwrap_err().contains(named), "{text}");
        }
    }

    #[test]
    fn openraft_is_heard_only_when_it_is_named() {
        for (text, heard) in
            [("info", false), ("trace", false), ("openraft=warn", true), ("openraft::core", true)]
        {
            let log = tracing_subscriber::registry().with(Levels::parse("info", text).unwrap().filter());
            tracing::subscriber::with_default(log, || {
                assert_eq!(tracing::enabled!(target: "openraft::core", Level::ERROR), heard, "{text}");
                assert!(tracing::enabled!(target: "blkrepl_ctl::node", Level::INFO), "{text}");
            });
        }
    }
}
