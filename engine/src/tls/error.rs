//! Why TLS does not come about, or does not go on.

use std::io;

use thiserror::Error;

/// See the module's head. No text holds a key.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The socket's, or a file's.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The other end speaks something else.
    #[error("the other end does not speak TLS")]
    NotTls,
    /// The other end knows no TLS 1.3.
    #[error("the other end offers TLS 1.2 or older, and TLS 1.3 is required")]
    Version,
    /// The other end broke the handshake off, or broke its rules.
    #[error("the TLS handshake failed: {0}")]
    Handshake(String),
    /// The other end showed no certificate.
    #[error("no certificate was shown")]
    NoCertificate,
    /// The authority that is trusted here did not issue it, or not for this use.
    #[error("the certificate is not one of this cluster ({0})")]
    Foreign(String),
    /// By this machine's clock it is not valid.
    #[error("the certificate has expired; if it should be valid, check the clocks of both machines")]
    Expired,
    /// It is valid, and somebody else's.
    #[error("the certificate is not that of {0}")]
    WrongName(String),
    /// A record was changed, is out of order, or belongs to another connection.
    #[error("a TLS record was changed on its way, or belongs to another connection")]
    Forged,
    /// A record is authentic and breaks the rules.
    #[error("the other end breaks the rules of TLS: {0}")]
    Protocol(&'static str),
    /// The other end gives up.
    #[error("the other end ends the connection with TLS alert {0}")]
    Alert(u8),
    /// The key may protect no more, and one end cannot change keys.
    #[error("the connection has carried as much as one key may protect; a new connection takes its place")]
    Spent,
    /// A key or certificate of this end is not usable.
    #[error("{0}")]
    Material(String),
}

impl TlsError {
    /// The name under which this is counted, if the other end is at fault.
    #[must_use]
    pub fn reason(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotTls => "plain_text",
            Self::Version => "tls_version",
            Self::Handshake(_) | Self::Protocol(_) => "bad_handshake",
            Self::NoCertificate => "no_certificate",
            Self::Foreign(_) => "foreign_certificate",
            Self::Expired => "expired_certificate",
            Self::WrongName(_) => "wrong_name",
            Self::Forged => "forged_record",
            Self::Io(_) | Self::Alert(_) | Self::Spent | Self::Material(_) => return None,
        })
    }

    /// What an error of a [`TlsStream`](super::TlsStream) holds.
    #[must_use]
    pub fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(super) fn material(error: impl std::fmt::Display) -> Self {
        Self::Material(error.to_string())
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        match error {
            TlsError::Io(error) => error,
            error => Self::new(io::ErrorKind::InvalidData, error),
        }
    }
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        use rustls::PeerIncompatible as Lacks;
        match error {
            rustls::Error::PeerIncompatible(
                Lacks::SupportedVersionsExtensionRequired
                | Lacks::Tls12NotOffered
                | Lacks::Tls12NotOfferedOrEnabled
                | Lacks::ServerDoesNotSupportTls12Or13
                | Lacks::ServerTlsVersionIsDisabledByOurConfig,
            )
            | rustls::Error::AlertReceived(rustls::AlertDescription::ProtocolVersion) => Self::Version,
            rustls::Error::DecryptError => Self::Forged,
            error => Self::Handshake(error.to_string()),
        }
    }
}
