//! Who belongs to a cluster that uses TLS: the keys of its nodes and clients, and what each client may do. Pure.
//!
//! Every node has the key of the authority, unless it only votes, and a node that was removed may have kept it. A
//! certificate alone therefore lets nobody in: its key has to stand here, under that node or client. Nothing here is a
//! secret.
//!
//! Invariants: the nodes that have a key are those of the cluster; no two nodes or clients share a key or a name; TLS,
//! once required, stays so.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::types::{Fingerprint, NodeId, VolumeId};

use super::command::NOT_YET;
use super::level::Level;
use super::state::ClusterState;

/// Most clients of a cluster.
pub const CLIENTS_MAX: usize = 1024;
/// Most pairs of a client and a volume that it may use.
pub const GRANTS_MAX: usize = 4096;

/// See the module's head.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// The key of the cluster's authority.
    pub authority: Fingerprint,
    /// Nodes speak TLS only. Until then they are getting ready.
    pub required: bool,
    /// The key of each node.
    pub nodes: BTreeMap<NodeId, Fingerprint>,
    /// NBD clients by name.
    pub clients: BTreeMap<String, Client>,
    /// Nodes that [only vote](ClusterState::only_votes). They have no certificate, and are known by their keys.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub vote_only: BTreeSet<NodeId>,
    /// The authority that is about to replace the present one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Fingerprint>,
    /// The authority was replaced, or is about to be: a node may still show a certificate of an earlier one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rotated: bool,
    /// A node asks which user a client on its own machine is, unless the client has a certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_local_users: bool,
}

/// An NBD client that has a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// Its key.
    pub key: Fingerprint,
    /// When its certificate ends, in seconds since 1970; `None`: with the authority.
    pub expires: Option<u64>,
    /// The volumes that it may use.
    pub volumes: BTreeMap<VolumeId, Access>,
    /// Who signed its certificate, unless that was the cluster's first authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<Fingerprint>,
}

/// What a client may do with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Read.
    ReadOnly,
    /// Read and write.
    ReadWrite,
}

/// Whose a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// A node's.
    Node(NodeId),
    /// That of the client with this name.
    Client(&'a str, &'a Client),
}

/// A change of [`Security`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityOp {
    /// Name the authority and the keys of all nodes, in place of an attempt that was not finished.
    Begin {
        /// The authority's key.
        authority: Fingerprint,
        /// The key of each node.
        nodes: BTreeMap<NodeId, Fingerprint>,
        /// All have had the authority from their first start: the cluster is new.
        required: bool,
    },
    /// Every node has this authority: speak TLS only.
    Require(Fingerprint),
    /// Let a client in.
    AddClient {
        /// Its name.
        name: String,
        /// It.
        client: Client,
        /// A client of that name loses its key to this one, and keeps its other volumes.
        replace: bool,
    },
    /// Shut the client with this name out.
    RemoveClient(String),
    /// Name all clients that may use a volume.
    Allow {
        /// The volume.
        volume: VolumeId,
        /// Them, by name.
        clients: BTreeMap<String, Access>,
    },
    /// See [`Security::checks_local_users`].
    CheckLocalUsers,
    /// Name the authority that is to replace the present one. Both count until the switch.
    Rotate(Fingerprint),
    /// Every node has the next authority: from now on it alone counts.
    Switch {
        /// That authority.
        next: Fingerprint,
        /// Also if clients have certificates of the old one, and are shut out.
        force: bool,
    },
}

impl Security {
    /// Of a cluster with these nodes and no clients.
    #[must_use]
    pub fn new(authority: Fingerprint, required: bool, nodes: BTreeMap<NodeId, Fingerprint>) -> Self {
        let (clients, vote_only) = Default::default();
        Self {
            authority,
            required,
            nodes,
            clients,
            vote_only,
            next: None,
            rotated: false,
            checks_local_users: false,
        }
    }

    /// What [`Client::signed_by`] is of a certificate that is issued now.
    #[must_use]
    pub fn signer(&self) -> Option<Fingerprint> {
        self.next.or(self.rotated.then_some(self.authority))
    }

    /// The clients whose certificates are of an authority that is being replaced, or was.
    pub fn clients_left_behind(&self) -> impl Iterator<Item = &str> {
        let behind = self.clients.iter().filter(|(_, client)| client.signed_by != self.signer());
        behind.map(|(name, _)| name.as_str())
    }

