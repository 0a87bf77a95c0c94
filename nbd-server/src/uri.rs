//! Parses and prints NBD URIs: `nbd://host[:port]/export` and `nbd+unix:///export?socket=PATH`.
//!
//! A URI with TLS begins with `nbds`, and names a certificate directory: `nbds://host/export?tls-certificates=DIR`.
//!
//! This module resolves no name, reads no file and opens no connection. A URI that asks for unsupported TLS features,
//! such as pre-shared keys, is refused rather than downgraded.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::str::FromStr;

use thiserror::Error;

/// The default TCP port of NBD.
pub const NBD_PORT: u16 = 10809;

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ServerAddress {
    /// A TCP address.
    Tcp {
        /// Host name or IP address. An IPv6 address has no brackets.
        host: String,
        /// The TCP port.
        port: u16,
    },
    /// The path of a unix socket.
    Unix(PathBuf),
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

impl ServerAddress {
    /// The host name that the server's certificate is checked against, unless the URI has `tls-hostname`.
    #[must_use]
    pub fn host(&self) -> &str {
        match self {
            Self::Tcp { host, .. } => host,
            Self::Unix(_) => "localhost",
        }
    }
}

/// The TLS parameters of an `nbds` URI.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UriTls {
    /// The directory with `ca-cert.pem` and, optionally, the client's certificate and key.
    pub certificates: PathBuf,
    /// The host name to check the server's certificate against, instead of the URI's host.
    pub hostname: Option<String>,
}

/// A parsed NBD URI: a server and one of its exports.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NbdUri {
    /// The server's address.
    pub target: ServerAddress,
    /// The export's name. Empty for the default export, which on a blkrepl node is its only volume.
    pub export: String,
    /// The TLS parameters, or `None` for a connection without TLS.
    pub tls: Option<UriTls>,
}

/// Why a text is not an NBD address.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{uri:?} is not an NBD address: {reason}; write nbd://HOST:PORT/EXPORT or nbd+unix:///EXPORT?socket=PATH"
)]
pub struct UriError {
    /// The text that was to be parsed.
    pub uri: String,
    /// What is wrong with the text.
    pub reason: String,
}

/// What is wrong with a part of a URI; becomes the `reason` of a [`UriError`].
#[derive(Debug)]
struct UriFlaw(String);

impl<T: Into<String>> From<T> for UriFlaw {
    fn from(reason: T) -> Self {
        Self(reason.into())
    }
}

impl NbdUri {
    /// An export on a unix socket.
    #[must_use]
    pub fn unix(path: impl Into<PathBuf>, export: impl Into<String>) -> Self {
        Self { target: ServerAddress::Unix(path.into()), export: export.into(), tls: None }
    }

    /// An export over TCP.
    #[must_use]
    pub fn tcp(host: impl Into<String>, port: u16, export: impl Into<String>) -> Self {
        Self { target: ServerAddress::Tcp { host: host.into(), port }, export: export.into(), tls: None }
    }

    /// The same export over TLS, with the certificates in this directory.
    #[must_use]
    pub fn with_tls(self, certificates: impl Into<PathBuf>) -> Self {
        Self { tls: Some(UriTls { certificates: certificates.into(), hostname: None }), ..self }
    }
}

impl FromStr for NbdUri {
    type Err = UriError;

    fn from_str(uri: &str) -> Result<Self, UriError> {
        parse(uri).map_err(|UriFlaw(reason)| UriError { uri: uri.to_owned(), reason })
    }
}

impl fmt::Display for NbdUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let export = escape(self.export.as_bytes());
        let scheme = if self.tls.is_some() { "nbds" } else { "nbd" };
        let mut query = Vec::new();
        match &self.target {
            ServerAddress::Tcp { .. } => write!(f, "{scheme}://{}/{export}", self.target)?,
            ServerAddress::Unix(path) => {
                write!(f, "{scheme}+unix:///{export}")?;
                query.push((SOCKET, path.as_os_str().as_bytes()));
            }
        }
        if let Some(UriTls { certificates, hostname }) = &self.tls {
            query.push((CERTIFICATES, certificates.as_os_str().as_bytes()));
            query.extend(hostname.iter().map(|name| (HOSTNAME, name.as_bytes())));
        }
        for (at, (name, value)) in query.into_iter().enumerate() {
            write!(f, "{}{name}={}", if at == 0 { '?' } else { '&' }, escape(value))?;
        }
        Ok(())
    }
}

const SOCKET: &str = "socket";
const CERTIFICATES: &str = "tls-certificates";
const HOSTNAME: &str = "tls-hostname";
const NO_PSK: &str = "pre-shared keys are not supported, only certificates (tls-certificates=DIR)";

