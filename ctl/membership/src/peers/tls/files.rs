//! The directory `tls` of a node: its key, the authority, and the members that it was told of.
//!
//! [`MEMBERS`] is written last and says that the rest is there. The certificates follow from the keys; they are written
//! for `blkrepl map` and other programs of this machine.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::security::Security;
use blkrepl_core::types::{ClusterId, LogIndex, NodeId};
use blkrepl_storage::durable;
use blkrepl_tls::{CA_CERT, CA_KEY, Key, SERVER_CERT, SERVER_KEY};
use serde::{Deserialize, Serialize};

const MEMBERS: &str = "members.json";
/// The key of the authority that is about to replace the present one.
const NEXT_KEY: &str = "ca-key.next.pem";
/// A marker file: all that is left of a node that was removed from its cluster.
const REMOVED: &str = "removed";

/// A node's certificate authorities: their keys, or values derived from the keys. A node that only votes has none.
#[derive(Clone)]
pub struct Authorities<T> {
    /// The authority that signs now.
    pub present: Option<T>,
    /// The authority that is about to replace the present one.
    pub next: Option<T>,
}

impl<T> Authorities<T> {
    pub(super) fn all(&self) -> impl Iterator<Item = &T> {
        self.present.iter().chain(&self.next)
    }

    pub(super) fn try_map<U, E>(self, convert: impl Fn(T) -> Result<U, E>) -> Result<Authorities<U>, E> {
        let present = self.present.map(&convert).transpose()?;
        Ok(Authorities { present, next: self.next.map(convert).transpose()? })
    }
}

/// A snapshot of the cluster's nodes, which a node relies on until its own cluster state is newer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The cluster; `None` before it was founded.
    pub cluster: Option<ClusterId>,
    /// The log index of the snapshot.
    pub index: LogIndex,
    /// The nodes' keys. Clients are left out.
    pub security: Security,
    /// The nodes' control addresses.
    pub addrs: BTreeMap<NodeId, String>,
    /// The other control addresses of the nodes that have two.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub others: BTreeMap<NodeId, String>,
}

impl Members {
    /// Extracts the nodes' keys and addresses from a cluster state; `None` if the state records no keys.
    pub(crate) fn of(state: &ClusterState) -> Option<Self> {
        let Security { authority, required, nodes, vote_only, next, rotated, checks_local_users, clients: _ } =
            state.security.as_ref()?;
        Some(Self {
            cluster: state.cluster,
            index: state.applied,
            security: Security {
                vote_only: vote_only.clone(),
                next: *next,
                rotated: *rotated,
                checks_local_users: *checks_local_users,
                ..Security::new(*authority, *required, nodes.clone())
            },
            addrs: state.nodes.values().map(|node| (node.id, node.addrs.control.clone())).collect(),
            others: state
                .nodes
                .values()
                .filter_map(|n| Some((n.id, n.addrs.other(&n.addrs.control)?)))
                .collect(),
        })
    }
}

/// The files in a node's directory `tls`.
#[derive(Clone, Debug)]
pub struct Files(PathBuf);

impl Files {
    /// The TLS files of the node with this directory.
    pub fn of(node_dir: &Path) -> Self {
        Self(node_dir.join("tls"))
    }

