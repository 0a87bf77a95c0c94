//! Grants: which client hosts may write to a volume [R37].
//!
//! An attachment comes and goes with a host's connections. A grant stays until a command changes it, and only a host
//! with the grant is attached. Two hosts with the grant are a *pair*, which has no attachment.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Fingerprint, LogIndex, Member, VolumeId};
use serde::{Deserialize, Serialize};

use super::security::{Access, ClientRole, Owner};
use super::{Attachment, ClusterState, Tenure, VolumeRecord};
use crate::level::Level;
use crate::refused::Refused;

/// The most hosts that have a read-only grant of one volume.
pub const READERS_MAX: usize = 1024;
/// A client whose name is that of a node with this suffix counts as being on the machine of that node.
pub const HOST_SUFFIX: &str = ".host";

/// The hosts that a volume is granted to. It has writers or readers, never both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Grants {
    /// The host that may write, and during a live migration the host that is to follow it.
    pub writers: Vec<String>,
    /// The hosts that may read.
    pub readers: BTreeSet<String>,
    /// The host from which the writer has got the grant, so that this move can be repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
}

/// A change of a volume's grants. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantOp {
    /// Makes a host the only writer.
    Give {
        /// That host.
        to: String,
        /// Compare-and-set: the other host that has the grant, or is attached to a volume without grants.
        from: Option<String>,
    },
    /// Adds a second writer.
    Also(String),
    /// Adds a reader.
    Read(String),
    /// Ends the grant of a host.
    Release(String),
    /// The primary ends a pair, because one of its hosts has had no connection for long.
    Lapse {
        /// That host.
        host: String,
        /// Compare-and-set: the [tenure of the second host](Tenure::lent), which tells one pair from the next.
        pair: u64,
        /// The primary.
        by: Member,
    },
    /// Lets any host attach again.
    Off,
}

impl Grants {
    /// All hosts that have a grant.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.writers.iter().chain(&self.readers).map(String::as_str)
    }

    /// What `host` may do.
    #[must_use]
    pub fn of(&self, host: &str) -> Option<Access> {
        let writes = self.writers.iter().any(|writer| writer == host).then_some(Access::ReadWrite);
        writes.or_else(|| self.readers.contains(host).then_some(Access::ReadOnly))
    }

    /// The grants in words, as in "granted to web1".
    #[must_use]
    pub fn words(&self) -> String {
        match (&self.writers[..], &Vec::from_iter(self.readers.iter().map(String::as_str))[..]) {
            ([], []) => "granted to no host".into(),
            ([], [first, _, _, _, ..]) => {
                format!("granted read-only to {first} and {} more", self.readers.len() - 1)
            }
            ([], readers) => format!("granted read-only to {}", readers.join(", ")),
            (writers, _) => format!("granted to {}", writers.join(" and ")),
        }
    }
}

impl VolumeRecord {
    /// The grant of `host`.
    #[must_use]
    pub fn grant_of(&self, host: &str) -> Option<Access> {
        self.grants.as_ref()?.of(host)
    }

    /// The two hosts that may write during a live migration.
    #[must_use]
    pub fn pair(&self) -> Option<&[String; 2]> {
        self.grants.as_ref()?.writers[..].try_into().ok()
    }

    /// True if several hosts may write at once, so that no attachment is recorded.
    #[must_use]
    pub fn admits_several(&self) -> bool {
        self.shared || self.pair().is_some()
    }

    /// Why the grants do not let `host` write [R37]. An unfinished volume admits only the command that fills it.
    #[must_use]
    pub fn grant_bars(&self, host: &str) -> Option<String> {
        if self.unfinished().is_some() || mutated(Mutation::R37) {
            return None;
        }
        let grants = self.grants.as_ref()?;
        (grants.of(host) != Some(Access::ReadWrite)).then(|| {
            let name = &self.name;
            let words = grants.words();
            format!("{host} may not write: volume {name} is {words}; see `blkrepl volume grant --help`")
        })
    }

    /// The tenure of `host`, if it is the second of a pair.
    pub(super) fn lent_tenure(&self, host: &str) -> Option<u64> {
        self.pair().filter(|[_, second]| second == host).and(self.tenure.as_ref()?.lent)
    }

