//! Whose turn it is to get client bytes, by the rules of [`fair`].

use std::cell::OnceCell;
use std::collections::BTreeMap;

use crate::replica::ConnId;

use super::super::fair;
use super::super::ring::Io;
use super::{Clients, Connection, State};

/// What the connections hold at one moment.
pub(super) struct Shares<'a> {
    clients: &'a Clients,
    io: &'a Io,
    /// Bytes of each client that may only read. Summed up only when one of them asks.
    readers: OnceCell<BTreeMap<&'a str, u64>>,
}

impl<'a> Shares<'a> {
    pub(super) fn of(clients: &'a Clients, io: &'a Io) -> Self {
        Self { clients, io, readers: OnceCell::new() }
    }

    /// Whether a connection may take `len` more, as far as its own share and that of its client go.
    pub(super) fn allow(&self, connection: &Connection, len: u64) -> bool {
        let buffers = &self.io.buffers;
        let within_readers_share = |client: &str| {
            let readers = self.readers.get_or_init(|| {
                let mut readers = BTreeMap::new();
                for other in self.clients.connections.values() {
                    let Some(client) = other.reader.as_deref() else { continue };
                    *readers.entry(client).or_default() += buffers.held(other.account);
                }
                readers
            });
            fair::reader_may_take(readers.get(client).copied().unwrap_or(0), readers.values().sum(), len)
        };
        fair::within_share(buffers.held(connection.account), len, buffers.client_bytes_free())
            && connection.reader.as_deref().is_none_or(within_readers_share)
    }
}

impl Clients {
    /// The first that waits for client bytes which others hold, and how many: one whose own share is used up waits
    /// for nobody but itself, and holds up nobody.
    pub(super) fn first_in_turn(&self, io: &Io) -> Option<(ConnId, u64)> {
        let shares = Shares::of(self, io);
        self.waiting.iter().find_map(|conn| {
            let connection = self.connections.get(conn)?;
            let State::Waiting(request) = connection.state else { return None };
            let len = self.share(request);
            shares.allow(connection, len).then_some((*conn, len))
        })
    }
}