    /// Whose a key is, if anybody's.
    #[must_use]
    pub fn owner(&self, key: Fingerprint) -> Option<Owner<'_>> {
        let node = self.nodes.iter().find(|(_, known)| **known == key).map(|(id, _)| Owner::Node(*id));
        let client = || self.clients.iter().find(|(_, client)| client.key == key);
        node.or_else(|| client().map(|(name, client)| Owner::Client(name, client)))
    }

    /// What the owner of a key may do with a volume. A node may do all, unless it only votes.
    #[must_use]
    pub fn access(&self, key: Fingerprint, volume: VolumeId) -> Option<Access> {
        match self.owner(key)? {
            Owner::Node(node) => (!self.vote_only.contains(&node)).then_some(Access::ReadWrite),
            Owner::Client(_, client) => client.volumes.get(&volume).copied(),
        }
    }

    /// Checks the invariants of the module's head, and the limits.
    pub(super) fn check(&self, state: &ClusterState) -> Result<(), String> {
        if !self.nodes.keys().eq(state.nodes.keys()) {
            return Err("the nodes that have a key are not those of the cluster; try again".into());
        }
        let keys: BTreeSet<_> = self.nodes.values().chain(self.clients.values().map(|c| &c.key)).collect();
        if keys.len() != self.nodes.len() + self.clients.len() {
            return Err("two nodes or clients have one key; was a node's directory `tls` copied?".into());
        }
        if let Some(node) = state.nodes.values().find(|node| self.clients.contains_key(&node.name)) {
            return Err(format!(
                "a node and a client cannot both be named {}; choose another name",
                node.name
            ));
        }
        let granted = || self.clients.values().flat_map(|client| client.volumes.keys());
        if granted().any(|volume| !state.volumes.contains_key(volume)) {
            return Err("a client's volume does not exist".into());
        }
        if self.clients.len() > CLIENTS_MAX || granted().count() > GRANTS_MAX {
            return Err(format!(
                "a cluster has at most {CLIENTS_MAX} clients, with {GRANTS_MAX} volumes between them; remove some"
            ));
        }
        Ok(())
    }
}

pub(super) fn apply(state: &mut ClusterState, op: SecurityOp) -> Result<(), String> {
    if state.level < Level::SECURITY {
        return Err(NOT_YET.into());
    }
    let begins = matches!(op, SecurityOp::Begin { .. } | SecurityOp::Switch { .. });
    let next = match (op, state.security.clone()) {
        (SecurityOp::Begin { .. }, Some(Security { required: true, .. })) => {
            return Err("the cluster uses TLS already".into());
        }
        (SecurityOp::Begin { authority, nodes, required }, _) => {
            let checks_local_users = required && state.level >= Level::REJOINING;
            Security { checks_local_users, ..Security::new(authority, required, nodes) }
        }
        (SecurityOp::CheckLocalUsers, Some(now @ Security { required: true, .. })) => {
            Security { checks_local_users: true, ..now }
        }
        (SecurityOp::Require(authority), Some(now)) if now.authority == authority => {
            Security { required: true, ..now }
        }
        (SecurityOp::Require(_), _) => return Err("another `blkrepl secure` came first; try again".into()),
        (SecurityOp::Rotate(next), Some(now @ Security { required: true, .. })) => {
            Security { next: Some(next), rotated: true, ..now }
        }
        (SecurityOp::Switch { next, force }, Some(now)) if now.next == Some(next) => {
            if let Some(client) = now.clients_left_behind().next().filter(|_| !force) {
                return Err(format!("client {client} has a certificate of the old authority; try again"));
            }
            Security { authority: next, next: None, ..now }
        }
        (SecurityOp::Switch { .. }, _) => {
            return Err("another `blkrepl secure --rotate` came first; try again".into());
        }
        (op, Some(mut now @ Security { required: true, .. })) => {
            change_clients(state, &mut now.clients, op)?;
            now
        }
        _ => return Err("the cluster does not use TLS; type `blkrepl secure` first".into()),
    };
    next.check(state)?;
    state.security = Some(next);
    if begins {
        // Their tokens name no authority, or the old one.
        state.invitations.values_mut().for_each(|invitation| invitation.expires = 0);
    }
    Ok(())
}

