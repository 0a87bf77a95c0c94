//! The section `[tls]` of `node.toml`. If a file has this section, the node serves other machines without TLS only if
//! `insecure = true` is set.

use std::time::Duration;

use blkrepl_api::time::with_unit;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Shortest life of a node's certificate.
const LIFETIME_MIN: Duration = Duration::from_secs(10);
/// Longest life of a node's certificate.
const LIFETIME_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Whether NBD clients on other machines can, or must, use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NbdTls {
    /// No TLS.
    Off,
    /// TLS is optional: a client gets it on request.
    On,
    /// Clients must use TLS.
    #[serde(alias = "required")]
    Require,
}

/// `[tls]`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// [TLS](docs/how-to/security.md) for NBD clients on other machines. `require`: TLS only. `on`: TLS if the client
    /// asks for it. `off`: no TLS.
    /// Values: `require`, `on`, `off`. Default: `require`.
    pub nbd: NbdTls,
    /// Allows listeners that serve other machines without TLS: for NBD, for HTTP and between nodes.
    /// Values: `true`, `false`. Default: `false`.
    pub insecure: bool,
    /// Additional names for the node's certificate. The certificate is always valid for the node's name, its host name,
    /// its addresses in this file, and the name `blkrepl`.
    /// Values: host names, IP addresses. Default: none.
    #[serde(deserialize_with = "names")]
    pub names: Vec<String>,
    /// How long the node's certificate is valid.
    /// Values: `10s` to `3650d`. Default: `365d`.
    #[serde(deserialize_with = "lifetime")]
    pub certificate_lifetime: Duration,
    /// Whether replication uses kernel TLS when the kernel's `tls` module is loaded.
    /// Values: `true`, `false`. Default: `false`.
    pub kernel: bool,
}

impl Default for TlsConfig {
    fn default() -> Self {
        Self {
            nbd: NbdTls::Require,
            insecure: false,
            names: Vec::new(),
            certificate_lifetime: Duration::from_secs(365 * 24 * 3600),
            kernel: false,
        }
    }
}

impl TlsConfig {
    /// The settings for a file without `[tls]`. Earlier releases wrote such files, so their clients are still served
    /// without TLS.
    #[must_use]
    pub fn absent() -> Self {
        Self { nbd: NbdTls::On, insecure: true, ..Self::default() }
    }

    /// Whether NBD clients on other machines may connect without TLS.
    #[must_use]
    pub fn admits_plain_clients(&self) -> bool {
        self.insecure && self.nbd != NbdTls::Require
    }
}

fn names<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let host = |name: &String| match super::address::Address::on(name, 1) {
        Ok(address) => Ok(address.host().to_owned()),
        Err(_) => Err(D::Error::custom(format!(
            "'{name}' is not valid; give a host name or an address, without a port"
        ))),
    };
    Vec::<String>::deserialize(from)?.iter().map(host).collect()
}

fn lifetime<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    // Released programs have read `M` as months here, and a node has to start with the file that it has.
    let read = |text: &str| with_unit(text).or_else(|_| with_unit(&text.replace('M', "months"))).ok()?;
    let given = toml::Value::deserialize(from)?.as_str().and_then(read);
    given
        .filter(|time| (LIFETIME_MIN..=LIFETIME_MAX).contains(time))
        .ok_or_else(|| D::Error::custom("write a time from \"10s\" to \"3650d\", such as \"90d\""))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn read(listen: &str, tls: &str) -> Result<TlsConfig, String> {
        let text = format!(
            "[node]\nid = 1\nname = 'n1'\nkind = 'data'\n[listen]\ncontrol = '10.0.0.1:1'\npeer = '10.0.0.1:2'\n\
             {listen}\n{tls}"
        );
        super::super::parse(Path::new("/n/node.toml"), &text).map(|c| c.tls).map_err(|e| e.to_string())
    }

    #[test]
    fn an_address_without_tls_needs_the_word_for_it_unless_the_file_is_an_old_one() {
        let nbd = "nbd_tcp = '10.0.0.1:3'";
        let http = "http = '0.0.0.0:4'";
        assert!(read(nbd, "").unwrap().admits_plain_clients());
        assert!(!read(nbd, "[tls]").unwrap().admits_plain_clients());
        assert!(!read(nbd, "[tls]\ninsecure = true").unwrap().admits_plain_clients());
        assert!(read(nbd, "[tls]\nnbd = 'on'\ninsecure = true").unwrap().admits_plain_clients());
        for (listen, tls) in [(nbd, "[tls]\nnbd = 'on'"), (nbd, "[tls]\nnbd = 'off'"), (http, "[tls]")] {
            let error = read(listen, tls).unwrap_err();
            assert!(error.contains("line 8") && error.contains("insecure = true"), "{error}");
        }
        let local = "nbd_tcp = 'localhost:3'\nhttp = '[::1]:4'";
        assert!(!read(local, "[tls]\nnbd = 'on'").unwrap().admits_plain_clients());
    }

    #[test]
    fn replication_uses_kernel_tls_only_on_request() {
        let uses = |tls: &str| read("", tls).unwrap().kernel;
        assert_eq!(["", "[tls]", "[tls]\nkernel = true"].map(uses), [false, false, true]);
    }

    #[test]
    fn names_and_times_are_read_as_people_write_them() {
        let read = |tls: &str| read("", &format!("[tls]\n{tls}"));
        assert_eq!(read("names = ['DB.example', '[fd00::1]']").unwrap().names, ["db.example", "fd00::1"]);
        assert!(read("names = ['db:10809']").unwrap_err().contains("without a port"));
        assert_eq!(read("certificate_lifetime = '2 days'").unwrap().certificate_lifetime.as_secs(), 172_800);
        assert!(read("certificate_lifetime = 90").unwrap_err().contains("90d"));
    }
}
