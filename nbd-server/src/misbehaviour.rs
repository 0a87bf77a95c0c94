//! Counts client misbehaviour and refusals by kind, and logs them with a rate limit.
//!
//! Each kind and client host gets at most one log line per [`LOG_INTERVAL`], which says how many lines were suppressed
//! since the previous one. The counters include every occurrence. Memory: one entry per kind and host, at most
//! [`LINES_MAX`]; further hosts share one entry per kind.
//!
//! Never does: deciding what is wrong, or closing a connection. Successful requests are not counted here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blkrepl_reactor::client::{CloseReason, FrontRequest};

use crate::limits::{ClientHost, ConnectionPermit, Connections, Full};
use crate::proto::NbdErrno;

/// Minimum time between two log lines of the same kind about the same client host.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Most combinations of client host and [`CounterKind`] that have a log rate limit of their own.
const LINES_MAX: usize = 256;

/// The kinds of connection events and client errors that the server counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CounterKind {
    Accepted,
    RefusedAll,
    RefusedPerClient,
    RefusedDescriptors,
    RefusedVolume,
    HandshakeTimeout,
    HandshakeViolation,
    Violation,
    RequestPerm,
    RequestIo,
    RequestInval,
    RequestNoSpc,
    RequestNotSup,
    RequestShutdown,
    ClosedStalled,
    ClosedUnread,
    ClosedIdle,
}

impl CounterKind {
    /// All kinds, each with its name in the node's status, in the order of their discriminants.
    const ALL: [(Self, &'static str); 17] = [
        (Self::Accepted, "accepted"),
        (Self::RefusedAll, "refused_connections_max"),
        (Self::RefusedPerClient, "refused_connections_per_client_max"),
        (Self::RefusedDescriptors, "refused_descriptors"),
        (Self::RefusedVolume, "refused_volume_max"),
        (Self::HandshakeTimeout, "handshake_timeouts"),
        (Self::HandshakeViolation, "handshake_violations"),
        (Self::Violation, "violations"),
        (Self::RequestPerm, "requests_eperm"),
        (Self::RequestIo, "requests_eio"),
        (Self::RequestInval, "requests_einval"),
        (Self::RequestNoSpc, "requests_enospc"),
        (Self::RequestNotSup, "requests_enotsup"),
        (Self::RequestShutdown, "requests_eshutdown"),
        (Self::ClosedStalled, "closed_stalled"),
        (Self::ClosedUnread, "closed_unread"),
        (Self::ClosedIdle, "closed_idle"),
    ];
}

/// A server's counters of misbehaviour, and the state of its log rate limit.
#[derive(Debug)]
pub struct Misbehaviour {
    counts: [AtomicU64; CounterKind::ALL.len()],
    connections: Arc<Connections>,
    log: Mutex<Limiter>,
}

impl Misbehaviour {
    pub(crate) fn new(connections: Arc<Connections>) -> Arc<Self> {
        Arc::new(Self {
            counts: std::array::from_fn(|_| AtomicU64::new(0)),
            connections,
            log: Mutex::default(),
        })
    }

    /// All counters since the server started, by name, plus the current number of connections under the name `open`.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let open = ("open".to_owned(), self.connections.open() as u64);
        let counted = CounterKind::ALL.iter().map(|(kind, name)| ((*name).to_owned(), self.count(*kind)));
        std::iter::once(open).chain(counted).collect()
    }

    pub(crate) fn count(&self, kind: CounterKind) -> u64 {
        self.counts[kind as usize].load(Ordering::Relaxed)
    }