/// The query parameters of an NBD URI.
#[derive(Default)]
struct Query {
    socket: Option<OsString>,
    certificates: Option<OsString>,
    hostname: Option<OsString>,
}

fn parse(uri: &str) -> Result<NbdUri, UriFlaw> {
    let (scheme, rest) = uri.split_once("://").ok_or("it has no ://")?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let export = String::from_utf8(unescape(path)?).map_err(|_| "the export name is not UTF-8")?;
    let (is_tls, is_unix) = match scheme {
        "nbd" | "nbd+tcp" => (false, false),
        "nbd+unix" => (false, true),
        "nbds" | "nbds+tcp" => (true, false),
        "nbds+unix" => (true, true),
        other => return Err(format!("{other:?} is not a scheme of NBD").into()),
    };
    // A user name in an `nbds` URI selects a pre-shared key.
    if is_tls && authority.contains('@') {
        return Err(NO_PSK.into());
    }
    let Query { socket, certificates, hostname } = parse_query(query, is_tls)?;
    let target = match (is_unix, socket) {
        (false, None) => parse_authority(authority).map(|(host, port)| ServerAddress::Tcp { host, port })?,
        (false, Some(_)) => return Err("socket=PATH means nothing for a TCP address".into()),
        (true, _) if !authority.is_empty() => {
            return Err(format!("a unix address has no host, but {authority:?} stands there").into());
        }
        (true, socket) => ServerAddress::Unix(socket.ok_or("socket=PATH is missing")?.into()),
    };
    if !is_tls {
        return Ok(NbdUri { target, export, tls: None });
    }
    let certificates =
        certificates.ok_or("tls-certificates=DIR is missing; `blkrepl client add` writes one")?;
    let hostname =
        hostname.map(OsString::into_string).transpose().map_err(|_| "tls-hostname is not UTF-8")?;
    Ok(NbdUri { target, export, tls: Some(UriTls { certificates: certificates.into(), hostname }) })
}

fn parse_query(text: &str, is_tls: bool) -> Result<Query, UriFlaw> {
    let mut query = Query::default();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let field = match name {
            SOCKET => &mut query.socket,
            _ if !is_tls && name.starts_with("tls-") => {
                return Err(format!("{name} needs an address that begins with nbds").into());
            }
            CERTIFICATES => &mut query.certificates,
            HOSTNAME => &mut query.hostname,
            "tls-psk-file" | "tls-username" => return Err(NO_PSK.into()),
            "tls-verify-peer" if ["1", "true", "yes", "on"].contains(&value) => continue,
            "tls-verify-peer" => return Err("the server's certificate is always verified".into()),
            _ => return Err(format!("{name:?} is not {SOCKET}, {CERTIFICATES} or {HOSTNAME}").into()),
        };
        if value.is_empty() || field.replace(OsString::from_vec(unescape(value)?)).is_some() {
            return Err(format!("{name} needs one value").into());
        }
    }
    Ok(query)
}

fn parse_authority(authority: &str) -> Result<(String, u16), UriFlaw> {
    let (host, port) = if let Some(rest) = authority.strip_prefix('[') {
        let (host, port) = rest.split_once(']').ok_or("a [ without its ]")?;
        let port = match port.strip_prefix(':') {
            Some(port) => Some(port),
            None if port.is_empty() => None,
            None => return Err(format!("{port:?} after the ]").into()),
        };
        (host, port)
    } else {
        match authority.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        }
    };
    if host.is_empty() {
        return Err("the host is missing".into());
    }
    if host.contains(['[', ']', '%']) {
        return Err(format!("{host:?} is not a host").into());
    }
    let port = match port {
        Some(port) => port.parse().map_err(|_| format!("{port:?} is not a port"))?,
        None => NBD_PORT,
    };
    Ok((host.to_owned(), port))
}

fn unescape(text: &str) -> Result<Vec<u8>, UriFlaw> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, tail)) = rest.split_first() {
        if byte != b'%' {
            out.push(byte);
            rest = tail;
            continue;
        }
        let digits = tail.get(..2).and_then(|digits| std::str::from_utf8(digits).ok());
        let value = digits.filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit()));
        let value = value.and_then(|d| u8::from_str_radix(d, 16).ok());
        out.push(value.ok_or("a % is not followed by two hexadecimal digits")?);
        rest = &tail[2..];
    }
    if out.contains(&0) {
        return Err("it contains a NUL".into());
    }
    Ok(out)
}

fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_usual_addresses_are_understood() {
        let cases = [
            ("nbd://127.0.0.1:4000/vol0", NbdUri::tcp("127.0.0.1", 4000, "vol0")),
            ("nbd://n1/vol0", NbdUri::tcp("n1", NBD_PORT, "vol0")),
            ("nbd://n1", NbdUri::tcp("n1", NBD_PORT, "")),
            ("nbd://[::1]:5/a/b", NbdUri::tcp("::1", 5, "a/b")),
            ("nbd+unix:///vol0?socket=/run/nbd.sock", NbdUri::unix("/run/nbd.sock", "vol0")),
            ("nbd+unix:///?socket=/run/a%20b", NbdUri::unix("/run/a b", "")),
            ("nbd+unix:///v%C3%BC?socket=x", NbdUri::unix("x", "v\u{fc}")),
            ("nbds://n1/v?tls-certificates=/a%20b", NbdUri::tcp("n1", NBD_PORT, "v").with_tls("/a b")),
            ("nbds+unix:///v?tls-certificates=d&socket=s", NbdUri::unix("s", "v").with_tls("d")),
            ("nbds://n1:5?tls-verify-peer=true&tls-certificates=d", NbdUri::tcp("n1", 5, "").with_tls("d")),
        ];
        for (text, expected) in cases {
            assert_eq!(text.parse(), Ok(expected.clone()), "{text}");
            assert_eq!(expected.to_string().parse(), Ok(expected), "{text} and back");
        }
    }

    #[test]
    fn anything_else_is_refused_with_the_form_to_write() {
        let cases = [
            "",
            "vol0",
            "http://n1/vol0",
            "nbd:///vol0",
            "nbd://n1:70000/vol0",
            "nbd://[::1/vol0",
            "nbd://[[]/vol0",
            "nbd://n1/vol0?socket=/x",
            "nbd+unix:///vol0",
            "nbd+unix:///vol0?socket=",
            "nbd+unix://n1/vol0?socket=/x",
            "nbd+unix:///vol0?sock=/x",
            "nbd+unix:///vol0?socket=/x&socket=/y",
            "nbd://n1/%4",
            "nbd://n1/%+1",
            "nbd://n1/%00",
            "nbd://n1/%FF",
        ];
        for text in cases {
            let error = text.parse::<NbdUri>().unwrap_err().to_string();
            assert!(error.contains("nbd://HOST:PORT/EXPORT"), "{error}");
        }
    }

    #[test]
    fn tls_that_the_client_lacks_is_refused_with_its_reason() {
        for (text, reason) in [
            ("nbds://n1/v", "tls-certificates=DIR is missing"),
            ("nbds://n1/v?tls-psk-file=keys.psk", "pre-shared keys are not supported"),
            ("nbds://alice@n1/v?tls-certificates=d", "pre-shared keys are not supported"),
            ("nbds+unix://alice@/v?socket=s", "pre-shared keys are not supported"),
            ("nbds://n1/v?tls-certificates=d&tls-verify-peer=false", "always verified"),
            ("nbds://n1/v?tls-certificates=d&tls-certificates=e", "needs one value"),
            ("nbd://n1/v?tls-certificates=d", "begins with nbds"),
            ("nbd+unix:///v?socket=s&tls-hostname=n1", "begins with nbds"),
        ] {
            let error = text.parse::<NbdUri>().unwrap_err();
            assert!(error.reason.contains(reason), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_address_is_read_as_it_is_shown(
            host in "[a-z0-9][a-z0-9.-]{0,12}|[0-9a-f]{0,4}::[0-9a-f]{1,4}", port in any::<u16>(),
            export in "[^\\x00]{0,12}", path in "[^\\x00]{1,20}",
            tls in prop::option::of(("[^\\x00]{1,20}", prop::option::of("[^\\x00]{1,9}"))),
        ) {
            let tls = tls.map(|(dir, hostname)| UriTls { certificates: dir.into(), hostname });
            for uri in [NbdUri::tcp(host, port, export.clone()), NbdUri::unix(path, export)] {
                let uri = NbdUri { tls: tls.clone(), ..uri };
                let shown = uri.to_string();
                prop_assert!(shown.bytes().all(|b| b.is_ascii_graphic()), "{}", shown);
                prop_assert_eq!(shown.parse(), Ok(uri));
            }
        }

        #[test]
        fn any_text_is_understood_or_refused(text in "(nbds?(\\+unix)?://)?[%\\[\\]:/?=a-z0-9&]{0,40}") {
            if let Ok(uri) = text.parse::<NbdUri>() {
                prop_assert_eq!(uri.to_string().parse(), Ok(uri));
            }
        }
    }
}
