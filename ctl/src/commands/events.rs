//! `blkrepl events`.

use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use blkrepl_api::client::{ANSWER_TIMEOUT, AdminClient};
use blkrepl_api::events::EventRecord;
use blkrepl_api::time::parse_time;
use blkrepl_api::{render, request};
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show the events of the asked node.
///
/// A node keeps its last 10,000 events, and none from before the start of its process.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the events of the last ten minutes", "blkrepl events --since 10m"),
    ("Keep printing new events, until Ctrl-C", "blkrepl events --follow"),
]))]
pub(crate) struct EventsArgs {
    /// Keep printing events as they happen.
    #[arg(short, long)]
    follow: bool,
    /// Show only events after this time: an age such as 10m, or a date in UTC such as "2026-01-31 18:00".
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<SystemTime>,
    /// Show only events whose sequence number is higher than SEQ.
    #[arg(long, value_name = "SEQ", default_value_t = 0)]
    after: u64,
}

impl EventsArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let request = request::Events { after: self.after, follow: self.follow };
        let since = self.since.unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH).unwrap_or_default();
        let is_wanted = |event: &EventRecord| u128::from(event.time_ms) >= since.as_millis();
        if !self.follow {
            let mut all = invocation.ask(&request)?;
            all.retain(is_wanted);
            let text = || all.iter().map(|e| format!("{}\n", render::event(e))).collect::<String>();
            return invocation.print(&all, text);
        }
        let mut client = AdminClient::connect(&invocation.socket, ANSWER_TIMEOUT)?;
        client.send(&request.into())?;
        client.wait_forever()?;
        while let Some(event) = client.receive::<EventRecord>()? {
            if is_wanted(&event) {
                let line =
                    if invocation.json { serde_json::to_string(&event)? } else { render::event(&event) };
                writeln!(std::io::stdout().lock(), "{line}")?;
            }
        }
        anyhow::bail!(
            "the node ended the stream, probably because it stopped; run the command again when it is back"
        )
    }
}

fn parse_since(text: &str) -> anyhow::Result<SystemTime> {
    let text = text.trim().trim_end_matches(" ago");
    // A date may lack its seconds, or its time of day.
    let date = || {
        ["", ":00", " 00:00:00"]
            .iter()
            .find_map(|rest| humantime::parse_rfc3339_weak(&format!("{text}{rest}")).ok())
    };
    let since = parse_time(text).and_then(|age| SystemTime::now().checked_sub(age)).or_else(date);
    since.context("give an age such as 10m, or a time in UTC such as \"2026-01-31 18:00\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_begin_at_an_age_or_at_a_time() {
        let at = |text| humantime::format_rfc3339_seconds(parse_since(text).unwrap()).to_string();
        for text in ["2026-01-31", "2026-01-31 00:00", "2026-01-31 00:00:00.000", "2026-01-31T00:00:00Z"] {
            assert_eq!(at(text), "2026-01-31T00:00:00Z");
        }
        let age = parse_since("2h ago").unwrap().elapsed().unwrap();
        assert_eq!(age.as_secs() / 3600, 2);
        assert!(parse_since("31.1.2026").unwrap_err().to_string().contains("such as"));
    }
}
