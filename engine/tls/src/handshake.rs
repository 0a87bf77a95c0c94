//! A TLS handshake without I/O: it tells the caller what to send, and how many bytes to read next. It never asks for a
//! byte beyond its last record, so that the socket can be passed to the reactor or the kernel afterwards.
//!
//! rustls checks that the other end has the key of its certificate. The certificate itself is verified when the
//! handshake is over, before any data is read or sent: this way a refusal can name its reason, and a node that joins
//! can show its key before it is certified. There are no tickets, no resumption and no early data.

use std::sync::Arc;

use blkrepl_core::types::{Fingerprint, NodeId};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, UnbufferedClientConnection};
use rustls::crypto::ring::{cipher_suite, kx_group};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, UnbufferedServerConnection};
use rustls::sign::SingleCertAndKey;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};

use crate::records::{self, HEADER_LEN, Schedule};
use crate::{ANY_NODE, Identity, Proof, Records, TlsError};

/// Most bytes that the other end may send in a handshake. blkrepl's handshakes have under 2,000.
pub const HANDSHAKE_LEN_MAX: usize = 32 << 10;
/// The ALPN protocol name that two nodes negotiate if both can handle TLS key updates.
const CHANGES_KEYS: &[u8] = b"blkrepl-key-update";

/// True if `first`, the first byte of a connection, begins a TLS handshake. No other protocol of blkrepl begins with
/// that byte.
#[must_use]
pub fn begins_handshake(first: u8) -> bool {
    first == records::HANDSHAKE
}

/// What a connection is used for. This decides its cipher, and whether its keys may be updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// An ordinary TLS connection: [`Records`] encrypts at this end, and the other end handles key updates as TLS
    /// requires.
    Plain,
    /// A replication connection between two nodes. An end that gives its keys to the kernel cannot update them, so the
    /// ends negotiate whether key updates are allowed.
    Peer {
        /// This end gives its keys to the kernel.
        kernel: bool,
    },
    /// The connection is handed to the kernel's NBD client permanently. So the cipher is ChaCha20-Poly1305, whose keys
    /// need no update.
    Device,
}

/// The server that a client expects at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect<'a> {
    /// A server whose certificate is from a trusted authority, and names this host or address, or [`ANY_NODE`].
    Host(&'a str),
    /// The node with this id in a certificate from a trusted authority, and with this key fingerprint.
    Node(NodeId, Fingerprint),
    /// Any server whose key has this fingerprint, regardless of its certificate's issuer. Used by a node that has no
    /// authority yet.
    Key(Fingerprint),
}

