//! Addresses as node.toml has them: an IP address or a host name, and a port. Only their form is judged here; a name is
//! looked up whenever it is used, since the address that it resolves to may change while a node runs.

use std::fmt;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::str::FromStr;

use crate::errors::InvalidValue;

/// Longest host name, in bytes.
const NAME_BYTES_MAX: usize = 253;
/// Longest label (the part between two dots) of a host name, in bytes.
const LABEL_BYTES_MAX: usize = 63;

/// A syntactically valid `HOST:PORT`, where the host is an IP address or an unresolved name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address(String);

impl Address {
    /// Builds an address from `port` and an IP address or host name that has no port.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn on(host: &str, port: u16) -> Result<Self, InvalidValue> {
        let host = host.trim();
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let address = match bare.parse::<IpAddr>() {
            Ok(ip) => Ok(SocketAddr::new(ip, port).into()),
            Err(_) if host.contains(':') => {
                Err(InvalidValue(format!("'{host}' has a port; give the address or name alone")))
            }
            Err(_) => format!("{host}:{port}").parse::<Self>(),
        }?;
        if address.is_unspecified() {
            return Err(InvalidValue(format!(
                "'{host}' stands for every address; give the one at which other nodes reach this machine"
            )));
        }
        Ok(address)
    }

    /// Returns this address with its host replaced by `host`.
    ///
    /// # Errors
    /// As [`on`](Self::on).
    pub fn at(&self, host: &str) -> Result<Self, InvalidValue> {
        let port = self.as_str().rsplit(':').next().and_then(|port| port.parse().ok());
        Self::on(host, port.unwrap_or_default())
    }

    /// Whether this is a wildcard address such as `0.0.0.0`, which other machines cannot connect to.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.0.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified())
    }

    /// The address as `HOST:PORT`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The host, without the port.
    #[must_use]
    pub fn host(&self) -> &str {
        host_of(&self.0)
    }

    /// Chooses the address to listen on from the resolved addresses `found`: the first that belongs to this machine, or
    /// else the first of all. Warns if a host name resolves to a loopback address, as the machine's own name does on a
    /// default Debian installation.
    #[must_use]
    pub fn to_listen(&self, found: &[SocketAddr]) -> Option<SocketAddr> {
        let is_here = |addr: &&SocketAddr| TcpListener::bind((addr.ip(), 0)).is_ok();
        let addr = *found.iter().find(is_here).or(found.first())?;
        let is_name = self.0.parse::<SocketAddr>().is_err() && !self.0.starts_with("localhost");
        if is_name && addr.ip().is_loopback() {
            tracing::warn!(
                "{self} resolves to the loopback address {}, which other machines cannot reach; correct /etc/hosts",
                addr.ip()
            );
        }
        Some(addr)
    }
}

/// The host part of `HOST` or `HOST:PORT`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or(rest),
        None if address.parse::<IpAddr>().is_ok() => address,
        None => address.split(':').next().unwrap_or(address),
    }
}

/// Whether `host` is `localhost` or a loopback address.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Self {
        Self(addr.to_string())
    }
}

impl FromStr for Address {
    type Err = InvalidValue;

    /// # Errors
    /// A sentence that says what is wrong, and how it is written.
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let text = text.trim();
        let port_0 =
            || InvalidValue(format!("'{text}' has port 0; give the port that other nodes connect to"));
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return if addr.port() == 0 { Err(port_0()) } else { Ok(addr.into()) };
        }
        let form = "such as 10.0.0.1:7100, [fd00::1]:7100 or n1.example:7100";
        if text.parse::<IpAddr>().is_ok() {
            return Err(InvalidValue(format!("'{text}' has no port; write it as ADDRESS:PORT, {form}")));
        }
        let Some((host, port)) = text.split_once(':') else {
            return Err(InvalidValue(format!("'{text}' has no port; write it as ADDRESS:PORT, {form}")));
        };
        match port.parse::<u16>() {
            Ok(0) => Err(port_0()),
            Ok(port) if is_host_name(host) => Ok(Self(format!("{}:{port}", host.to_ascii_lowercase()))),
            _ => Err(InvalidValue(format!(
                "'{text}' is no address and port; write it as ADDRESS:PORT, {form}"
            ))),
        }
    }
}

/// True for a name that DNS or /etc/hosts may have. A name whose last label is a number counts as a mistyped IP
/// address.
fn is_host_name(host: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let label = |part: &str| {
        (1..=LABEL_BYTES_MAX).contains(&part.len()) && part.chars().all(plain) && !part.starts_with('-')
    };
    let labels = host.strip_suffix('.').unwrap_or(host);
    let last = labels.rsplit('.').next().unwrap_or_default();
    host.len() <= NAME_BYTES_MAX && labels.split('.').all(label) && !last.chars().all(|c| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_taken_with_their_port() {
        for (text, read) in [
            ("10.0.0.1:7100", "10.0.0.1:7100"),
            ("[fd00::1]:7100", "[fd00::1]:7100"),
            (" 10.0.0.1:7100\u{a0}", "10.0.0.1:7100"),
            ("n1:7100", "n1:7100"),
            ("N1.example.:7100", "n1.example.:7100"),
            ("db_1.3com.net:1", "db_1.3com.net:1"),
        ] {
            assert_eq!(text.parse::<Address>().map(|a| a.to_string()).as_deref(), Ok(read), "{text}");
        }
    }

    #[test]
    fn an_address_without_a_port_gets_one() {
        for (host, read) in [
            ("10.0.0.1", "10.0.0.1:7100"),
            ("fd00::1", "[fd00::1]:7100"),
            ("[fd00::1]", "[fd00::1]:7100"),
            (" DB1.example ", "db1.example:7100"),
        ] {
            assert_eq!(Address::on(host, 7100).map(|a| a.to_string()).as_deref(), Ok(read), "{host}");
        }
        for (host, said) in
            [("db1:7100", "has a port"), ("0.0.0.0", "every address"), ("::", "every address")]
        {
            assert!(Address::on(host, 7100).unwrap_err().to_string().contains(said), "{host}");
        }
        assert!(Address::on("a b", 7100).is_err());
    }

    #[test]
    fn a_node_listens_on_an_address_of_its_machine() {
        let address: Address = "n1:7".parse().unwrap();
        // 192.0.2.1 is reserved for documentation, so this machine does not have that address.
        let found = ["192.0.2.1:7", "127.0.0.1:7"].map(|addr| addr.parse().unwrap());
        assert_eq!(address.to_listen(&found), Some(found[1]));
        assert_eq!(address.to_listen(&found[..1]), Some(found[0]), "whose error says more");
        assert_eq!(address.to_listen(&[]), None);
    }

    #[test]
    fn what_is_wrong_with_an_address_is_said() {
        for (text, said) in [
            ("n1", "has no port"),
            ("10.0.0.1", "has no port"),
            ("fd00::1", "has no port"),
            ("n1:0", "port 0"),
            ("10.0.0.1:0", "port 0"),
            ("10.0.0.300:7100", "no address and port"),
            ("1.2.3:7100", "no address and port"),
            ("n1:70000", "no address and port"),
            ("n1:", "no address and port"),
            (":7100", "no address and port"),
            ("a b:1", "no address and port"),
            ("nbd://n1:1", "no address and port"),
            ("n..1x:1", "no address and port"),
            ("", "has no port"),
        ] {
            let error = text.parse::<Address>().unwrap_err();
            assert!(
                error.to_string().contains(said) && error.to_string().contains(&format!("'{text}'")),
                "{text}: {error}"
            );
        }
    }
}
