//! Admission of connections: each accepted one is served, refused with a reason, or closed.
//!
//! A connection beyond a limit may negotiate, and each export that it names is refused with the reason. At most
//! [`REFUSALS_MAX`] connections are refused in this way at once; any more are closed. So a flood of clients costs
//! neither memory nor the places of others.
//!
//! Never does: I/O.

use std::sync::Arc;

use blkrepl_engine::tls::{Proof, TlsError};

use crate::export::{Admitting, ExportInfo, ExportRefusal, Exports, LocalSocket, Looking, Peer, TlsPolicy};
use crate::limits::{ClientHost, ConnectionLimits, Connections, Full, Ticket};
use crate::misbehaviour::{Guest, Kind, Misbehaviour};

/// Most connections at once that are refused with a reason.
const REFUSALS_MAX: usize = 16;

/// What all listeners of a server have in common. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionLimiter {
    exports: Arc<dyn Exports>,
    connections: Arc<Connections>,
    /// Those that are refused with a reason.
    refusals: Arc<Connections>,
    watch: Arc<Misbehaviour>,
}

/// A connection that may negotiate.
pub(crate) struct Received {
    /// What it is to know of it.
    pub(crate) guest: Guest,
    /// What it may ask for.
    pub(crate) exports: Arc<dyn Exports>,
    /// There is no room for it: each export is refused with the reason.
    pub(crate) refusal: bool,
}

impl ConnectionLimiter {
    pub(crate) fn new(exports: Arc<dyn Exports>, limits: ConnectionLimits) -> Self {
        let connections = Connections::new(limits);
        let refusals = Connections::new(ConnectionLimits { all: REFUSALS_MAX, per_client: REFUSALS_MAX });
        let watch = Misbehaviour::new(Arc::clone(&connections));
        Self { exports, connections, refusals, watch }
    }

    pub(crate) fn watch(&self) -> &Arc<Misbehaviour> {
        &self.watch
    }

    /// A connection was accepted. `None`: close it.
    pub(crate) fn receive(&self, host: ClientHost, peer: &str) -> Option<Received> {
        let guest = |ticket: Ticket| Guest::new(ticket, &self.watch, host, peer.to_owned());
        let full = match self.connections.enter(host) {
            Ok(ticket) => {
                self.watch.add(Kind::Accepted);
                let exports = Arc::clone(&self.exports);
                return Some(Received { guest: guest(ticket), exports, refusal: false });
            }
            Err(full) => full,
        };
        self.watch.full(host, peer, full);
        let ticket = self.refusals.enter(host).ok()?;
        let exports = Arc::new(NoRoom { exports: Arc::clone(&self.exports), full });
        Some(Received { guest: guest(ticket), exports, refusal: true })
    }
}

/// The exports for a client that there is no room for: they are listed, and each is refused.
struct NoRoom {
    exports: Arc<dyn Exports>,
    full: Full,
}

impl Exports for NoRoom {
    fn tls(&self, peer: Peer) -> TlsPolicy {
        self.exports.tls(peer)
    }

    fn for_local<'a>(&'a self, socket: LocalSocket<'a>) -> Looking<'a> {
        Box::pin(async move {
            let exports = self.exports.for_local(socket).await?;
            Some(Arc::new(Self { exports, full: self.full }) as Arc<dyn Exports>)
        })
    }

    fn for_client(&self, peer: Peer, proof: Proof) -> Option<Arc<dyn Exports>> {
        Some(Arc::new(Self { exports: self.exports.for_client(peer, proof)?, full: self.full }))
    }

    fn tls_failed(&self, peer: Peer, error: &TlsError) {
        self.exports.tls_failed(peer, error);
    }

    fn list(&self) -> Vec<String> {
        self.exports.list()
    }

    fn open(&self, _name: &str) -> Result<ExportInfo, ExportRefusal> {
        Err(ExportRefusal::Policy(self.full.to_string()))
    }

    fn admit(&self, _name: &str, _peer: Peer) -> Admitting {
        Box::pin(std::future::ready(Err(ExportRefusal::Policy(self.full.to_string()))))
    }
}
