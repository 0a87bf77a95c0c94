//! A node's second address, and where it makes each of the node's listeners reachable.

use std::net::IpAddr;

use super::NodeAddrs;
use crate::level::Level;

/// The port of an NBD address that names none.
const NBD_PORT: &str = "10809";

impl NodeAddrs {
    /// Where the listener that is preferably reached at `preferred` is also reached: on the same port of the second
    /// address or, if `preferred` is on the second address, of the control plane's address. `None` if the node has one
    /// address. A listener on loopback never gets an address that other machines reach.
    #[must_use]
    pub fn other(&self, preferred: &str) -> Option<String> {
        if self.second.is_empty() || preferred.is_empty() {
            return None;
        }
        let (host, port) = split(preferred);
        let other = if host == self.second { split(&self.control).0 } else { &self.second };
        (other != host && is_loopback(other) == is_loopback(host)).then(|| format!("{other}:{port}"))
    }

    /// The addresses that a cluster at `level` can record.
    #[must_use]
    pub fn at_level(&self, level: Level) -> Self {
        let second = if level >= Level::HEALTH { self.second.clone() } else { String::new() };
        Self { second, ..self.clone() }
    }
}

/// Host and port of an address. An IPv6 address keeps its brackets.
fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((address, NBD_PORT))
}

fn is_loopback(host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(second: &str) -> NodeAddrs {
        NodeAddrs { control: "10.0.0.1:7100".into(), second: second.into(), ..NodeAddrs::default() }
    }

    #[test]
    fn each_listener_is_also_at_the_other_address() {
        for (second, preferred, other) in [
            ("10.1.0.1", "10.0.0.1:7100", Some("10.1.0.1:7100")),
            ("10.1.0.1", "10.1.0.1:7200", Some("10.0.0.1:7200")),
            ("10.1.0.1", "10.2.0.1:7200", Some("10.1.0.1:7200")),
            ("[fd00::1]", "10.0.0.1:7200", Some("[fd00::1]:7200")),
            ("[fd00::1]", "[fd00::1]", Some("10.0.0.1:10809")),
            ("n1-b", "n1", Some("n1-b:10809")),
            ("10.1.0.1", "127.0.0.1:10809", None),
            ("10.1.0.1", "", None),
            ("10.0.0.1", "10.0.0.1:7100", None),
            ("", "10.0.0.1:7100", None),
        ] {
            assert_eq!(node(second).other(preferred).as_deref(), other, "{second} {preferred}");
        }
    }

    #[test]
    fn the_second_address_waits_for_its_level() {
        assert_eq!(node("b").at_level(Level::REJOINING), node(""));
        assert_eq!(node("b").at_level(Level::HEALTH), node("b"));
    }
}
