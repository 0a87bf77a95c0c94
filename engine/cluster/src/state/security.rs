//! Who belongs to a cluster that uses TLS: the keys of its nodes and clients, and what each client may do. Pure.
//!
//! Every node except a vote-only node has the private key of the certificate authority, and a removed node may have
//! kept it. So a certificate alone admits no peer: its public key must also be recorded here, under that node or
//! client. Nothing here is a secret.
//!
//! Invariants: the nodes that have a key are those of the cluster; no two nodes or clients share a key or a name; TLS,
//! once required, stays so.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{Fingerprint, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use crate::refused::Refused;
use crate::shared::Shared;

/// Maximum number of clients in a cluster.
pub(crate) const CLIENTS_MAX: usize = 8192;
/// Maximum number of access rights in a cluster. Each right is one client's access to one volume.
pub(crate) const GRANTS_MAX: usize = 32_768;
/// The two limits below [`Level::MANY_VOLUMES`](crate::Level::MANY_VOLUMES).
pub(crate) const FIRST_CLIENTS_MAX: usize = 1024;
pub(crate) const FIRST_GRANTS_MAX: usize = 4096;

/// The TLS state of a cluster: its certificate authority, the keys of its nodes and clients, and the clients' access
/// rights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// The fingerprint of the key of the cluster's certificate authority.
    pub authority: Fingerprint,
    /// Nodes use only TLS. False while the cluster is still changing over to TLS.
    pub required: bool,
    /// The fingerprint of each node's public key.
    pub nodes: BTreeMap<NodeId, Fingerprint>,
    /// NBD clients by name.
    pub clients: Shared<BTreeMap<String, ClientRecord>>,
    /// Nodes that [only vote](ClusterState::only_votes). They have no certificate, and are known by their keys.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vote_only: BTreeSet<NodeId>,
    /// The authority that is about to replace the present one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Fingerprint>,
    /// The certificate authority was replaced, or is about to be, so a node may still present a certificate of an
    /// earlier authority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rotated: bool,
    /// A node checks the Unix user of a client on its own machine, unless the client has a certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_local_users: bool,
}

/// An NBD client that has a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// The fingerprint of the client's public key.
    pub key: Fingerprint,
    /// When its certificate expires, in seconds since 1970; `None`: when the authority expires.
    pub expires: Option<u64>,
    /// The volumes that it may use.
    pub volumes: BTreeMap<VolumeId, Access>,
    /// The authority that signed its certificate; `None` for the cluster's first authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<Fingerprint>,
    /// Which requests it may send; `None` if it only uses NBD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ClientRole>,
    /// Who has asked for its newest certificate; `None` if that was below [`Level::ISSUERS`](crate::Level::ISSUERS).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<Issuer>,
}

/// Who has asked for a client's certificate.
///
/// Only an operator issues certificates, and no client makes an operator. So no issuer has a client as its own issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Issuer {
    /// A user or program on a node.
    Node,
    /// The client with this name, which had the role `operator`.
    Client(String),
    /// A client that had this name, and has been removed.
    Removed(String),
}

impl ClientRecord {
    /// True after the end of its newest certificate. An earlier one for the same key may name a later end.
    #[must_use]
    pub fn has_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|end| end < now)
    }
}

/// Which requests a client may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ClientRole {
    /// Sees the whole cluster, without its secrets.
    Viewer,
    /// Sends heartbeats, and sees and releases the volumes that are granted to it.
    Host,
    /// Creates volumes, and manages those that it owns.
    Provisioner,
    /// Does all that does not amount to root on a node.
    Operator,
}

impl ClientRole {
    /// True if this role has all rights of the `other` one. A viewer sees more than a host or a provisioner does.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        self == other || self == Self::Operator || (self, other) == (Self::Provisioner, Self::Host)
    }

    /// True if a file may give a client with this role the `other` one. A provisioner that becomes a viewer sees more
    /// than before, but would otherwise keep the right to delete volumes.
    #[must_use]
    pub fn may_become(self, other: Self) -> bool {
        self.includes(other) || (self, other) == (Self::Provisioner, Self::Viewer)
    }
}

/// What a client may do with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Read.
    ReadOnly,
    /// Read and write.
    ReadWrite,
}

/// The owner of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// A node.
    Node(NodeId),
    /// A client, with its name.
    Client(&'a str, &'a ClientRecord),
}

/// A change of [`Security`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityOp {
    /// Record the authority and the keys of all nodes. Replaces an unfinished earlier changeover to TLS.
    Begin {
        /// The fingerprint of the authority's public key.
        authority: Fingerprint,
        /// The fingerprint of each node's public key.
        nodes: BTreeMap<NodeId, Fingerprint>,
        /// Require TLS at once: the cluster is new, so every node has had the authority from its first start.
        required: bool,
    },
    /// Use only TLS from here on. Sent once every node has the certificate authority with this key.
    Require(Fingerprint),
    /// Admit a client with a certificate.
    AddClient {
        /// Its name.
        name: String,
        /// Its key, expiry and volumes.
        client: ClientRecord,
        /// Replace an existing client of that name: the client gets the new key, and keeps its other volumes.
        replace: bool,
    },
    /// Remove the client with this name, so that its certificate is no longer accepted.
    RemoveClient(String),
    /// Give the client with this name a role that its present role includes. It keeps its key and its volumes.
    LowerRole(String, ClientRole),
    /// Replace the list of clients that may use a volume.
    Allow {
        /// The volume.
        volume: VolumeId,
        /// The access of each client, by name.
        clients: BTreeMap<String, Access>,
    },
    /// Turn on [`Security::checks_local_users`].
    CheckLocalUsers,
    /// Record the certificate authority that is to replace the present authority. Both are trusted until
    /// [`Self::Switch`].
    Rotate(Fingerprint),
    /// Trust only the new certificate authority from here on. Sent once every node has it.
    Switch {
        /// The fingerprint of the new authority's public key.
        next: Fingerprint,
        /// Switch even if that shuts out clients that still have certificates of the old authority.
        force: bool,
    },
}