    /// Ends the grant of `host`, and its attachment. The other host of a pair is attached, in its own tenure.
    pub fn release(&mut self, index: LogIndex, host: &str) {
        if let Some(pair) = self.pair().filter(|pair| pair.iter().any(|it| it == host)) {
            let client = pair[usize::from(pair[0] == host)].clone();
            if let Some((number, tenure)) = self.lent_tenure(&client).zip(self.tenure.as_mut()) {
                *tenure =
                    Tenure { number, client: Some(client.clone()), written: number, lent: None, ..*tenure };
            }
            self.attached = Some(Attachment { client, index });
        }
        if let Some(grants) = self.grants.as_mut().filter(|grants| grants.of(host).is_some()) {
            grants.writers.retain(|writer| writer != host);
            grants.readers.remove(host);
            grants.former = None;
            self.attached.take_if(|attachment| attachment.client == host);
        }
    }

    /// Ends the live migration of a service, which goes on at the first or the second host.
    pub fn end_migration(&mut self, index: LogIndex, has_moved: bool) {
        if let Some(left) = self.pair().map(|pair| pair[usize::from(!has_moved)].clone()) {
            self.release(index, &left);
        }
        self.shared = false;
        self.grants = None;
    }

    /// The invariant of the grants that is broken, if any.
    pub(super) fn check_grants(&self) -> Option<&'static str> {
        let grants = self.grants.as_ref()?;
        let is_sound = match &grants.writers[..] {
            [] => grants.readers.len() <= READERS_MAX,
            [_] => grants.readers.is_empty(),
            [first, second] => {
                let has_tenures = self.attached.is_none() && self.lent_tenure(second).is_some();
                grants.readers.is_empty() && first != second && has_tenures
            }
            _ => false,
        };
        (self.shared || !is_sound).then_some("its grants break the rules")
    }
}

impl ClusterState {
    /// What a connection with this key may do with a volume: what its client is allowed, is granted, or has by its
    /// role. A role ends with the certificate. The other rights last for a connection that was open by then.
    #[must_use]
    pub fn access(&self, key: Fingerprint, volume: VolumeId, now: u64) -> Option<Access> {
        let security = self.security.as_ref()?;
        let Owner::Client(name, client) = security.owner(key)? else { return security.access(key, volume) };
        if security.has_shut_out(client) {
            return None;
        }
        let record = self.volumes.get(&volume)?;
        let role = if client.has_expired(now) { None } else { client.role };
        match role {
            Some(ClientRole::Operator) => Some(Access::ReadWrite),
            Some(ClientRole::Provisioner) if record.life.owner.as_deref() == Some(name) => {
                Some(Access::ReadWrite)
            }
            _ => record.grant_of(name).max(client.volumes.get(&volume).copied()),
        }
    }

    /// Fails unless `host` can be the name of a client host.
    ///
    /// # Errors
    /// [`Refused::NotFound`].
    pub fn check_host(&self, host: &str) -> Result<(), Refused> {
        let is_client = self.security.as_ref().is_some_and(|security| security.clients.contains_key(host));
        let is_node = self.node_by_name(host).is_some_and(|node| !self.only_votes(node.id));
        if !is_client && !is_node && host.parse::<IpAddr>().is_err() {
            return Err(Refused::NotFound(format!(
                "{host:?} is no client, no node that may use volumes, and no IP address; `blkrepl client add` \
                 makes a client"
            )));
        }
        Ok(())
    }

    /// True if a volume admits several hosts only because its service is migrating.
    #[must_use]
    pub fn is_migrating(&self, volume: VolumeId) -> bool {
        self.services.by_name.values().any(|service| service.shared.contains(&volume))
    }

    /// Ends the rights of a node or client that is gone, so that the next one of that name does not inherit them.
    pub fn forget_host(&mut self, host: &str) {
        let has_right =
            |it: &&VolumeRecord| it.grant_of(host).is_some() || it.life.owner.as_deref() == Some(host);
        for id in Vec::from_iter(self.volumes.values().filter(has_right).map(|volume| volume.id)) {
            let Some(volume) = self.volumes.get_mut(&id) else { continue };
            volume.release(self.applied, host);
            if let Some(owner) = volume.life.owner.take_if(|owner| owner == host)
                && self.level >= Level::FORMER_OWNERS
            {
                volume.life.former_owner = Some(owner);
            }
        }
    }
}
