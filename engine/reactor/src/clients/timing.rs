//! Records when each request was passed to the core, for the meters.

use blkrepl_core::replica::{ClientOp, ClientRequest, ConnId, Cookie};
use blkrepl_core::types::Nanos;

use super::Clients;
use crate::client::FrontOp;
use crate::meters::Stopwatch;

impl Clients {
    /// Records the start time of a request when the core gets its first piece. False if its connection is closed.
    pub(crate) fn time(&mut self, request: &ClientRequest, now: Nanos) -> bool {
        let Some(connection) = self.connections.get_mut(&request.conn) else { return false };
        if let Some(known) = connection.requests.get_mut(&request.cookie) {
            known.began.get_or_insert(now);
        }
        true
    }

    /// Records the latency of a request that the core has answered. Call it before [`Self::reply`]. A request in pieces
    /// is recorded with its last piece.
    pub(crate) fn time_answer(&self, conn: ConnId, cookie: Cookie, ok: bool, watch: &Stopwatch) {
        if let Some(request) = self.connections.get(&conn).and_then(|c| c.requests.get(&cookie))
            && let Some(began) = request.began
            && (request.rest == 0 || !ok)
        {
            watch.answered(&request.front, began, ok);
        }
    }

    /// True if the request is a trim, or a piece of one.
    pub(crate) fn is_trim(&self, request: &ClientRequest) -> bool {
        let known = || self.connections.get(&request.conn)?.requests.get(&request.cookie);
        request.op == ClientOp::Zero && known().is_some_and(|known| known.front.op == FrontOp::Trim)
    }

    /// True if a connection is open that has been allowed to change the volume.
    pub(crate) fn any_writer(&self) -> bool {
        self.connections.values().any(|connection| connection.may_change)
    }

    /// The number of requests in the core, and the start time of the oldest request.
    pub(crate) fn held(&self) -> (usize, Option<Nanos>) {
        let requests = || self.connections.values().map(|c| &c.requests);
        (requests().map(|r| r.len()).sum(), requests().filter_map(|r| r.values().next()?.began).min())
    }
}