impl Security {
    /// The state for a cluster with these nodes and no clients.
    #[must_use]
    pub fn new(authority: Fingerprint, required: bool, nodes: BTreeMap<NodeId, Fingerprint>) -> Self {
        Self {
            authority,
            required,
            nodes,
            clients: Default::default(),
            vote_only: Default::default(),
            next: None,
            rotated: false,
            checks_local_users: false,
        }
    }

    /// The value of [`ClientRecord::signed_by`] for a certificate that is issued now.
    #[must_use]
    pub fn signer(&self) -> Option<Fingerprint> {
        self.next.or(self.rotated.then_some(self.authority))
    }

    /// The clients whose certificates were signed by an authority that is being replaced, or has been replaced.
    pub fn clients_left_behind(&self) -> impl Iterator<Item = &str> {
        let behind = self.clients.iter().filter(|(_, client)| client.signed_by != self.signer());
        behind.map(|(name, _)| name.as_str())
    }

    /// True if the authority that has signed this client's certificate is no longer trusted. The record does not name
    /// the first authority, so its clients pass during a later replacement; only the handshake refuses them then.
    #[must_use]
    pub fn has_shut_out(&self, client: &ClientRecord) -> bool {
        match client.signed_by {
            Some(signer) => signer != self.authority && Some(signer) != self.next,
            None => self.rotated && self.next.is_none(),
        }
    }

    /// True if this client can no longer connect, although it has not been removed.
    #[must_use]
    pub fn has_lapsed(&self, client: &ClientRecord, now: u64) -> bool {
        client.has_expired(now) || self.has_shut_out(client)
    }

    /// The clients that run unattended, and whose certificate is of an earlier authority, or ends within 14 days.
    pub fn ending_clients(&self, now: u64) -> impl Iterator<Item = &String> {
        let is_ending = move |client: &ClientRecord| {
            matches!(client.role, Some(ClientRole::Host | ClientRole::Provisioner))
                && (client.signed_by != self.signer()
                    || client.has_expired(now.saturating_add(14 * 24 * 3600)))
        };
        self.clients.iter().filter(move |(_, client)| is_ending(client)).map(|(name, _)| name)
    }

    /// The names of the clients with the role [`ClientRole::Host`].
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.clients.iter().filter(|(_, client)| client.role == Some(ClientRole::Host)).map(|(name, _)| name)
    }

    /// The node or client that has this key, if any.
    #[must_use]
    pub fn owner(&self, key: Fingerprint) -> Option<Owner<'_>> {
        let node = self.nodes.iter().find(|(_, known)| **known == key).map(|(id, _)| Owner::Node(*id));
        let client = || self.clients.iter().find(|(_, client)| client.key == key);
        node.or_else(|| client().map(|(name, client)| Owner::Client(name, client)))
    }

    /// What the owner of a key may do with a volume. A node may read and write every volume, unless it is vote-only.
    #[must_use]
    pub fn access(&self, key: Fingerprint, volume: VolumeId) -> Option<Access> {
        match self.owner(key)? {
            Owner::Node(node) => (!self.vote_only.contains(&node)).then_some(Access::ReadWrite),
            Owner::Client(_, client) => client.volumes.get(&volume).copied(),
        }
    }

    /// Checks the invariants that the module documentation lists, and the limits.
    pub(crate) fn check(&self, state: &ClusterState) -> Result<(), Refused> {
        if !self.nodes.keys().eq(state.nodes.keys()) {
            return Err(Refused::WrongState(
                "the nodes that have a key are not those of the cluster; try again".into(),
            ));
        }
        let keys: BTreeSet<_> = self.nodes.values().chain(self.clients.values().map(|c| &c.key)).collect();
        if keys.len() != self.nodes.len() + self.clients.len() {
            return Err(Refused::WrongState(
                "two nodes or clients have one key; was a node's directory `tls` copied?".into(),
            ));
        }
        if let Some(node) = state.nodes.values().find(|node| self.clients.contains_key(&node.name)) {
            return Err(Refused::Exists(format!(
                "a node and a client cannot both be named {}; choose another name",
                node.name
            )));
        }
        let granted = || self.clients.values().flat_map(|client| client.volumes.keys());
        if granted().any(|volume| !state.volumes.contains_key(volume)) {
            return Err(Refused::NotFound("a client's volume does not exist".into()));
        }
        let clients = state.limit(FIRST_CLIENTS_MAX, CLIENTS_MAX);
        let grants = state.limit(FIRST_GRANTS_MAX, GRANTS_MAX);
        if self.clients.len() > clients || granted().count() > grants {
            return Err(Refused::NoRoom(format!(
                "a cluster has at most {clients} clients, with {grants} volumes between them; remove some"
            )));
        }
        Ok(())
    }
}