fn change_clients(
    state: &ClusterState,
    all: &mut BTreeMap<String, Client>,
    op: SecurityOp,
) -> Result<(), String> {
    let unknown = |name: &str| format!("no client is named '{name}'; see `blkrepl client list`");
    match op {
        SecurityOp::AddClient { name, mut client, replace } => {
            super::apply::check_name("client", &name)?;
            // Attachments know hosts without a certificate by their addresses.
            if name.parse::<IpAddr>().is_ok() || state.invitations.values().any(|node| node.name == name) {
                return Err(format!(
                    "{name} is an address, or the name of an invited node; choose another name"
                ));
            }
            if let Some(mut old) = all.remove(&name) {
                if !replace {
                    return Err(format!(
                        "a client named {name} exists; `blkrepl volume set VOL --allow` gives it more volumes, and \
                         --replace a new certificate"
                    ));
                }
                old.volumes.append(&mut client.volumes);
                client.volumes = old.volumes;
            }
            all.insert(name, client);
        }
        SecurityOp::RemoveClient(name) => drop(all.remove(&name).ok_or_else(|| unknown(&name))?),
        SecurityOp::Allow { volume, clients } => {
            all.values_mut().for_each(|client| client.volumes.retain(|id, _| *id != volume));
            for (name, access) in clients {
                all.get_mut(&name).ok_or_else(|| unknown(&name))?.volumes.insert(volume, access);
            }
        }
        SecurityOp::Begin { .. }
        | SecurityOp::Require(_)
        | SecurityOp::CheckLocalUsers
        | SecurityOp::Rotate(_)
        | SecurityOp::Switch { .. } => unreachable!("they concern no client"),
    }
    Ok(())
}

