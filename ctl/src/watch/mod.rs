//! `status --watch`: the cluster live in a terminal, or as a stream of lines without one (docs/watching.md).
//!
//! `feed` asks the node, `app` holds what is known and takes keys, `draw` paints it, `terminal` runs the loop.
//! A key changes nothing by itself: it has `job` run the command that an operator would type.

mod app;
mod details;
mod draw;
mod feed;
mod job;
mod stream;
mod table;
mod terminal;
#[cfg(test)]
mod tests;

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use clap::Args;

use crate::admin::Refusal;
use feed::Feed;

/// `blkrepl status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Keep showing it, with load and events; `?` lists the keys. Without a terminal, print a line for each reading.
    #[arg(long, short)]
    pub watch: bool,
    /// Seconds between two readings of --watch.
    #[arg(long, value_name = "SECONDS", requires = "watch", default_value = "1", value_parser = parse_interval)]
    pub interval: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse::<f64>().ok().filter(|seconds| (0.2..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("give a number of seconds from 0.2 to 3600, such as 5")
}

/// Watches until the user ends it.
///
/// # Errors
/// The node does not answer the first time, or the output cannot be written.
pub fn run(socket: &Path, interval: Duration, json: bool) -> anyhow::Result<()> {
    let mut feed = Feed::new(socket);
    // A wrong socket is an error. Only a node that was there is waited for.
    let first = feed.read().map_err(Refusal::from)?;
    let has_terminal = std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
    if has_terminal && !json {
        terminal::run(socket, feed, first, interval)
    } else {
        stream::run(feed, first, interval, json)
    }
}
