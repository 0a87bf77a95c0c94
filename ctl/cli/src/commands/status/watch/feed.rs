//! Asks the node for its status, the history and its new events, also across restarts of the node.

use std::path::{Path, PathBuf};
use std::time::Instant;

use blkrepl_api::client::{self, ClientError, STATUS_TIMEOUT};
use blkrepl_api::events::{EventRecord, wall_ms};
use blkrepl_api::overview::load::{Loads, Meter};
use blkrepl_api::{StatusView, request};

/// One answer of the node.
pub(super) struct Reading {
    pub(super) status: StatusView,
    pub(super) loads: Loads,
    /// The events since the previous reading.
    pub(super) events: Vec<EventRecord>,
    /// The entries of the cluster's history since the previous reading.
    pub(super) history: Vec<EventRecord>,
    pub(super) time_ms: u64,
}

pub(super) struct Feed {
    socket: PathBuf,
    meter: Meter,
    last_event: Option<EventRecord>,
    /// Number of the last entry of the history that was read.
    last_entry: u64,
}

impl Feed {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.into(), meter: Meter::default(), last_event: None, last_entry: 0 }
    }

    pub(super) fn read(&mut self) -> Result<Reading, ClientError> {
        let status = client::status(&self.socket)?;
        let at = Instant::now();
        let time_ms = wall_ms();
        let history =
            match client::ask(&self.socket, &request::History { after: self.last_entry }, STATUS_TIMEOUT) {
                // A cluster with a node of an earlier release has no history.
                Err(ClientError::Refused(_)) => Vec::new(),
                answer => answer?.events,
            };
        let events = self.new_events()?;
        self.last_entry = history.last().map_or(self.last_entry, |entry| entry.seq);
        Ok(Reading { loads: self.meter.read(&status, at), status, events, history, time_ms })
    }

    /// Fetches the events since the previous call. Sequence numbers restart when the node restarts, so the last known
    /// event is fetched again as a check. If it is missing, all events count as new.
    fn new_events(&mut self) -> Result<Vec<EventRecord>, ClientError> {
        let after = |after| -> Result<Vec<EventRecord>, ClientError> {
            client::ask(&self.socket, &request::Events { after, follow: false }, STATUS_TIMEOUT)
        };
        let events = match &self.last_event {
            Some(last) => match after(last.seq.saturating_sub(1))?.split_first() {
                Some((first, new)) if first == last => new.to_vec(),
                _ => after(0)?,
            },
            None => after(0)?,
        };
        self.last_event = events.last().cloned().or(self.last_event.take());
        Ok(events)
    }
}