    /// The directory of these files.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    fn read(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let path = self.0.join(name);
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn read_key(&self, name: &str) -> anyhow::Result<Option<Key>> {
        let key = self.read(name)?.map(|pem| Key::from_pem(&blkrepl_tls::text::decode(&pem))).transpose();
        key.with_context(|| format!("cannot use {}", self.0.join(name).display()))
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.0.join(name);
        durable::create_dir_all(&self.0)
            .and_then(|()| fs::set_permissions(&self.0, fs::Permissions::from_mode(0o700)))
            .and_then(|()| durable::replace_private(&path, text.as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Loads the node's key, the authorities' keys and the members; `None` if there is no file of members.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub fn load(&self) -> anyhow::Result<Option<(Key, Authorities<Key>, Members)>> {
        let Some(members) = self.read(MEMBERS)? else { return Ok(None) };
        let members: Members = serde_json::from_slice(blkrepl_tls::text::decode(&members).as_bytes())
            .with_context(|| format!("cannot use {}", self.0.join(MEMBERS).display()))?;
        let key =
            |name| self.read_key(name)?.with_context(|| format!("{} is gone", self.0.join(name).display()));
        let own = key(SERVER_KEY)?;
        let security = &members.security;
        let only_votes =
            security.vote_only.iter().any(|id| security.nodes.get(id) == Some(&own.fingerprint()));
        let present = (!only_votes).then(|| key(CA_KEY)).transpose()?;
        Ok(Some((own, Authorities { present, next: self.read_key(NEXT_KEY)? }, members)))
    }

    /// The node's key; a new one if it has none.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn key(&self) -> anyhow::Result<Key> {
        if let Some(key) = self.read_key(SERVER_KEY)? {
            return Ok(key);
        }
        let key = Key::new()?;
        self.set_key(&key).map(|()| key)
    }

    /// Makes this the node's key.
    pub fn set_key(&self, key: &Key) -> anyhow::Result<()> {
        self.write(SERVER_KEY, &key.to_pem())
    }

    /// Saves these authorities and members.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn save(&self, keys: &Authorities<Key>, members: &Members) -> anyhow::Result<()> {
        for (name, key) in [(CA_KEY, &keys.present), (NEXT_KEY, &keys.next)] {
            key.iter().try_for_each(|key| self.write(name, &key.to_pem()))?;
        }
        self.write(MEMBERS, &serde_json::to_string_pretty(members)?)?;
        if keys.next.is_none() { self.remove_file(NEXT_KEY) } else { Ok(()) }
    }

    /// Replaces the node's keys and members with those in `other`.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub(crate) fn copy_from(&self, other: &Self) -> anyhow::Result<()> {
        self.remove()?;
        let Some((own, keys, members)) = other.load()? else { return Ok(()) };
        self.write(SERVER_KEY, &own.to_pem())?;
        self.save(&keys, &members)
    }

    /// Writes the certificates of authority and node.
    ///
    /// # Errors
    /// A file cannot be written.
    pub(crate) fn save_certificates(&self, authority: &str, own: &str) -> anyhow::Result<()> {
        self.write(CA_CERT, authority)?;
        self.write(SERVER_CERT, own)
    }

    /// Removes what an earlier node in this directory has left.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self) -> anyhow::Result<()> {
        self.remove_keys()?;
        self.remove_file(REMOVED)?;
        // The directory stays if it holds files that are not the node's.
        let _not_empty = fs::remove_dir(&self.0);
        Ok(())
    }

    /// Deletes the keys of a node that was removed from its cluster, and leaves the marker file.
    ///
    /// # Errors
    /// A file cannot be written or removed.
    pub fn retire(&self) -> anyhow::Result<()> {
        // Delete the keys even if a full disk prevents writing the marker.
        let noted = if self.is_retired() { Ok(()) } else { self.write(REMOVED, "") };
        self.remove_keys().and(noted)
    }

    /// Whether the marker file says that the node was removed from its cluster.
    pub(crate) fn is_retired(&self) -> bool {
        self.0.join(REMOVED).exists()
    }

    fn remove_keys(&self) -> anyhow::Result<()> {
        let names = [MEMBERS, CA_KEY, NEXT_KEY, SERVER_KEY, CA_CERT, SERVER_CERT];
        names.into_iter().try_for_each(|name| self.remove_file(name))
    }

    fn remove_file(&self, name: &str) -> anyhow::Result<()> {
        let path = self.0.join(name);
        durable::remove(&path).with_context(|| format!("cannot remove {}", path.display()))
    }
}

/// Makes the authority of a new cluster, and a key for each founder in its directory.
///
/// # Errors
/// A file cannot be written.
pub fn found(founders: &[(NodeId, Files)]) -> anyhow::Result<()> {
    let authority = Key::new()?;
    let mut nodes = BTreeMap::new();
    for (id, files) in founders {
        files.remove()?;
        nodes.insert(*id, files.key()?.fingerprint());
    }
    let security =
        Security { checks_local_users: true, ..Security::new(authority.fingerprint(), true, nodes) };
    let authority = Authorities { present: Some(authority), next: None };
    let members = Members {
        cluster: None,
        index: LogIndex(0),
        security,
        addrs: BTreeMap::new(),
        others: BTreeMap::new(),
    };
    founders.iter().try_for_each(|(_, files)| files.save(&authority, &members))
}
