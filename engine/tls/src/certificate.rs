//! Private keys, the cluster's certificate authority, and the issuing and verification of certificates.
//!
//! All keys are ECDSA P-256, which every TLS client supports. Certificates are valid from 1975 on, so that a machine
//! whose clock is behind still accepts them.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_core::types::{Fingerprint, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use ring::rand::SecureRandom;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, DnsName, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::TlsError;

/// A host name in every node's certificate, for clients that reach a node under a name that its certificate lacks.
pub const ANY_NODE: &str = "blkrepl";
/// The prefix of the URI that holds a node's id, among the alternative names of its certificate.
const NODE_URI: &str = "urn:blkrepl:node:";
/// The year at whose end the authority's certificate expires. It is far off, because clients keep that certificate, and
/// there is no way to distribute a new certificate to them.
const LAST_YEAR: i32 = 2199;

/// A private key.
pub struct Key(KeyPair);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.fingerprint())
    }
}

impl Key {
    /// Generates a new key.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn new() -> Result<Self, TlsError> {
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Self).map_err(TlsError::material)
    }

    /// Parses a private key in PEM form, as [`to_pem`](Self::to_pem) returns it, or as `openssl ecparam` writes it.
    ///
    /// # Errors
    /// The text is not a private key in PEM form.
    pub fn from_pem(pem: &str) -> Result<Self, TlsError> {
        // Drop the parsers' messages, because they may quote the key.
        if let Ok(key) = KeyPair::from_pem(pem) {
            return Ok(Self(key));
        }
        let der = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| TlsError::material("this is no private key in PEM form"))?;
        Self::from_der(&der)
            .ok_or_else(|| TlsError::material("this is no private key of ECDSA P-256 with a named curve"))
    }

    pub(super) fn from_der(key: &PrivateKeyDer<'_>) -> Option<Self> {
        match key {
            PrivateKeyDer::Sec1(key) => KeyPair::try_from(in_pkcs8(key.secret_sec1_der())?).ok().map(Self),
            other => KeyPair::try_from(other).ok().map(Self),
        }
    }

    /// The private key as PKCS #8 in PEM form. The text is a secret.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The fingerprint of the public key.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.0.subject_public_key_info())
    }

    /// The public key.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.der_bytes().to_vec())
    }

    /// The public key in PEM form.
    #[must_use]
    pub fn public_pem(&self) -> String {
        self.0.public_key_pem()
    }

    pub(super) fn der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.0.serialize_der().into())
    }

    /// A self-signed certificate that only presents this key, for a node that has no authority yet.
    pub(super) fn bare_certificate(&self) -> Result<Certificate, TlsError> {
        params("blkrepl newcomer")?.self_signed(&self.0).map(Certificate).map_err(TlsError::material)
    }
}

/// Wraps a key of P-256 in the form of SEC 1 (RFC 5915) as PKCS #8 (RFC 5208), which is the only form that ring reads.
fn in_pkcs8(sec1: &[u8]) -> Option<Vec<u8>> {
    const SEQUENCE: u8 = 0x30;
    const OCTET_STRING: u8 = 0x04;
    /// The version 0, and the object identifiers of ecPublicKey and prime256v1.
    const HEAD: &[u8] =
        b"\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let tagged = |tag: u8, content: &[u8]| {
        let len = u8::try_from(content.len()).ok()?;
        let head = if len < 0x80 { vec![tag, len] } else { vec![tag, 0x81, len] };
        Some([&head, content].concat())
    };
    tagged(SEQUENCE, &[HEAD, &tagged(OCTET_STRING, sec1)?].concat())
}

/// A public key, whose private key may be on another machine.
#[derive(Clone, Debug)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Parses what [`Key::public_pem`] or `openssl pkey -pubout` prints.
    ///
    /// # Errors
    /// The text has no public key of the right type.
    pub fn from_pem(pem: &str) -> Result<Self, TlsError> {
        const POINT_LEN: usize = 65;
        let info =
            SubjectPublicKeyInfoDer::from_pem_slice(pem.trim_start_matches('\u{feff}').as_bytes()).ok();
        let key = info.and_then(|info| {
            Some(Self(info.last_chunk::<POINT_LEN>()?.to_vec()))
                .filter(|key| key.subject_public_key_info() == *info)
        });
        key.ok_or_else(|| TlsError::material("this is no public key of ECDSA P-256 in PEM form"))
    }

    /// The fingerprint.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.subject_public_key_info())
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

