//! Replies of the admin socket about TLS, clients and join tokens, and their text output.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use blkrepl_cluster::security::{Access, ClientRole, Issuer};
use blkrepl_cluster::{ClusterState, NodeKind};
use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};

use crate::StatusView;
use crate::issued::Issued;
use crate::refusal::Refusal;
use crate::table::table;
use crate::verify::date;

/// Whether the nodes of a cluster use TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TlsView {
    /// The nodes use only TLS with each other.
    pub on: bool,
    /// Fingerprint of the authority's key; `null` if there is none.
    pub authority: Option<String>,
    /// A digest of the keys of the authority and all nodes, as the asked node has them.
    pub digest: Option<String>,
    /// Fingerprint of the authority that is about to replace the present one; `null` if there is none.
    #[serde(default)]
    pub next_authority: Option<String>,
    /// Without a certificate, only chosen users of a node's own machine are served.
    #[serde(default)]
    pub checks_local_users: bool,
    /// The hosts and provisioners whose certificate is of a replaced authority, or ends within 14 days. Also any
    /// client that is still connected after the end of its certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ending_clients: Vec<String>,
    /// What is still valid of each operator whose own certificate has expired, or is of a replaced authority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outlasting: Vec<Issued>,
    /// The certificates that several machines use at once, or seem to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_certificates: Vec<SharedCertificate>,
}

/// A client's certificate that is in use at several places at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SharedCertificate {
    /// The client's name.
    pub client: String,
    /// The IP addresses from which it is used.
    pub addresses: BTreeSet<String>,
    /// The volume to which it may write from these addresses; `null` if it sends heartbeats from them.
    pub volume: Option<String>,
    /// False if the addresses may be those of one machine.
    pub is_certain: bool,
}

/// A join token that is still valid. Its secret is stored nowhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenView {
    /// Name of the node that may join with the token.
    pub node: String,
    /// `data` or `witness`.
    pub kind: NodeKind,
    /// The joining node is a vote-only witness.
    pub vote_only: bool,
    /// The joining node already belongs to the cluster, and comes back with a new store.
    pub rejoins: bool,
    /// Name of the node that issued the token; `null` if an earlier release issued it.
    pub issued_by: Option<String>,
    /// Seconds until the token expires.
    pub expires_s: u64,
}

/// `blkrepl node tokens`.
pub fn tokens(tokens: &[TokenView]) -> String {
    let row = |token: &TokenView| {
        vec![
            token.node.clone(),
            if token.vote_only { "vote-only".into() } else { token.kind.word().into() },
            if token.rejoins { "rejoin" } else { "join" }.into(),
            token.issued_by.clone().unwrap_or_else(|| "-".into()),
            humantime::format_duration(Duration::from_secs(token.expires_s)).to_string(),
        ]
    };
    table(&["NODE", "KIND", "TO", "ISSUED BY", "ENDS IN"], &tokens.iter().map(row).collect::<Vec<_>>())
}

/// The TLS status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeTlsView {
    /// Fingerprint of its key; `null` while it has no certificate.
    pub key: Option<String>,
    /// When its certificate expires, unless it is renewed.
    pub certificate_ends: Option<String>,
    /// The keys of `[listen]` whose addresses serve other machines without TLS.
    pub insecure: Vec<String>,
    /// The number of replication sessions that the node has offloaded to kernel TLS since its process started.
    pub kernel_sessions: u64,
}

/// The certificate files of a new client. They include the private key, so this type has no `Debug`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientFiles {
    /// `ca-cert.pem`.
    pub ca_cert: String,
    /// `client-cert.pem`.
    pub client_cert: String,
    /// `client-key.pem`; empty if the request had a public key.
    pub client_key: String,
    /// For a client with a role: the control address of each node that takes requests, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, String>,
    /// What the operator should know about the certificate that was replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A registered client: its key, its certificate and its access to volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientView {
    /// Its name.
    pub name: String,
    /// Fingerprint of its key.
    pub key: String,
    /// When its certificate expires; `null`: never.
    pub certificate_ends: Option<String>,
    /// The client's access rights, by volume name.
    pub volumes: BTreeMap<String, Access>,
    /// Its certificate was issued by an authority that is being replaced or has been replaced.
    #[serde(default)]
    pub old_authority: bool,
    /// Which requests it may send; absent if it only uses NBD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ClientRole>,
    /// Who has asked for its certificate; absent if that was before feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_by: Option<Issuer>,
}

impl ClientView {
    /// All clients of a cluster.
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let clients = state.security.iter().flat_map(|security| &security.clients);
        let behind: BTreeSet<&str> =
            state.security.iter().flat_map(|all| all.clients_left_behind()).collect();
        let named = |(id, access): (&VolumeId, &Access)| Some((state.volumes.get(id)?.name.clone(), *access));
        clients
            .map(|(name, client)| Self {
                name: name.clone(),
                key: client.key.to_string(),
                certificate_ends: client.expires.map(date),
                volumes: client.volumes.iter().filter_map(named).collect(),
                role: client.role,
                issued_by: client.issuer.clone(),
                old_authority: behind.contains(name.as_str()),
            })
            .collect()
    }
}

