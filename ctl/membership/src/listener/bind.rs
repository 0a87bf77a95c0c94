//! Binds a listener of the node: at its own address and, on a node with a second address, at its other address too.
//!
//! A network manager may take an address away while its link is down. A node with two addresses has to start all the
//! same, so it also binds addresses that the machine does not have at the moment.

use std::io;
use std::net::SocketAddr;

use anyhow::Context;
use blkrepl_host::config::NodeConfig;
use blkrepl_host::config::address::Address;
use rustix::net::sockopt::{set_ip_freebind, set_ipv6_freebind};
use tokio::net::{TcpListener, TcpSocket};

/// The length of the listen queue, which the kernel may cap.
const BACKLOG: u32 = 1024;

/// Where one listener is to be bound.
#[derive(Clone, Copy, Debug)]
pub struct Binding {
    /// The address that its key in `[listen]` names.
    pub own: SocketAddr,
    other: Option<SocketAddr>,
    may_be_absent: bool,
}

impl Binding {
    /// Looks up where the listener with this key and address is to be bound.
    pub async fn of(key: &str, address: &Address, config: &NodeConfig) -> anyhow::Result<Self> {
        let own = local_address(key, address, config).await?;
        let other = match config.addrs().other(address.as_str()) {
            Some(other) => Some(local_address("listen.second", &other.parse()?, config).await?),
            None => None,
        };
        let is_covered = |other: &SocketAddr| {
            *other == own || own.ip().is_unspecified() && (own.is_ipv6() || other.is_ipv4())
        };
        Ok(Self {
            own,
            other: other.filter(|other| !is_covered(other)),
            may_be_absent: config.second.is_some(),
        })
    }

    /// Binds the listener's own address.
    pub async fn bind_own(self) -> io::Result<TcpListener> {
        if self.may_be_absent { bind_freely(self.own) } else { TcpListener::bind(self.own).await }
    }

    /// Binds each address of the listener.
    pub async fn bind(self) -> io::Result<Vec<TcpListener>> {
        let named = |other| {
            let failed = |error: io::Error| format!("at {other}, because of listen.second: {error}");
            bind_freely(other).map_err(|error| io::Error::new(error.kind(), failed(error)))
        };
        let own = self.bind_own().await?;
        Ok([own].into_iter().chain(self.other.map(named).transpose()?).collect())
    }
}

#[cfg(test)]
impl From<SocketAddr> for Binding {
    fn from(own: SocketAddr) -> Self {
        Self { own, other: None, may_be_absent: false }
    }
}

fn bind_freely(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    if socket.bind(address).is_err() {
        if address.is_ipv4() { set_ip_freebind(&socket, true) } else { set_ipv6_freebind(&socket, true) }?;
        socket.bind(address)?;
        tracing::warn!(
            "this machine lacks the address {}; the node listens at {address} once it is back",
            address.ip()
        );
    }
    socket.listen(BACKLOG)
}

/// The address to listen on. A host name has to be a name of this machine, and is looked up once.
async fn local_address(key: &str, address: &Address, config: &NodeConfig) -> anyhow::Result<SocketAddr> {
    let found = blkrepl_raft::names::lookup(address.as_str()).await.with_context(|| {
        let file = config.file.display();
        format!(
            "cannot listen on {address} ({key} in {file}); put the name into /etc/hosts, or use its address"
        )
    })?;
    address.to_listen(&found).with_context(|| format!("{address} ({key}) stands for no address"))
}
