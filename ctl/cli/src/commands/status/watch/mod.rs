//! `status --watch`: the cluster live in a terminal, or as a stream of lines without one (docs/how-to/monitoring.md).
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

use blkrepl_api::Refusal;
use blkrepl_api::filter::VolumeFilter;

use feed::Feed;

/// Watches until the user ends it.
///
/// # Errors
/// The node does not answer the first time, or the output cannot be written.
pub(super) fn run(
    socket: &Path,
    interval: Duration,
    json: bool,
    filter: &VolumeFilter,
) -> anyhow::Result<()> {
    let mut feed = Feed::new(socket);
    // Fail if the first reading fails, since the socket path may be wrong. Later failures are shown and retried.
    let first = feed.read().map_err(Refusal::from)?;
    filter.check(&first.status)?;
    let has_terminal = std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
    if has_terminal && !json {
        terminal::run(socket, feed, first, interval, filter)
    } else {
        stream::run(feed, first, interval, json, filter)
    }
}
