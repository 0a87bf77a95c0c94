//! The log levels: parsing them, and changing them while the process runs.

use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use blkrepl_api::LevelsView;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{Registry, reload};

use super::filter::Filter;
use crate::errors::InvalidValue;
use crate::sync::lock;

/// The valid first segments of a module name: the crates, and the first segments of their aliases.
const CRATES: [&str; 17] = [
    "blkrepl",
    "blkrepl_api",
    "blkrepl_cluster",
    "blkrepl_core",
    "blkrepl_ctl",
    "blkrepl_device",
    "blkrepl_disks",
    "blkrepl_engine",
    "blkrepl_host",
    "blkrepl_nbd",
    "blkrepl_node",
    "blkrepl_raft",
    "blkrepl_reactor",
    "blkrepl_storage",
    "blkrepl_supervisor",
    "blkrepl_tls",
    "openraft",
];

/// Validated directives, as the operator wrote them: the default level, followed by the levels of single modules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Levels(String);

impl Levels {
    pub(super) fn at(level: &str) -> Self {
        Self(level.to_owned())
    }

    /// Reads `debug`, or `blkrepl_engine=debug,openraft=info`. Modules that are not named have level `default`.
    ///
    /// # Errors
    /// What is wrong, and what would be right.
    pub(super) fn parse(default: &str, text: &str) -> Result<Self, InvalidValue> {
        let mut directives = vec![default.to_owned()];
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            match part.split_once('=') {
                Some((module, word)) => {
                    directives.push(format!("{}={}", checked(module.trim())?, level(word)?))
                }
                // In `tracing`, a module without a level enables all its lines.
                None if checked(part).is_ok() => directives.push(format!("{part}=trace")),
                None => directives[0] = level(part)?,
            }
        }
        Ok(Self(directives.join(",")))
    }

    pub(super) fn filter(&self) -> Filter {
        let level = |word: &str| word.parse().expect("the directives were checked");
        let mut directives = self.0.split(',');
        let mut filter = Filter::new(level(directives.next().unwrap_or_default()));
        // openraft logs every message to a node that is down, so it is off by default. The control plane logs what an
        // operator needs to know about such a node. A later directive for the same module wins.
        filter.set("openraft", LevelFilter::OFF);
        for (module, word) in directives.filter_map(|directive| directive.split_once('=')) {
            filter.set(module, level(word));
        }
        filter
    }
}

fn checked(module: &str) -> Result<&str, InvalidValue> {
    let is_path = module.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'));
    if is_path && CRATES.contains(&module.split("::").next().unwrap_or_default()) {
        return Ok(module);
    }
    Err(InvalidValue(format!("no module is named '{module}'; names begin with one of {}", CRATES.join(", "))))
}

fn level(word: &str) -> Result<String, InvalidValue> {
    let word = word.trim().to_lowercase();
    match word.replace("warning", "warn").parse::<LevelFilter>() {
        Ok(level) if !word.is_empty() => Ok(level.to_string()),
        _ => Err(InvalidValue(format!("'{word}' is no level; use off, error, warn, info, debug or trace"))),
    }
}

/// Changes the log levels of this process at run time.
pub struct Switch {
    handle: reload::Handle<Filter, Registry>,
    default: &'static str,
    /// The levels of `BLKREPL_LOG`.
    inherited: Levels,
    /// The levels of `node.toml`, or else `inherited`.
    usual: Mutex<Levels>,
    /// Temporary levels, and the time at which they expire.
    changed: Mutex<Option<(Levels, Instant)>>,
}

static SWITCH: OnceLock<Switch> = OnceLock::new();

/// Creates the filter layer of the process's log, and registers it so that [`switch`] can change its levels.
pub(super) fn filter(default: &'static str, usual: Levels) -> reload::Layer<Filter, Registry> {
    let (filter, handle) = reload::Layer::new(usual.filter());
    let inherited = usual.clone();
    let usual = Mutex::new(usual);
    SWITCH.get_or_init(|| Switch { handle, default, inherited, usual, changed: Mutex::default() });
    filter
}

/// The process's [`Switch`]; `None` if logging has not been set up.
pub fn switch() -> Option<&'static Switch> {
    SWITCH.get()
}

/// Checks levels such as `info,blkrepl_raft=debug`.
pub(crate) fn check(text: &str) -> Result<(), InvalidValue> {
    Levels::parse("info", text).map(drop)
}

/// Makes the levels of `node.toml` the usual levels of this process, or with `None` those of `BLKREPL_LOG`. Temporary
/// levels stay until they expire.
pub fn configure(text: Option<&str>) {
    let Some(switch) = switch() else { return };
    let given = text.and_then(|text| Levels::parse(switch.default, text).ok());
    let levels = given.unwrap_or_else(|| switch.inherited.clone());
    let changed = lock(&switch.changed);
    if changed.is_none() {
        // The reload fails only if the log's subscriber has been dropped.
        let _gone = switch.handle.reload(levels.filter());
    }
    *lock(&switch.usual) = levels;
}

impl Switch {
    fn usual(&self) -> Levels {
        lock(&self.usual).clone()
    }

    /// Applies the levels in `text` (such as `info,blkrepl_raft=debug`). They end with the first call of [`Self::view`]
    /// at or after `until`.
    ///
    /// # Errors
    /// What is wrong with the text. Nothing changes then.
    pub fn set(&self, text: &str, until: Instant) -> Result<(), InvalidValue> {
        let levels = Levels::parse(self.default, text)?;
        let mut changed = lock(&self.changed);
        self.handle.reload(levels.filter()).map_err(|error| InvalidValue(error.to_string()))?;
        *changed = (levels != self.usual()).then_some((levels, until));
        Ok(())
    }

    /// Returns the current levels, after resetting temporary levels that have expired.
    pub fn view(&self) -> LevelsView {
        let now = Instant::now();
        let mut changed = lock(&self.changed);
        let usual = self.usual();
        if changed.take_if(|(_, until)| *until <= now).is_some() {
            // The reload fails only if the log's subscriber has been dropped.
            let _gone = self.handle.reload(usual.filter());
            tracing::info!(levels = usual.0, "the log has its usual levels again");
        }
        let left = |until: Instant| (until - now + Duration::from_millis(999)).as_secs();
        LevelsView {
            levels: changed.as_ref().map_or(&usual, |(levels, _)| levels).0.clone(),
            usual: usual.0,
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
            assert!(Levels::parse("info", text).unwrap_err().to_string().contains(named), "{text}");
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
                assert!(tracing::enabled!(target: "blkrepl_node", Level::INFO), "{text}");
            });
        }
    }
}
