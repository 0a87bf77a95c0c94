//! Since when the core has each request, for the meters.

use crate::replica::{ClientRequest, ConnId, Cookie};
use crate::types::Nanos;

use super::super::meters::Stopwatch;
use super::Clients;

impl Clients {
    /// The core is about to get a request, or a further piece of one. False if its connection is closed.
    pub(in crate::reactor) fn time(&mut self, request: &ClientRequest, now: Nanos) -> bool {
        let Some(connection) = self.connections.get_mut(&request.conn) else { return false };
        if let Some(known) = connection.requests.get_mut(&request.cookie) {
            known.began.get_or_insert(now);
        }
        true
    }

    /// The core has answered; to be called before [`Self::reply`]. A request in pieces counts with its last one.
    pub(in crate::reactor) fn time_answer(&self, conn: ConnId, cookie: Cookie, ok: bool, watch: &Stopwatch) {
        if let Some(request) = self.connections.get(&conn).and_then(|c| c.requests.get(&cookie))
            && let Some(began) = request.began
            && (request.rest == 0 || !ok)
        {
            watch.answered(&request.front, began, ok);
        }
    }

    /// How many requests the core has, and since when the oldest.
    pub(in crate::reactor) fn held(&self) -> (usize, Option<Nanos>) {
        let requests = || self.connections.values().map(|c| &c.requests);
        (requests().map(|r| r.len()).sum(), requests().filter_map(|r| r.values().next()?.began).min())
    }
}