/// Why a node cannot be invited or admitted under this name now.
pub(super) fn check_newcomer(state: &ClusterState, name: &str) -> Result<(), String> {
    match &state.security {
        Some(Security { required: false, .. }) => {
            Err("the cluster is changing over to TLS; finish that first: `blkrepl secure`".into())
        }
        Some(security) if security.clients.contains_key(name) => {
            Err(format!("a client named {name} exists; choose another name"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::command::ClusterOp;
    use super::super::fixture::{Cluster, VOL, record};
    use super::super::state::{NodeAddrs, NodeKind, StoreId};
    use super::*;

    fn key(number: u64) -> Fingerprint {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        Fingerprint(bytes)
    }

    fn begin(authority: u64, nodes: &[u64]) -> ClusterOp {
        let nodes = nodes.iter().map(|id| (NodeId(*id), key(*id))).collect();
        ClusterOp::Security(SecurityOp::Begin { authority: key(authority), nodes, required: false })
    }

    fn secured() -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::SECURITY));
        c.must(begin(100, &[1, 2, 3]));
        c.must(ClusterOp::Security(SecurityOp::Require(key(100))));
        c
    }

    fn add(name: &str, number: u64, access: Option<Access>, replace: bool) -> ClusterOp {
        let client = Client {
            key: key(number),
            expires: None,
            signed_by: None,
            volumes: access.map(|a| (VOL, a)).into_iter().collect(),
        };
        ClusterOp::Security(SecurityOp::AddClient { name: name.into(), client, replace })
    }

    fn invite(name: &str) -> ClusterOp {
        ClusterOp::Invite {
            name: name.into(),
            kind: NodeKind::Data,
            key: 7,
            now: 0,
            expires: 3600,
            vote_only: false,
        }
    }

    fn admit(public_key: Option<u64>) -> ClusterOp {
        let (store, addrs) = (StoreId(4), NodeAddrs::default());
        ClusterOp::Admit { node: NodeId(4), key: 7, store, addrs, public_key: public_key.map(key) }
    }

    fn access(c: &Cluster, number: u64) -> Option<Access> {
        c.state.security.as_ref().unwrap().access(key(number), VOL)
    }

    #[test]
    fn a_change_over_may_begin_again_until_tls_is_required_and_nobody_joins_meanwhile() {
        let mut c = Cluster::pair();
        c.refused(begin(100, &[1, 2, 3]));
        c.must(ClusterOp::RaiseLevel(Level::SECURITY));
        c.must(invite("n4"));
        assert!(c.refused(begin(100, &[1, 2])).contains("not those of the cluster"));
        c.must(begin(100, &[1, 2, 3]));
        for op in [invite("n5"), admit(None), admit(Some(4)), add("db", 9, None, false)] {
            assert!(c.refused(op).contains("blkrepl secure"));
        }
        c.must(begin(101, &[1, 2, 3]));
        c.refused(ClusterOp::Security(SecurityOp::Require(key(100))));
        c.must(ClusterOp::Security(SecurityOp::Require(key(101))));
        c.refused(begin(102, &[1, 2, 3]));
    }

    #[test]
    fn a_node_joins_with_a_key_of_its_own_and_takes_it_along() {
        let mut c = secured();
        c.refused(ClusterOp::AddNode(record(9, NodeKind::Data)));
        c.must(invite("n4"));
        c.refused(admit(None));
        c.refused(admit(Some(1)));
        c.must(admit(Some(4)));
        c.must(admit(Some(4)));
        assert!(c.refused(admit(Some(5))).contains("used up"), "a store's id is no secret");
        assert_eq!(access(&c, 4), Some(Access::ReadWrite));
        c.must(ClusterOp::RemoveNode { node: NodeId(4) });
        assert_eq!(access(&c, 4), None);
    }

    #[test]
    fn a_node_that_only_votes_may_use_no_volume() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        let (name, kind) = ("w".into(), NodeKind::Witness);
        c.must(ClusterOp::Invite { name, kind, key: 7, now: 0, expires: 3600, vote_only: true });
        c.must(admit(Some(4)));
        assert!(c.state.only_votes(NodeId(4)) && !c.state.only_votes(NodeId(3)));
        assert_eq!([3, 4].map(|key| access(&c, key)), [Some(Access::ReadWrite), None]);
    }

    #[test]
    fn the_authority_is_replaced_once_no_client_depends_on_the_old_one() {
        let mut c = secured();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        c.must(add("db", 10, None, false));
        let switch = |next, force| ClusterOp::Security(SecurityOp::Switch { next: key(next), force });
        c.must(ClusterOp::Security(SecurityOp::Rotate(key(101))));
        c.must(invite("n4"));
        assert!(c.refused(switch(101, false)).contains("client db"));
        c.refused(switch(102, true));
        let client = Client { key: key(11), expires: None, volumes: [].into(), signed_by: Some(key(101)) };
        c.must(ClusterOp::Security(SecurityOp::AddClient { name: "db".into(), client, replace: true }));
        c.must(switch(101, false));
        assert_eq!(c.state.invitations[&NodeId(4)].expires, 0, "its token names the old authority");
        assert_eq!(c.state.security.as_ref().map(|now| (now.authority, now.next)), Some((key(101), None)));
    }

    #[test]
    fn a_client_may_do_what_was_said_last() {
        let mut c = secured();
        c.must(add("db", 10, Some(Access::ReadWrite), false));
        c.must(add("backup", 11, None, false));
        for name in ["db", "n1", "10.0.0.1", "a b"] {
            c.refused(add(name, 12, None, false));
        }
        c.refused(add("twin", 10, None, false));
        c.refused(invite("db"));
        c.must(add("db", 12, None, true));
        assert_eq!([10, 11, 12].map(|key| access(&c, key)), [None, None, Some(Access::ReadWrite)]);
        let allow = |name: &str| {
            ClusterOp::Security(SecurityOp::Allow {
                volume: VOL,
                clients: [(name.into(), Access::ReadOnly)].into(),
            })
        };
        c.refused(allow("nobody"));
        c.must(allow("backup"));
        assert_eq!([11, 12].map(|key| access(&c, key)), [Some(Access::ReadOnly), None]);
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.vol().epoch });
        assert_eq!(access(&c, 11), None);
        c.must(ClusterOp::Security(SecurityOp::RemoveClient("backup".into())));
        assert_eq!(c.state.security.unwrap().owner(key(11)), None);
    }

    #[test]
    fn the_most_clients_take_a_small_part_of_a_message() {
        let mut security = secured().state.security.unwrap();
        for number in 0..CLIENTS_MAX {
            let volumes =
                (0..GRANTS_MAX / CLIENTS_MAX).map(|n| (VolumeId(u128::MAX - n as u128), Access::ReadWrite));
            let (key, expires) = (key(number as u64), Some(u64::MAX));
            let client = Client { key, expires, volumes: volumes.collect(), signed_by: Some(key) };
            security.clients.insert(format!("{number:064}"), client);
        }
        assert!(super::super::codec::named_len(&security).unwrap() < super::super::codec::BODY_LEN_MAX / 6);
    }
}
