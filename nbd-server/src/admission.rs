//! Admission of connections: each accepted connection is served, refused with a reason, or closed.
//!
//! A connection beyond a limit may still negotiate, so that the client learns the reason: each export that it names is
//! refused with that reason. At most [`REFUSALS_MAX`] such connections exist at once, and further ones are closed. So a
//! flood of clients takes only bounded memory, and no connection slot of other clients.
//!
//! Never does: I/O.

use std::sync::Arc;

use blkrepl_tls::{Proof, TlsError};

use crate::export::{
    Admitting, ClientOrigin, ExportInfo, ExportRefusal, Exports, LocalSocket, Looking, TlsPolicy,
};
use crate::limits::{ClientHost, ConnectionLimits, ConnectionPermit, Connections, Full};
use crate::misbehaviour::{CounterKind, Guest, Misbehaviour};

/// Most connections that are kept open at once although they exceed a connection limit. They negotiate only so that
/// their clients learn why they are refused. Further connections are closed at once.
const REFUSALS_MAX: usize = 16;

/// The connection limits and counters that all listeners of a server share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionLimiter {
    exports: Arc<dyn Exports>,
    connections: Arc<Connections>,
    /// Counts the connections that exceed a limit and are kept open only to tell their clients so.
    refusals: Arc<Connections>,
    watch: Arc<Misbehaviour>,
}

/// A connection that may negotiate.
pub(crate) struct AdmittedConnection {
    /// Counts the connection against the connection limits until it is dropped, and records the client's misbehaviour.
    pub(crate) guest: Guest,
    /// The exports that the client may ask for.
    pub(crate) exports: Arc<dyn Exports>,
    /// The connection exceeds a limit, so each export is refused with the reason.
    pub(crate) refusal: bool,
}

impl ConnectionLimiter {
    pub(crate) fn new(exports: Arc<dyn Exports>, limits: ConnectionLimits) -> Self {
        let connections = Connections::new(limits);
        let refusals = Connections::new(ConnectionLimits { all: REFUSALS_MAX, per_client: REFUSALS_MAX });
        let watch = Misbehaviour::new(Arc::clone(&connections));
        Self { exports, connections, refusals, watch }
    }

    pub(crate) fn connections(&self) -> &Arc<Connections> {
        &self.connections
    }

    pub(crate) fn watch(&self) -> &Arc<Misbehaviour> {
        &self.watch
    }

    /// Applies the limits to a newly accepted connection. `None`: close it.
    pub(crate) fn receive(&self, host: ClientHost, peer: &str) -> Option<AdmittedConnection> {
        let guest = |ticket: ConnectionPermit| Guest::new(ticket, &self.watch, host, peer.to_owned());
        let full = match self.connections.enter(host) {
            Ok(ticket) => {
                self.watch.add(CounterKind::Accepted);
                let exports = Arc::clone(&self.exports);
                return Some(AdmittedConnection { guest: guest(ticket), exports, refusal: false });
            }
            Err(full) => full,
        };
        self.watch.full(host, peer, full);
        let ticket = self.refusals.enter(host).ok()?;
        let exports = Arc::new(NoRoom { exports: Arc::clone(&self.exports), full });
        Some(AdmittedConnection { guest: guest(ticket), exports, refusal: true })
    }
}

/// The exports for a client beyond a connection limit: they are listed, and each is refused.
struct NoRoom {
    exports: Arc<dyn Exports>,
    full: Full,
}

impl Exports for NoRoom {
    fn tls(&self, peer: ClientOrigin) -> TlsPolicy {
        self.exports.tls(peer)
    }

    fn for_local<'a>(&'a self, socket: LocalSocket<'a>) -> Looking<'a> {
        Box::pin(async move {
            let exports = self.exports.for_local(socket).await?;
            Some(Arc::new(Self { exports, full: self.full }) as Arc<dyn Exports>)
        })
    }

    fn for_client(&self, peer: ClientOrigin, proof: Proof) -> Option<Arc<dyn Exports>> {
        Some(Arc::new(Self { exports: self.exports.for_client(peer, proof)?, full: self.full }))
    }

    fn tls_failed(&self, peer: ClientOrigin, error: &TlsError) {
        self.exports.tls_failed(peer, error);
    }

    fn list(&self) -> Vec<String> {
        self.exports.list()
    }

    fn snapshots(&self, volume: &str) -> Vec<String> {
        self.exports.snapshots(volume)
    }

    fn open(&self, _name: &str) -> Result<ExportInfo, ExportRefusal> {
        Err(ExportRefusal::Policy(self.full.to_string()))
    }

    fn admit(&self, _name: &str, _peer: ClientOrigin) -> Admitting {
        Box::pin(std::future::ready(Err(ExportRefusal::Policy(self.full.to_string()))))
    }
}
