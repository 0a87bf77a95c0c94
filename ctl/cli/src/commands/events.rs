//! `blkrepl events`.

use std::io::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use blkrepl_api::client::{self, ANSWER_TIMEOUT, AdminClient, ClientError};
use blkrepl_api::events::EventRecord;
use blkrepl_api::history::HistoryView;
use blkrepl_api::time::parse_time;
use blkrepl_api::{Refusal, RefusalKind, render, request};
use blkrepl_host::console;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// How often `--follow` asks for new entries of the history.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Show what has happened in the cluster.
///
/// The cluster's history has failovers, moves, changes of nodes, volumes and services, findings, and who typed which
/// command. It is the same on every node, outlives restarts, and keeps the last 2,000 entries.
///
/// Each node also has events of its own, with details such as connections and resyncs. It keeps the last 10,000 of them
/// until it stops.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show what has happened in the last ten minutes", "blkrepl events --since 10m"),
    ("Keep printing new events, until Ctrl-C", "blkrepl events --follow"),
    ("Show the details that the asked node has seen", "blkrepl events --local"),
    ("Give the cluster's history to a program", "blkrepl events --cluster --json"),
]))]
pub(crate) struct EventsArgs {
    /// Show the cluster's history. This is the default, unless --json or --after is given.
    #[arg(long)]
    cluster: bool,
    /// Show the asked node's own events. This is the default with --json or --after.
    #[arg(long, conflicts_with = "cluster")]
    local: bool,
    /// Keep printing events as they happen.
    #[arg(short, long)]
    follow: bool,
    /// Show only events after this time: an age such as 10m, or a date in UTC such as "2026-01-31 18:00".
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<SystemTime>,
    /// Show only events whose sequence number is higher than SEQ.
    #[arg(long, value_name = "SEQ")]
    after: Option<u64>,
}

impl EventsArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let after = self.after.unwrap_or(0);
        // Programs that were written before there was a history expect the node's own events, and their numbers.
        if self.local || !self.cluster && (invocation.json || self.after.is_some()) {
            return self.show_own(invocation, after);
        }
        let refusal = match client::ask(&invocation.socket, &request::History { after }, ANSWER_TIMEOUT) {
            Ok(history) => return self.show_history(invocation, history, after),
            Err(refused @ ClientError::Refused(_)) => Refusal::from(refused),
            Err(error) => return Err(Refusal::from(error).into()),
        };
        if self.cluster || refusal.kind == RefusalKind::Denied {
            return Err(refusal.into());
        }
        console::err(format!("These are only the asked node's own events. There is no history: {refusal}"));
        self.show_own(invocation, after)
    }

    fn show_history(
        &self,
        invocation: &Invocation,
        mut history: HistoryView,
        mut after: u64,
    ) -> anyhow::Result<()> {
        let warn = || {
            console::err(
                "The asked node reaches no quorum, and may lack the newest entries. `blkrepl events --local` shows \
                 what it has seen.",
            );
        };
        if !self.follow {
            self.print_all(invocation, history.events)?;
            if !history.current {
                warn();
            }
            return Ok(());
        }
        let mut was_current = true;
        loop {
            for event in &history.events {
                after = event.seq;
                self.print_one(invocation, event)?;
            }
            if std::mem::replace(&mut was_current, history.current) && !history.current {
                warn();
            }
            std::thread::sleep(POLL_INTERVAL);
            history = invocation.ask(&request::History { after })?;
        }
    }

    fn show_own(&self, invocation: &Invocation, after: u64) -> anyhow::Result<()> {
        let request = request::Events { after, follow: self.follow };
        if !self.follow {
            return self.print_all(invocation, invocation.ask(&request)?);
        }
        let mut client = AdminClient::connect(&invocation.socket, ANSWER_TIMEOUT)?;
        client.send(&request.into())?;
        client.wait_forever()?;
        while let Some(event) = client.receive::<EventRecord>()? {
            self.print_one(invocation, &event)?;
        }
        anyhow::bail!(
            "the node ended the stream, probably because it stopped; run the command again when it is back"
        )
    }

    fn is_wanted(&self, event: &EventRecord) -> bool {
        let since = self.since.unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH).unwrap_or_default();
        u128::from(event.time_ms) >= since.as_millis()
    }

    fn print_all(&self, invocation: &Invocation, mut all: Vec<EventRecord>) -> anyhow::Result<()> {
        all.retain(|event| self.is_wanted(event));
        invocation.print(&all, || all.iter().map(|e| format!("{}\n", render::event(e))).collect())
    }

    fn print_one(&self, invocation: &Invocation, event: &EventRecord) -> anyhow::Result<()> {
        if self.is_wanted(event) {
            let line = if invocation.json { serde_json::to_string(event)? } else { render::event(event) };
            writeln!(std::io::stdout().lock(), "{line}")?;
        }
        Ok(())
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
    let since =
        parse_time(text, Duration::MAX)?.and_then(|age| SystemTime::now().checked_sub(age)).or_else(date);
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
