//! The TLS handshake between a floor process and its peer, which follows their NBD negotiation. It agrees on the cipher
//! that two nodes of blkrepl use. Neither end checks who the other one is.

use std::net::TcpStream;
use std::os::fd::OwnedFd;

use anyhow::Result;
use blkrepl_tls::{Channel, Identity, Key, Protection, Purpose};

use super::link::Role;

/// Runs the handshake with an `other` end, and leaves the socket blocking. Not for a thread of a tokio runtime.
pub(super) fn secure(socket: OwnedFd, other: Role) -> Result<Channel> {
    let identity = Identity::bare(&Key::new()?)?;
    let socket = TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let socket = tokio::net::TcpStream::from_std(socket)?;
        let stream = match other {
            Role::Client => blkrepl_tls::accept(socket, &identity, Purpose::Plain).await?.0,
            Role::Peer => blkrepl_tls::connect_to_any(socket, &identity).await?.0,
        };
        let (socket, records) = stream.into_parts()?;
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        Ok(Channel { fd: socket.into(), protection: Protection::Records(Box::new(records)) })
    })
}
