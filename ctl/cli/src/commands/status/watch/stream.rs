//! `status --watch` into a pipe or file: a line for each reading, of text or of JSON.

use std::io::Write;
use std::time::Duration;

use blkrepl_api::events::{format_wall, wall_ms};
use blkrepl_api::filter::VolumeFilter;
use blkrepl_api::overview::Overview;
use blkrepl_api::{Refusal, Reply};

use super::details::load_in_words;
use super::feed::{Feed, Reading};

/// Prints one line for each reading, until the output fails or a signal ends the process.
pub(super) fn run(
    mut feed: Feed,
    first: Reading,
    interval: Duration,
    json: bool,
    filter: &VolumeFilter,
) -> anyhow::Result<()> {
    let mut reading = Ok(first);
    loop {
        let line = match reading {
            Ok(Reading { mut status, .. }) if json => {
                filter.apply(&mut status);
                serde_json::to_string(&status)?
            }
            Err(refusal) if json => serde_json::to_string(&Reply::from(refusal))?,
            Ok(reading) => text(&reading),
            Err::<_, Refusal>(refusal) => format!("{}  lost  {refusal}", format_wall(wall_ms())),
        };
        writeln!(std::io::stdout().lock(), "{line}")?;
        std::thread::sleep(interval);
        reading = feed.read().map_err(Refusal::from);
    }
}

fn text(reading: &Reading) -> String {
    let overview = Overview::of(&reading.status, &reading.loads);
    let level = format!("{:?}", overview.level).to_lowercase();
    let load =
        overview.load.map_or_else(String::new, |load| format!(" | {}", load_in_words(&load).join(", ")));
    format!("{}  {level:<4}  {}{load}", format_wall(reading.time_ms), overview.findings.join("; "))
}
