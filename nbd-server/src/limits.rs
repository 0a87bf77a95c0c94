//! Limits on the number of a server's connections, in total and per client host.
//!
//! A connection is counted from its accept until it is closed, also after its handover to a volume: the code that
//! serves it owns its [`ConnectionPermit`], and dropping the permit frees the slot. A client host is an IP address.
//! Unix sockets and loopback count as one host, because a local user can use any number of addresses.
//!
//! Memory: one entry per host with an open connection, so at most as many as there are connections.
//!
//! Never does: closing a connection that already has its permit.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::export::ClientOrigin;

/// The default limit on all NBD connections of a node.
pub const CONNECTIONS_MAX: usize = 16384;
/// The default limit on the NBD connections of one client host. It is enough to map the most volumes that a cluster
/// has.
pub const CONNECTIONS_PER_CLIENT_MAX: usize = 4096;

/// The machine that a client runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ClientHost {
    /// This machine.
    Local,
    /// Another machine, by address. Each address of a machine counts as a host of its own.
    Remote(IpAddr),
}

impl ClientHost {
    /// The host that a connection comes from.
    pub(crate) fn of(peer: ClientOrigin) -> Self {
        peer.elsewhere().map_or(Self::Local, Self::Remote)
    }
}

impl fmt::Display for ClientHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("this machine"),
            Self::Remote(addr) => write!(f, "{addr}"),
        }
    }
}

/// Limits on the number of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Most connections of all clients together.
    pub all: usize,
    /// Most connections of one client host.
    pub per_client: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { all: CONNECTIONS_MAX, per_client: CONNECTIONS_PER_CLIENT_MAX }
    }
}

/// The limit that a new connection would exceed, with the limit's configured value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Full {
    All(usize),
    Client(usize),
}

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All(max) => write!(
                f,
                "this node has its {max} client connections already (nbd.connections_max of its config); close some"
            ),
            Self::Client(max) => write!(
                f,
                "this node has {max} connections of your machine already (nbd.connections_per_client_max of its \
                 config); close some"
            ),
        }
    }
}

/// The open connections of a server.
#[derive(Debug)]
pub(crate) struct Connections {
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    limits: ConnectionLimits,
    all: usize,
    by_host: BTreeMap<ClientHost, usize>,
}

impl Connections {
    pub(crate) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self { open: Mutex::new(Open { limits, ..Open::default() }) })
    }

    /// Changes the limits for new connections.
    pub(crate) fn set_limits(&self, limits: ConnectionLimits) {
        self.lock().limits = limits;
    }

    /// Counts a newly accepted connection, and returns the permit that holds its slot.
    ///
    /// # Errors
    /// The limit that the connection would exceed.
    pub(crate) fn enter(self: &Arc<Self>, host: ClientHost) -> Result<ConnectionPermit, Full> {
        let mut open = self.lock();
        if open.all >= open.limits.all {
            return Err(Full::All(open.limits.all));
        }
        let of_host = open.by_host.get(&host).copied().unwrap_or(0);
        if of_host >= open.limits.per_client {
            return Err(Full::Client(open.limits.per_client));
        }
        open.all += 1;
        open.by_host.insert(host, of_host + 1);
        Ok(ConnectionPermit { connections: Arc::clone(self), host })
    }

    /// The number of open connections.
    pub(crate) fn open(&self) -> usize {
        self.lock().all
    }

    /// Ignores poisoning: every change is complete within the lock, so a panic leaves the data valid.
    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts one connection against the connection limits until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    connections: Arc<Connections>,
    host: ClientHost,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.connections.lock();
        open.all -= 1;
        if let Some(of_host) = open.by_host.get_mut(&self.host) {
            *of_host -= 1;
            if *of_host == 0 {
                open.by_host.remove(&self.host);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(last: u8) -> ClientHost {
        ClientHost::Remote(IpAddr::from([10, 0, 0, last]))
    }

    #[test]
    fn each_limit_is_kept_and_a_place_is_given_back_with_its_ticket() {
        let connections = Connections::new(ConnectionLimits { all: 3, per_client: 2 });
        let mut held = vec![connections.enter(remote(1)).unwrap(), connections.enter(remote(1)).unwrap()];
        assert_eq!(connections.enter(remote(1)).unwrap_err(), Full::Client(2));
        held.push(connections.enter(remote(2)).unwrap());
        assert_eq!(connections.enter(remote(3)).unwrap_err(), Full::All(3));
        assert_eq!(connections.open(), 3);
        held.remove(0);
        held.push(connections.enter(remote(1)).unwrap());
        drop(held);
        assert_eq!(
            (connections.open(), connections.lock().by_host.len()),
            (0, 0),
            "nothing is kept of a host"
        );
    }
}
