//! Keys, the cluster's authority, the certificates that it issues, and what one of them proves.
//!
//! All keys are ECDSA P-256, which every TLS client knows. A certificate is valid from 1975 on: a clock that is behind
//! shuts nobody out.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use ring::rand::SecureRandom;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::types::{Fingerprint, NodeId};

use super::TlsError;

/// A host name that the certificate of every node has, for clients that reach a node under a name that it lacks.
pub const ANY_NODE: &str = "blkrepl";
/// What stands before a node's id among the names of its certificate.
const NODE_URI: &str = "urn:blkrepl:node:";
/// The authority ends with this year. Clients keep its certificate, and nobody could bring them a new one.
const LAST_YEAR: i32 = 2199;

/// A private key.
pub struct Key(KeyPair);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.fingerprint())
    }
}

impl Key {
    /// A new one.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn new() -> Result<Self, TlsError> {
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Self).map_err(TlsError::material)
    }

    /// Reads what [`to_pem`](Self::to_pem) wrote.
    ///
    /// # Errors
    /// It is no such key.
    pub fn from_pem(pem: &str) -> Result<Self, TlsError> {
        // The parser's own words may quote the text.
        KeyPair::from_pem(pem).map(Self).map_err(|_| TlsError::material("this is no private key in PEM form"))
    }

    /// The key itself, as PKCS #8.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The name of its public half.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.0.subject_public_key_info())
    }

    pub(super) fn der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.0.serialize_der().into())
    }

    /// A certificate that shows this key and nothing else, for a node that has no authority yet.
    pub(super) fn bare_certificate(&self) -> Result<Certificate, TlsError> {
        params("blkrepl newcomer")?.self_signed(&self.0).map(Certificate).map_err(TlsError::material)
    }
}

fn fingerprint(public_key: &[u8]) -> Fingerprint {
    let digest = ring::digest::digest(&ring::digest::SHA256, public_key);
    Fingerprint(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// A certificate that was issued here.
#[derive(Clone, Debug)]
pub struct Certificate(rcgen::Certificate);

impl Certificate {
    /// As a file holds it.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.pem()
    }

    pub(super) fn der(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }
}

/// Whom a certificate is for.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A node, as server and as client.
    Node {
        /// Its id.
        id: NodeId,
        /// Its name.
        name: &'a str,
        /// Names and addresses under which clients reach it. What is neither is left out.
        hosts: &'a [String],
    },
    /// An NBD client, by its name.
    Client(&'a str),
}

/// The authority of a cluster. Its key is all of it: the certificate follows from the key.
#[derive(Debug)]
pub struct Authority {
    key: Key,
    params: CertificateParams,
    certificate: Certificate,
}

impl Authority {
    /// The authority that has this key.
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

    /// Its key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// What nodes and clients trust.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Issues a certificate for `key` that is valid until `end`, and no longer than the authority.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn issue(
        &self,
        to: Subject<'_>,
        key: &Key,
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
        // qemu asks for both, whatever the kind of key.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Subject::Node { id, hosts, .. } = to {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let uri = format!("{NODE_URI}{}", id.0).try_into().map_err(TlsError::material)?;
            let hosts = hosts.iter().map(String::as_str).chain([ANY_NODE]).filter_map(host_name);
            params.subject_alt_names = hosts.chain([SanType::URI(uri)]).collect();
        }
        let issuer = Issuer::from_params(&self.params, &self.key.0);
        params.signed_by(&key.0, &issuer).map(Certificate).map_err(TlsError::material)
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

/// What the other end of a handshake has shown.
#[derive(Debug)]
pub struct Proof {
    /// The key that it has, whoever vouches for it. `None`: it showed no certificate.
    pub key: Option<Fingerprint>,
    /// Whether the trusted authority vouches for that key now; and for which node, unless it is a client's.
    pub certified: Result<Option<NodeId>, TlsError>,
}

impl Proof {
    /// Judges the certificates of an end that has signed a handshake with the first one's key. `host`: the end is a
    /// server, and has to have this name or [`ANY_NODE`].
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
    let algorithms = super::provider().signature_verification_algorithms.all;
    // A machine that has not set its clock yet believes in 1970.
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