enum Endpoint {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

/// The state of one TLS handshake, as client or server. It does no I/O.
pub struct Handshake {
    end: Endpoint,
    identity: Identity,
    purpose: Purpose,
    /// Bytes that rustls has not consumed yet, followed by the record that is arriving.
    incoming: Vec<u8>,
    /// The offset of the arriving record in `incoming`.
    record: usize,
    received: usize,
}

/// Whether rustls can take another step at once, or waits for bytes from the other end.
enum Flow {
    Again,
    Waits,
}

impl Handshake {
    /// Starts a handshake as the server.
    ///
    /// # Errors
    /// The identity has no certificate.
    pub fn server(identity: &Identity, purpose: Purpose) -> Result<Self, TlsError> {
        let own = identity.own.clone().ok_or_else(|| TlsError::material("a server needs a certificate"))?;
        let provider = provider(purpose);
        let hints = identity.trusted.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject));
        let verifier =
            HasKey { algorithms: provider.signature_verification_algorithms, hints: hints.collect() };
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.enable_secret_extraction = true;
        config.alpn_protocols = protocols(purpose);
        let end = Endpoint::Server(Box::new(UnbufferedServerConnection::new(Arc::new(config))?));
        Ok(Self::new(end, identity, purpose))
    }

    /// Starts a handshake as the client.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn client(identity: &Identity, purpose: Purpose, expect: Expect<'_>) -> Result<Self, TlsError> {
        // A server of rustls takes P-384 whenever it is offered, and ring computes that curve slowly.
        let provider = CryptoProvider { kx_groups: vec![kx_group::X25519], ..provider(purpose) };
        let verifier = HasKey { algorithms: provider.signature_verification_algorithms, hints: Vec::new() };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match identity.own.clone() {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.enable_secret_extraction = true;
        config.alpn_protocols = protocols(purpose);
        let name = ServerName::try_from(expect.host().to_owned()).or_else(|_| ServerName::try_from(ANY_NODE));
        let connection =
            UnbufferedClientConnection::new(Arc::new(config), name.map_err(TlsError::material)?)?;
        Ok(Self::new(Endpoint::Client(Box::new(connection)), identity, purpose))
    }

    fn new(end: Endpoint, identity: &Identity, purpose: Purpose) -> Self {
        Self { end, identity: identity.clone(), purpose, incoming: Vec::new(), record: 0, received: 0 }
    }

    /// Processes received `bytes`, and appends the bytes to send to `out`. Pass no bytes in the first call, and then as
    /// many as the previous call returned. Returns how many bytes to read next, or 0 if the handshake is complete once
    /// `out` is sent.
    ///
    /// # Errors
    /// The handshake has failed; `out` may hold an alert for the other end.
    pub fn advance(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<usize, TlsError> {
        self.incoming.extend_from_slice(bytes);
        self.received += bytes.len();
        if let Some(header) = self.incoming[self.record..].first_chunk::<HEADER_LEN>() {
            let missing =
                self.record + records::len_of(header).ok_or(TlsError::NotTls)? - self.incoming.len();
            if self.received + missing > HANDSHAKE_LEN_MAX {
                return Err(TlsError::Handshake(format!("it is longer than {HANDSHAKE_LEN_MAX} bytes")));
            }
            if missing > 0 {
                return Ok(missing);
            }
        }
        loop {
            match self.step(out) {
                Ok(Flow::Again) => {}
                Ok(Flow::Waits) => break,
                Err(error) => {
                    // One more step puts the alert for the other end into `out`.
                    let _failed = self.step(out);
                    return Err(error);
                }
            }
        }
        self.record = self.incoming.len();
        Ok(if self.state().is_handshaking() { HEADER_LEN } else { 0 })
    }

    pub(crate) fn state(&self) -> &CommonState {
        match &self.end {
            Endpoint::Client(connection) => connection,
            Endpoint::Server(connection) => connection,
        }
    }

    fn step(&mut self, out: &mut Vec<u8>) -> Result<Flow, TlsError> {
        let (discard, flow) = match &mut self.end {
            Endpoint::Client(connection) => follow(connection.process_tls_records(&mut self.incoming), out),
            Endpoint::Server(connection) => follow(connection.process_tls_records(&mut self.incoming), out),
        };
        self.incoming.drain(..discard);
        flow
    }

    /// Finishes a completed handshake. Returns the connection's record layer, and the result of verifying the other
    /// end's certificate as a client's, which the caller must check.
    ///
    /// # Errors
    /// The handshake is not over.
    pub fn accepted(self) -> Result<(Records, Proof), TlsError> {
        let proof = self.proof(None);
        Ok((self.into_records()?, proof))
    }

    /// Finishes a client's completed handshake: verifies the server, and returns the connection's record layer.
    ///
    /// # Errors
    /// The server is not the one that is expected.
    pub fn connected(self, expect: Expect<'_>) -> Result<Records, TlsError> {
        let Proof { key, certified } = self.proof(Some(expect.host()));
        match expect {
            Expect::Host(_) => drop(certified?),
            Expect::Node(node, known) => {
                if certified? != Some(node) || key != Some(known) {
                    return Err(TlsError::WrongName(node.to_string()));
                }
            }
            Expect::Key(known) if key == Some(known) => {}
            Expect::Key(_) => return Err(TlsError::WrongName("the node that should be there".into())),
        }
        self.into_records()
    }

    fn proof(&self, host: Option<&str>) -> Proof {
        Proof::of(self.state().peer_certificates().unwrap_or_default(), &self.identity.trusted, host)
    }

    fn into_records(self) -> Result<Records, TlsError> {
        let may_update = match self.purpose {
            Purpose::Plain | Purpose::Device => true,
            Purpose::Peer { .. } => self.state().alpn_protocol() == Some(CHANGES_KEYS),
        };
        let (secrets, schedule) = match self.end {
            Endpoint::Client(connection) => connection
                .dangerous_into_kernel_connection()
                .map(|(keys, rest)| (keys, Schedule::Client(rest))),
            Endpoint::Server(connection) => connection
                .dangerous_into_kernel_connection()
                .map(|(keys, rest)| (keys, Schedule::Server(rest))),
        }?;
        Records::new(secrets, schedule, may_update)
    }
}

impl<'a> Expect<'a> {
    fn host(self) -> &'a str {
        if let Self::Host(host) = self { host } else { ANY_NODE }
    }
}

/// Carries out the step that rustls asks for. Returns how many incoming bytes rustls has consumed, and whether to step
/// again.
fn follow<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    out: &mut Vec<u8>,
) -> (usize, Result<Flow, TlsError>) {
    let flow = match status.state {
        Ok(ConnectionState::EncodeTlsData(mut data)) => {
            let at = out.len();
            if let Err(EncodeError::InsufficientSize(needs)) = data.encode(&mut []) {
                out.resize(at + needs.required_size, 0);
            }
            data.encode(&mut out[at..]).map(|_| Flow::Again).map_err(TlsError::material)
        }
        Ok(ConnectionState::TransmitTlsData(data)) => {
            data.done();
            Ok(Flow::Again)
        }
        Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => Ok(Flow::Waits),
        Ok(_) => Err(TlsError::Handshake("the other end broke it off".into())),
        Err(error) => Err(error.into()),
    };
    (status.discard, flow)
}

fn provider(purpose: Purpose) -> CryptoProvider {
    let chacha = cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
    let cipher_suites = match purpose {
        Purpose::Device => vec![chacha],
        _ => vec![cipher_suite::TLS13_AES_128_GCM_SHA256, cipher_suite::TLS13_AES_256_GCM_SHA384, chacha],
    };
    CryptoProvider { cipher_suites, ..super::provider() }
}

fn protocols(purpose: Purpose) -> Vec<Vec<u8>> {
    if purpose == (Purpose::Peer { kernel: false }) { vec![CHANGES_KEYS.to_vec()] } else { Vec::new() }
}

/// A rustls verifier that checks only that the other end has the key of its certificate. [`Proof::of`] verifies the
/// certificate later.
#[derive(Debug)]
struct HasKey {
    algorithms: WebPkiSupportedAlgorithms,
    /// The names of the trusted authorities, by which a client chooses among its certificates.
    hints: Vec<DistinguishedName>,
}

/// The signature checks that the client and server verifier traits of rustls have in common.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for HasKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for HasKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