    /// Counts an occurrence without logging it.
    pub(crate) fn add(&self, kind: CounterKind) {
        self.counts[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an occurrence, and logs it unless the rate limit suppresses it.
    pub(crate) fn note(&self, kind: CounterKind, host: ClientHost, text: impl FnOnce() -> String) {
        self.add(kind);
        let said = self.log.lock().unwrap_or_else(PoisonError::into_inner).say(kind, host, Instant::now());
        match said {
            Some(0) => tracing::warn!("{}", text()),
            Some(more) => {
                tracing::warn!("{} ({more} more of this kind from {host} since the last such line)", text());
            }
            None => {}
        }
    }

    /// Records a connection that a limit refuses.
    pub(crate) fn full(&self, host: ClientHost, peer: &str, full: Full) {
        let kind = match full {
            Full::All(_) => CounterKind::RefusedAll,
            Full::Client(_) => CounterKind::RefusedPerClient,
        };
        self.note(kind, host, || format!("NBD client {peer} refused: {full}"));
    }
}

/// The log rate limit: when a line was last logged, by client host and kind of event. While the table has [`LINES_MAX`]
/// recent entries, further hosts share one entry per kind, with the host `None`.
#[derive(Debug, Default)]
struct Limiter {
    lines: BTreeMap<(Option<ClientHost>, CounterKind), Line>,
}

#[derive(Debug)]
struct Line {
    at: Instant,
    held_back: u64,
}

impl Limiter {
    /// Applies the rate limit to a log line. `None` if the line is to be suppressed. Otherwise, how many such lines
    /// were suppressed since the last one that was logged.
    fn say(&mut self, kind: CounterKind, host: ClientHost, now: Instant) -> Option<u64> {
        let mut key = (Some(host), kind);
        if !self.lines.contains_key(&key) && self.lines.len() >= LINES_MAX {
            self.lines.retain(|_, line| now.saturating_duration_since(line.at) < LOG_INTERVAL);
            if self.lines.len() >= LINES_MAX {
                key.0 = None;
            }
        }
        match self.lines.get_mut(&key) {
            Some(line) if now.saturating_duration_since(line.at) < LOG_INTERVAL => {
                line.held_back += 1;
                None
            }
            Some(line) => {
                line.at = now;
                Some(std::mem::take(&mut line.held_back))
            }
            None => {
                self.lines.insert(key, Line { at: now, held_back: 0 });
                Some(0)
            }
        }
    }
}

/// Holds the slot of one client connection, and records that client's misbehaviour. The code that serves the connection
/// owns the `Guest`, and drops it when the connection is closed.
#[derive(Debug)]
pub(crate) struct Guest {
    _ticket: ConnectionPermit,
    watch: Arc<Misbehaviour>,
    host: ClientHost,
    peer: String,
}

impl Guest {
    pub(crate) fn new(
        ticket: ConnectionPermit,
        watch: &Arc<Misbehaviour>,
        host: ClientHost,
        peer: String,
    ) -> Self {
        Self { _ticket: ticket, watch: Arc::clone(watch), host, peer }
    }

    fn note(&self, kind: CounterKind, what: impl FnOnce() -> String) {
        self.watch.note(kind, self.host, || format!("NBD client {} {}", self.peer, what()));
    }

    /// Records that the client did not finish its negotiation within `limit`.
    pub(crate) fn was_slow(&self, limit: Duration) {
        self.note(CounterKind::HandshakeTimeout, || {
            format!("closed: its handshake was not done within {limit:?}")
        });
    }

    /// Records that the client violated the protocol in the negotiation.
    pub(crate) fn broke_handshake(&self, text: &str) {
        self.note(CounterKind::HandshakeViolation, || format!("closed in its handshake: {text}"));
    }

    /// Records that the client violated the protocol in the transmission phase.
    pub(crate) fn broke_protocol(&self, text: &str) {
        self.note(CounterKind::Violation, || format!("closed: {text}"));
    }

    /// Records that a request of the client is answered with an error.
    pub(crate) fn was_refused(&self, request: &FrontRequest, error: NbdErrno) {
        let kind = match error {
            // Errors that are not the client's fault are logged where they happen.
            NbdErrno::Io => return self.watch.add(CounterKind::RequestIo),
            NbdErrno::Shutdown => return self.watch.add(CounterKind::RequestShutdown),
            // Not a mistake: a client asks for fast zeroing to find out whether it is supported.
            NbdErrno::NotSup => return self.watch.add(CounterKind::RequestNotSup),
            NbdErrno::Perm => CounterKind::RequestPerm,
            NbdErrno::NoSpc => CounterKind::RequestNoSpc,
            _ => CounterKind::RequestInval,
        };
        self.note(kind, || {
            let FrontRequest { op, offset, len, .. } = request;
            format!("has a request refused with {error}: {op:?} of {len} bytes at {offset}")
        });
    }

    /// Records why the connection was closed, if the reason is a timeout or the volume's limit on connections.
    pub(crate) fn was_closed(&self, end: CloseReason) {
        match end {
            CloseReason::Stalled => {
                self.note(CounterKind::ClosedStalled, || {
                    "closed: it takes no answers, or does not send what it announced".into()
                });
            }
            CloseReason::Unread => {
                self.note(CounterKind::ClosedUnread, || "closed: it could not be read for too long".into());
            }
            CloseReason::Idle => {
                self.note(CounterKind::ClosedIdle, || {
                    "closed: it asked nothing for too long (nbd.idle_timeout_s)".into()
                });
            }
            CloseReason::Full => {
                self.note(CounterKind::RefusedVolume, || {
                    "closed: its volume has as many connections as it takes".into()
                });
            }
            // A violation is already counted by `broke_protocol`, and the other reasons are not counted.
            CloseReason::Client
            | CloseReason::Lost
            | CloseReason::Violation
            | CloseReason::Replaced
            | CloseReason::Server => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use blkrepl_reactor::client::FrontOp;

    use super::*;
    use crate::limits::ConnectionLimits;

    fn host(n: u32) -> ClientHost {
        ClientHost::Remote(IpAddr::from((0x0a00_0000 + n).to_be_bytes()))
    }

    /// A server's counters, and a connection that they count.
    fn guest() -> (Arc<Misbehaviour>, Guest) {
        let connections = Connections::new(ConnectionLimits::default());
        let watch = Misbehaviour::new(Arc::clone(&connections));
        let ticket = connections.enter(ClientHost::Local).unwrap();
        let guest = Guest::new(ticket, &watch, ClientHost::Local, "test".into());
        (watch, guest)
    }

    #[test]
    fn each_kind_has_its_number_and_a_name_of_its_own() {
        let names: std::collections::BTreeSet<_> = CounterKind::ALL.iter().map(|(_, name)| name).collect();
        assert_eq!(names.len(), CounterKind::ALL.len());
        assert!(CounterKind::ALL.iter().enumerate().all(|(n, (kind, _))| *kind as usize == n));
    }

    #[test]
    fn a_kind_has_one_line_per_host_and_pause_which_says_how_many_there_were() {
        let mut log = Limiter::default();
        let start = Instant::now();
        assert_eq!(log.say(CounterKind::Violation, host(1), start), Some(0));
        for _ in 0..1000 {
            assert_eq!(log.say(CounterKind::Violation, host(1), start + LOG_INTERVAL / 2), None);
        }
        assert_eq!(
            log.say(CounterKind::ClosedIdle, host(1), start + LOG_INTERVAL / 2),
            Some(0),
            "another kind"
        );
        assert_eq!(
            log.say(CounterKind::Violation, host(2), start + LOG_INTERVAL / 2),
            Some(0),
            "another host"
        );
        assert_eq!(log.say(CounterKind::Violation, host(1), start + LOG_INTERVAL), Some(1000));
        assert_eq!(log.say(CounterKind::Violation, host(1), start + LOG_INTERVAL), None);
    }

    #[test]
    fn hosts_without_number_take_bounded_memory_and_few_lines() {
        let mut log = Limiter::default();
        let start = Instant::now();
        let said =
            (0..100_000).filter(|n| log.say(CounterKind::Violation, host(*n), start).is_some()).count();
        assert_eq!((said, log.lines.len()), (LINES_MAX + 1, LINES_MAX + 1));
        // Entries older than `LOG_INTERVAL` are evicted to make room for a new host.
        assert_eq!(log.say(CounterKind::Violation, host(200_000), start + LOG_INTERVAL), Some(0));
        assert_eq!(log.lines.len(), 1);
    }

    #[test]
    fn what_is_noted_is_counted_by_name() {
        let (watch, guest) = guest();
        guest.broke_protocol("garbage");
        guest.broke_protocol("garbage");
        guest.was_closed(CloseReason::Idle);
        guest.was_closed(CloseReason::Client);
        let counts = watch.counts();
        assert_eq!((counts["violations"], counts["closed_idle"], counts["closed_unread"]), (2, 1, 0));
        assert_eq!(counts.len(), CounterKind::ALL.len() + 1);
    }

    #[test]
    fn a_request_that_is_not_supported_is_counted_as_that_and_not_told_of() {
        let (watch, guest) = guest();
        let request = FrontRequest {
            handle: 1,
            op: FrontOp::WriteZeroes,
            offset: 0,
            len: 4096,
            payload: 0,
            fua: false,
            no_hole: true,
            one: false,
            error: None,
        };
        let lines = || watch.log.lock().unwrap().lines.len();
        guest.was_refused(&request, NbdErrno::NotSup);
        assert_eq!(
            (watch.count(CounterKind::RequestNotSup), watch.count(CounterKind::RequestInval), lines()),
            (1, 0, 0)
        );
        guest.was_refused(&request, NbdErrno::Inval);
        assert_eq!(
            (watch.count(CounterKind::RequestNotSup), watch.count(CounterKind::RequestInval), lines()),
            (1, 1, 1)
        );
    }
}
