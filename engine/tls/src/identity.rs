//! What one end of a connection presents, and which authority it trusts. The files have the names that qemu and libnbd
//! look for.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor};
use rustls::sign::CertifiedKey;

use crate::text::read_file;
use crate::{Certificate, Key, TlsError};

/// File name of the authority's certificate.
pub const CA_CERT: &str = "ca-cert.pem";
/// File name of the authority's private key.
pub const CA_KEY: &str = "ca-key.pem";
/// File name of a client's certificate.
pub const CLIENT_CERT: &str = "client-cert.pem";
/// File name of a client's private key.
pub const CLIENT_KEY: &str = "client-key.pem";
/// File name of a node's certificate.
pub const SERVER_CERT: &str = "server-cert.pem";
/// File name of a node's private key.
pub const SERVER_KEY: &str = "server-key.pem";

/// The certificate and key that one end presents, and the authorities that it trusts. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Identity {
    pub(super) own: Option<Arc<CertifiedKey>>,
    pub(super) trusted: Arc<[TrustAnchor<'static>]>,
}

impl Identity {
    /// Creates an identity that presents `certificate`, signs with `key`, and trusts `authority`.
    ///
    /// # Errors
    /// The certificate was not issued for this key.
    pub fn new(authority: &Certificate, certificate: &Certificate, key: &Key) -> Result<Self, TlsError> {
        Ok(Self {
            own: Some(own(vec![certificate.der()], key.der())?),
            trusted: anchors(&[authority.der()])?,
        })
    }

    /// Adds another trusted authority.
    ///
    /// # Errors
    /// That certificate is not usable.
    pub fn trusting(self, authority: &Certificate) -> Result<Self, TlsError> {
        Ok(Self { trusted: [self.trusted, anchors(&[authority.der()])?].concat().into(), ..self })
    }

    /// An identity that only proves possession of `key`, and trusts no authority.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn bare(key: &Key) -> Result<Self, TlsError> {
        Ok(Self { own: Some(own(vec![key.bare_certificate()?.der()], key.der())?), trusted: Arc::new([]) })
    }

    /// Loads an identity from the certificate directory of a client or a node. If the directory has only [`CA_CERT`],
    /// the identity presents no certificate.
    ///
    /// # Errors
    /// A file is missing or not usable. The message names the file.
    pub fn from_dir(dir: &Path) -> Result<Self, TlsError> {
        let at = |name: &str, error: TlsError| {
            TlsError::Material(format!("{}: {error}", dir.join(name).display()))
        };
        let trusted =
            certificates(&dir.join(CA_CERT)).and_then(|all| anchors(&all)).map_err(|e| at(CA_CERT, e))?;
        let pairs = [[CLIENT_CERT, CLIENT_KEY], [SERVER_CERT, SERVER_KEY]];
        let Some([certificate, key]) =
            pairs.into_iter().find(|pair| pair.iter().any(|f| dir.join(f).exists()))
        else {
            return Ok(Self { own: None, trusted });
        };
        let chain = certificates(&dir.join(certificate)).map_err(|e| at(certificate, e))?;
        let own = private_key(&dir.join(key)).and_then(|key| own(chain, key)).map_err(|e| at(key, e))?;
        Ok(Self { own: Some(own), trusted })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read_file(path)?.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| TlsError::material("no certificate in PEM form"))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    // Drop the parser's message, because it may quote the key.
    PrivateKeyDer::from_pem_slice(read_file(path)?.as_bytes())
        .map_err(|_| TlsError::material("no private key in PEM form, or one with a password"))
}

fn own(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<CertifiedKey>, TlsError> {
    match CertifiedKey::from_der(chain, key, &crate::provider()) {
        Ok(own) => Ok(Arc::new(own)),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(TlsError::material("this key is not the certificate's"))
        }
        Err(error) => Err(TlsError::material(error)),
    }
}

fn anchors(certificates: &[CertificateDer<'_>]) -> Result<Arc<[TrustAnchor<'static>]>, TlsError> {
    let anchor = |der| webpki::anchor_from_trusted_cert(der).map(|anchor| anchor.to_owned());
    certificates.iter().map(anchor).collect::<Result<_, _>>().map_err(TlsError::material)
}
