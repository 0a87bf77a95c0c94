//! TLS 1.3 for every socket of blkrepl: between nodes, and between a node and its NBD clients.
//!
//! rustls does each handshake and derives every key. After that one of two takes the keys: the kernel, or [`Records`],
//! which protects records in the caller's own buffers with ring's ciphers. So the reactor keeps its sockets and its
//! memory, and a socket can change hands between the handshake and the first request.
//!
//! ```text
//! certificate   keys, the cluster's authority, and what a certificate proves
//! identity      what one end presents and trusts; its files
//! handshake     rustls without a socket
//! records       what follows a handshake, without a socket
//! stream        both on a socket, blocking or with tokio
//! kernel        kernel TLS
//! ```
//!
//! Never does: deciding who is let in. A handshake ends with a [`Proof`], and the caller judges it.

mod certificate;
mod error;
mod handshake;
mod identity;
pub mod kernel;
mod records;
mod stream;
#[cfg(test)]
pub(crate) mod tests;

use std::os::fd::OwnedFd;

pub use certificate::{ANY_NODE, Authority, Certificate, Key, Proof, Subject};
pub use error::TlsError;
pub use handshake::{Expect, HANDSHAKE_LEN_MAX, Handshake, Purpose, begins_handshake};
pub use identity::{CA_CERT, CA_KEY, CLIENT_CERT, CLIENT_KEY, Identity, SERVER_CERT, SERVER_KEY};
pub use records::{KEY_BYTES_MAX, Opened, PLAIN_LEN_MAX, RECORD_LEN_MAX, Records};
pub use stream::{TlsStream, accept, connect, connect_blocking};

/// Who encrypts what goes over a socket.
#[derive(Debug, Default)]
pub enum Protection {
    /// Nobody.
    #[default]
    None,
    /// The kernel. It cannot change keys, so the connection ends after [`KEY_BYTES_MAX`].
    Kernel,
    /// Whoever has the socket.
    Records(Box<Records>),
}

/// A connected socket in blocking mode, past its handshakes. No byte behind them has been read.
#[derive(Debug)]
pub struct Channel {
    /// The socket.
    pub fd: OwnedFd,
    /// Who encrypts.
    pub protection: Protection,
}

impl<T: Into<OwnedFd>> From<T> for Channel {
    fn from(socket: T) -> Self {
        Self { fd: socket.into(), protection: Protection::None }
    }
}

#[expect(deprecated, reason = "it has no post-quantum key exchange; see docs/decisions/tls.md")]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