fn fingerprint(public_key: &[u8]) -> Fingerprint {
    let digest = ring::digest::digest(&ring::digest::SHA256, public_key);
    Fingerprint(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// An X.509 certificate that this process has generated.
#[derive(Clone, Debug)]
pub struct Certificate(rcgen::Certificate);

impl Certificate {
    /// The certificate in PEM form.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.pem()
    }

    pub(super) fn der(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }
}

/// The node or client for which a certificate is issued.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A node. Its certificate is valid both for a TLS server and for a TLS client.
    Node {
        /// The node's id, which is stored as a URI among the certificate's alternative names.
        id: NodeId,
        /// The node's name, which becomes the certificate's common name.
        name: &'a str,
        /// Host names and IP addresses under which clients reach the node. Invalid entries are left out.
        hosts: &'a [String],
    },
    /// An NBD client, by its name.
    Client(&'a str),
}

/// The certificate authority of a cluster. Its key is its only state: the certificate is derived from the key.
#[derive(Debug)]
pub struct Authority {
    key: Key,
    params: CertificateParams,
    certificate: Certificate,
}

impl Authority {
    /// Creates the authority from its private key, and generates its self-signed certificate.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn new(key: Key) -> Result<Self, TlsError> {
        let mut params = params(&format!("blkrepl cluster {:.16}", key.fingerprint().to_string()))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = Certificate(params.self_signed(&key.0).map_err(TlsError::material)?);
        Ok(Self { key, params, certificate })
    }

    /// The authority's private key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// The authority's certificate, which nodes and clients trust.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Issues a certificate for `key`. It expires at `end`, or with the authority if `end` is later or `None`.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn issue(
        &self,
        to: Subject<'_>,
        key: &Key,
        end: Option<SystemTime>,
    ) -> Result<Certificate, TlsError> {
        self.certify(to, &key.public(), end)
    }

    /// As [`Self::issue`], without the private key.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn certify(
        &self,
        to: Subject<'_>,
        key: &PublicKey,
        end: Option<SystemTime>,
    ) -> Result<Certificate, TlsError> {
        let (Subject::Node { name, .. } | Subject::Client(name)) = to;
        let mut params = params(name)?;
        if let Some(end) = end {
            let epoch = rcgen::date_time_ymd(1970, 1, 1);
            let longest = (params.not_after - epoch).unsigned_abs();
            params.not_after = epoch + Duration::from_secs(since_1970(end).min(longest).as_secs());
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        // qemu requires both key usages, whatever the type of the key.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Subject::Node { id, hosts, .. } = to {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let uri = format!("{NODE_URI}{}", id.0).try_into().map_err(TlsError::material)?;
            let hosts = hosts.iter().map(String::as_str).chain([ANY_NODE]).filter_map(host_name);
            params.subject_alt_names = hosts.chain([SanType::URI(uri)]).collect();
        }
        let issuer = Issuer::from_params(&self.params, &self.key.0);
        params.signed_by(key, &issuer).map(Certificate).map_err(TlsError::material)
    }
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn params(name: &str) -> Result<CertificateParams, TlsError> {
    let mut serial = [0; 16];
    ring::rand::SystemRandom::new().fill(&mut serial).map_err(|_| TlsError::material("no random numbers"))?;
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = rcgen::date_time_ymd(1975, 1, 1);
    params.not_after = rcgen::date_time_ymd(LAST_YEAR, 12, 31);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

fn host_name(host: &str) -> Option<SanType> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Some(SanType::IpAddress(address));
    }
    DnsName::try_from(host).ok()?;
    host.try_into().ok().map(SanType::DnsName)
}

/// The peer's key in a TLS handshake, and whether the trusted authority certifies it.
#[derive(Debug)]
pub struct Proof {
    /// The fingerprint of the other end's key, whether certified or not. `None`: it showed no certificate.
    pub key: Option<Fingerprint>,
    /// `Ok` if a trusted authority has issued the certificate and it has not expired. The value is the node's id, or
    /// `None` for a client's certificate.
    pub certified: Result<Option<NodeId>, TlsError>,
}

impl Proof {
    /// Verifies the certificate chain that the other end presented. The handshake must already have proved that the
    /// other end has the first certificate's key. If `host` is given, the other end is a server, and its certificate
    /// must have this name or [`ANY_NODE`].
    pub(super) fn of(chain: &[CertificateDer<'_>], trusted: &[TrustAnchor<'_>], host: Option<&str>) -> Self {
        let Some((first, rest)) = chain.split_first() else {
            return Self { key: None, certified: Err(TlsError::NoCertificate) };
        };
        match EndEntityCert::try_from(first) {
            Ok(certificate) => Self {
                key: Some(fingerprint(&certificate.subject_public_key_info())),
                certified: verify(&certificate, rest, trusted, host),
            },
            Err(error) => Self { key: None, certified: Err(TlsError::Foreign(error.to_string())) },
        }
    }
}

fn verify(
    certificate: &EndEntityCert<'_>,
    rest: &[CertificateDer<'_>],
    trusted: &[TrustAnchor<'_>],
    host: Option<&str>,
) -> Result<Option<NodeId>, TlsError> {
    let usage = if host.is_some() { KeyUsage::server_auth() } else { KeyUsage::client_auth() };
    let algorithms = crate::provider().signature_verification_algorithms.all;
    // A machine that has not set its clock yet is in 1970, before the certificates become valid. Use 1976 at the
    // earliest.
    let now = since_1970(SystemTime::now()).max(Duration::from_secs(6 * 366 * 24 * 3600));
    let now = UnixTime::since_unix_epoch(now);
    match certificate.verify_for_usage(algorithms, trusted, rest, now, usage, None, None) {
        Ok(_) => {}
        Err(webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. }) => {
            return Err(TlsError::Expired);
        }
        Err(webpki::Error::UnknownIssuer) => return Err(TlsError::Foreign("its issuer is unknown".into())),
        Err(error) => return Err(TlsError::Foreign(error.to_string())),
    }
    let has = |name: &str| {
        ServerName::try_from(name)
            .is_ok_and(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    };
    if let Some(host) = host.filter(|host| !has(host) && !has(ANY_NODE)) {
        return Err(TlsError::WrongName(host.into()));
    }
    Ok(certificate.valid_uri_names().find_map(|uri| uri.strip_prefix(NODE_URI)?.parse().ok().map(NodeId)))
}
