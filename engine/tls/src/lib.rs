//! TLS 1.3 for every socket of blkrepl: between nodes, and between a node and its NBD clients.
//!
//! rustls does each handshake and derives every key. After that the keys go either to the kernel or to [`Records`],
//! which encrypts and decrypts in the caller's own buffers, with the ciphers of the `ring` crate. So the reactor does
//! its own socket I/O, and a socket can be passed to another thread between the handshake and the first request.
//!
//! ```text
//! certificate   keys, the cluster's authority, and what a certificate proves
//! identity      what one end presents and trusts; its files
//! text          decodes such files as people save them
//! handshake     rustls without a socket
//! records       encryption and decryption after the handshake, without a socket
//! stream        handshake and records on a socket, blocking or with tokio
//! kernel        kernel TLS
//! error         why a handshake or a record failed
//! ```
//!
//! Never does: deciding which peer or client is admitted. A handshake ends with a [`Proof`], and the caller judges it.

mod certificate;
mod error;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod handshake;
mod identity;
pub mod kernel;
mod records;
mod stream;
#[cfg(test)]
mod tests;
pub mod text;

use std::os::fd::OwnedFd;

pub use certificate::{ANY_NODE, Authority, Certificate, Key, Proof, PublicKey, Subject};
pub use error::TlsError;
pub use handshake::{Expect, HANDSHAKE_LEN_MAX, Handshake, Purpose, begins_handshake};
pub use identity::{CA_CERT, CA_KEY, CLIENT_CERT, CLIENT_KEY, Identity, SERVER_CERT, SERVER_KEY};
pub use records::{DecryptedRecord, KEY_BYTES_MAX, PLAIN_LEN_MAX, RECORD_LEN_MAX, Records};
pub use stream::{TlsStream, accept, connect, connect_blocking, connect_to_any};

/// Whether a socket's traffic is encrypted, and whether by the kernel or in userspace.
#[derive(Debug, Default)]
pub enum Protection {
    /// No encryption.
    #[default]
    None,
    /// The kernel encrypts (kernel TLS). It cannot update keys, so the connection ends after [`KEY_BYTES_MAX`].
    Kernel,
    /// The socket's owner encrypts in userspace, with this record layer.
    Records(Box<Records>),
}

/// A connected socket in blocking mode, past its handshakes. No byte after the handshakes has been read.
#[derive(Debug)]
pub struct Channel {
    /// The socket.
    pub fd: OwnedFd,
    /// Whether the connection is encrypted, and by whom.
    pub protection: Protection,
}

impl<T: Into<OwnedFd>> From<T> for Channel {
    fn from(socket: T) -> Self {
        Self { fd: socket.into(), protection: Protection::None }
    }
}

#[expect(deprecated, reason = "it has no post-quantum key exchange; see docs/internals/decisions/tls.md")]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