/// The clients that may use a volume.
pub fn allowed(state: &ClusterState, volume: VolumeId) -> BTreeMap<String, Access> {
    let clients = state.security.iter().flat_map(|security| &security.clients);
    clients.filter_map(|(name, client)| Some((name.clone(), *client.volumes.get(&volume)?))).collect()
}

/// Formats names with their access rights, in the syntax of `--allow`.
pub fn grants(all: &BTreeMap<String, Access>) -> String {
    let one = |(name, access): (&String, &Access)| match access {
        Access::ReadOnly => format!("{name}:ro"),
        Access::ReadWrite => name.clone(),
    };
    if all.is_empty() { "none".into() } else { all.iter().map(one).collect::<Vec<_>>().join(",") }
}

/// Reads what [`grants`] writes.
///
/// # Errors
/// A message that shows the expected syntax.
pub fn parse_grants(text: &str) -> Result<BTreeMap<String, Access>, Refusal> {
    let one = |item: &str| match item.split_once(':').unwrap_or((item, "rw")) {
        (name, "ro" | "read-only") => Ok((name.to_owned(), Access::ReadOnly)),
        (name, "rw" | "read-write") => Ok((name.to_owned(), Access::ReadWrite)),
        _ => Err(Refusal::invalid(format!("'{item}' is not NAME, NAME:rw or NAME:ro"))),
    };
    match text.trim() {
        "none" => Ok(BTreeMap::new()),
        "" => Err(Refusal::invalid("name the clients, or write `none`")),
        text => {
            let mut all = BTreeMap::new();
            for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
                let (name, access) = one(item)?;
                if all.insert(name.clone(), access).is_some_and(|earlier| earlier != access) {
                    return Err(Refusal::invalid(format!(
                        "{name} is named with and without :ro; name it once"
                    )));
                }
            }
            Ok(all)
        }
    }
}

/// Checks the life of a client's certificate, in seconds.
///
/// # Errors
/// It is 0, or above 100 years.
pub fn check_valid(seconds: u64) -> Result<(), Refusal> {
    if (1..=100 * 365 * 24 * 3600).contains(&seconds) {
        Ok(())
    } else {
        Err(Refusal::invalid("a certificate is valid for one second to 100 years"))
    }
}

/// Parses the name of a role.
///
/// # Errors
/// A message that lists the roles.
pub fn parse_role(text: &str) -> Result<ClientRole, Refusal> {
    serde_json::from_value(text.trim().to_ascii_lowercase().into())
        .map_err(|_| Refusal::invalid("the roles are viewer, host, provisioner and operator"))
}

/// `blkrepl client list`.
pub fn list(clients: &[ClientView]) -> String {
    let row = |c: &ClientView| {
        let ends =
            if c.old_authority { Some("with the old authority") } else { c.certificate_ends.as_deref() };
        vec![
            c.name.clone(),
            grants(&c.volumes),
            ends.unwrap_or("never").into(),
            c.role.map_or("-".into(), crate::word),
            match &c.issued_by {
                None => "-".into(),
                Some(Issuer::Node) => "a node".into(),
                Some(Issuer::Client(name)) => name.clone(),
                Some(Issuer::Removed(name)) => format!("{name} (removed)"),
            },
        ]
    };
    table(&["CLIENT", "VOLUMES", "ENDS", "ROLE", "ISSUED BY"], &clients.iter().map(row).collect::<Vec<_>>())
}

/// The warning for a cluster that does not check local users.
pub const EVERY_USER: &str = "every user of a node's machine may read and write every volume";

/// The warnings of `status` about everything that is accessible without TLS.
pub fn warnings(view: &StatusView) -> String {
    let mut out = String::new();
    if view.cluster.is_some() && !view.tls.on {
        out.push_str("  insecure: the nodes do not use TLS with each other; `blkrepl secure` changes that\n");
    }
    if view.tls.on && !view.tls.checks_local_users {
        out.push_str(&format!("  insecure: {EVERY_USER}; `blkrepl secure --local-users` changes that\n"));
    }
    if view.tls.next_authority.is_some() {
        out.push_str("  the authority is being replaced; run `blkrepl secure --rotate` to continue\n");
    }
    for node in &view.nodes {
        if let Some(tls) = node.tls.as_ref().filter(|tls| !tls.insecure.is_empty()) {
            out.push_str(&format!(
                "  insecure: {} serves {} without TLS\n",
                node.name,
                tls.insecure.join(", ")
            ));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_are_read_as_people_type_them() {
        let read = |text| parse_grants(text).map(|all| grants(&all));
        assert_eq!(read(" db:rw, backup:read-only,web,").unwrap(), "backup:ro,db,web");
        assert_eq!(read("db,db:rw").unwrap(), "db");
        assert!(read("db:ro,db").unwrap_err().text.contains("name it once"));
        assert_eq!(read("none").unwrap(), "none");
        assert!(
            read("db:r").unwrap_err().to_string().contains("NAME:ro")
                && read(" ").unwrap_err().to_string().contains("none")
        );
    }
}
