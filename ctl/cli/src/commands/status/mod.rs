//! `blkrepl status`.

mod watch;

use std::time::Duration;

use anyhow::Context;
use blkrepl_api::filter::VolumeFilter;
use blkrepl_api::render;
use blkrepl_api::time::parse_time;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Show what exists and where it runs: nodes, volumes and services.
///
/// More than 64 volumes are summed up, with trouble first. JSON has every volume that is selected.
///
/// With --watch and --json, each refresh prints one status object, or an error object while the node does not answer.
/// `NO_COLOR=1` turns the colours of --watch off.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the cluster", "blkrepl status"),
    (
        "Ask a node whose admin socket you name, and print JSON",
        "blkrepl --admin /run/blkrepl/admin.sock --json status",
    ),
    ("Show only the volumes with a label", "blkrepl status --label app=shop"),
    ("Show the cluster live, with load and events", "blkrepl status --watch"),
]))]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    filter: VolumeFilter,
    /// Show each volume in full, however many there are.
    #[arg(long, short)]
    all: bool,
    /// Keep showing the status, with load and events. Press `?` for a list of the keys. Without a terminal, print one
    /// line for each refresh.
    #[arg(long, short)]
    watch: bool,
    /// Seconds between two refreshes of --watch.
    #[arg(long, value_name = "SECONDS", requires = "watch", default_value = "1", value_parser = parse_interval)]
    interval: Duration,
}

impl StatusArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if self.watch {
            return watch::run(&invocation.socket, self.interval, invocation.json, &self.filter);
        }
        let mut view = invocation.status()?;
        self.filter.check(&view)?;
        if invocation.json {
            self.filter.apply(&mut view);
        }
        invocation.print(&view, || render::selection(&view, &self.filter, self.all))
    }
}

fn parse_interval(text: &str) -> anyhow::Result<Duration> {
    let allowed = Duration::from_millis(200)..=Duration::from_secs(3600);
    let time = parse_time(text, *allowed.end())?.filter(|time| allowed.contains(time));
    time.context("give a time from 0.2 to 3600 seconds, such as 5 or 500ms")
}
