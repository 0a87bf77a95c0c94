//! `blkrepl log`: the levels of this node's log.

use std::time::{Duration, Instant};

use blkrepl_api::{LevelsView, Refusal};
use blkrepl_host::log::levels;
use blkrepl_host::task;

/// How long changed levels last by default: a forgotten `debug` must not fill the disk.
const TIME_DEFAULT: Duration = Duration::from_secs(3600);
/// The longest that changed levels may last.
const TIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Sets the levels if some are given, and returns the levels in effect.
pub(crate) fn levels(wanted: Option<&str>, for_s: Option<u64>) -> Result<LevelsView, Refusal> {
    let switch = levels::switch().ok_or_else(|| Refusal::failed("this process has no log"))?;
    if let Some(text) = wanted {
        let time = for_s.map_or(TIME_DEFAULT, Duration::from_secs);
        if time.is_zero() || time > TIME_MAX {
            let text = "other levels hold for 1s to 30d; for good, set log.levels in node.toml and reload it";
            return Err(Refusal::invalid(text));
        }
        let until = Instant::now() + time;
        switch.set(text, until).map_err(Refusal::invalid)?;
        task::spawn(async move {
            tokio::time::sleep_until(until.into()).await;
            switch.view();
        });
    }
    Ok(switch.view())
}
