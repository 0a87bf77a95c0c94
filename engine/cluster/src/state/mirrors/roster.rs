//! Which volumes and services belong to a mirror, and what the sites tell each other of them: plain data.

use std::collections::BTreeSet;

use blkrepl_core::types::{ClusterId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::retention::Retention;
use crate::state::NAME_LEN_MAX;

/// Maximum number of volumes of one mirror.
pub(super) const MIRRORED_MAX: usize = 64;
/// The most services in an [`Outline`].
pub(super) const OUTLINED_MAX: usize = 128;
/// The label with which an operator gives a standby's volume to a mirror that asks for one.
pub const OFFER_LABEL: &str = "for-mirror";

/// Names a volume of a mirror at both sites. The keys of a new mirror count from 0.
pub type VolumeKey = u64;
/// Volumes of this site with their keys, in the mirror's order.
pub type Keyed = Vec<(VolumeKey, VolumeId)>;

/// The part of a mirror's record that lets its volumes change. Empty below feature level 12.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The key of each volume; empty while the keys are those of a new mirror.
    pub keys: Vec<VolumeKey>,
    /// At a source: the volumes that it had before, until the standby has a recovery point of the present ones.
    pub former: Keyed,
    /// At a standby: the volumes of its next recovery point, if they are not those of the present one [P36].
    pub next: Keyed,
    /// At a source: the volumes that a command is overwriting [P40].
    pub unfinished: Vec<VolumeId>,
    /// The service whose volumes the mirror is to have.
    pub service: Option<String>,
    /// That service has had exactly the mirror's volumes since this site became the source. Until then its description
    /// may be out of date, or that of another service with the same name, so the mirror does not follow it.
    pub follows: bool,
    /// The services that were enabled on these volumes since this site became the source.
    pub served: BTreeSet<String>,
    /// A recovery of the cluster has dropped a volume. The far site must not take that for an operator's change.
    pub has_lost: bool,
    /// What the far site has told last; `None` if it is below feature level 12, or was never heard.
    pub far: Option<Outline>,
}

/// What a site tells the other of its volumes and services. It has no commands, because these may hold passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// The volumes that its passes carry.
    pub volumes: Vec<OutlinedVolume>,
    /// It is a standby whose recovery point has other volumes than these.
    pub is_changing: bool,
    /// [`Roster::service`].
    pub service: Option<String>,
    /// The services that have to do with the mirror.
    pub services: Vec<OutlinedService>,
    /// The site itself; `None` if either site is below feature level 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<OutlinedSite>,
}

/// What the other site needs to know in order to share a directory of backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutlinedSite {
    /// The id of its cluster.
    pub cluster: ClusterId,
    /// The marks of its plans, except those for other mirrors. A mark may be that of a cluster which is gone.
    pub marks: BTreeSet<String>,
    /// The era of its last takeover.
    pub takeover_era: Option<u64>,
}

/// What protects a volume at one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutlinedGuards {
    /// A plan or a timer backs it up.
    pub has_backups: bool,
    /// The `every_s` and the rule of its first plan.
    pub plan: Option<(Option<u64>, Option<Retention>)>,
    /// Several plans back it up.
    pub has_more_backups: bool,
    /// The rule of its snapshot schedule, and the key of the mirror's first volume in that schedule.
    pub schedule: Option<(Retention, VolumeKey)>,
    /// It has grants.
    pub has_grants: bool,
    /// The last backups that its content goes on from.
    pub latest: crate::state::ancestry::Latest,
}

impl OutlinedGuards {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A volume in an [`Outline`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutlinedVolume {
    /// Its key.
    pub key: VolumeKey,
    /// Its name at that site.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// A command is overwriting it.
    pub is_unfinished: bool,
    /// What protects it; nothing if either site is below feature level 13.
    #[serde(default, skip_serializing_if = "OutlinedGuards::is_empty")]
    pub guards: OutlinedGuards,
}

/// A service in an [`Outline`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutlinedService {
    /// Its name.
    pub name: String,
    /// The mirror's volumes that it uses.
    pub volumes: BTreeSet<VolumeKey>,
    /// It uses volumes that are not the mirror's.
    pub has_others: bool,
    /// It runs only while its site is the source, because of its volumes or those of a service in its `after`.
    pub is_bound: bool,
    /// No operator has stopped it.
    pub is_enabled: bool,
    /// It would not start, because it is paused or its cluster is in maintenance mode.
    pub is_suspended: bool,
    /// One of its nodes runs services.
    pub has_node: bool,
    /// It is among [`Roster::served`].
    pub has_served: bool,
}

impl Roster {
    /// True if an older release loses nothing by ignoring it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// True if the lists are within their bounds, and fit a mirror of `count` volumes.
    pub(super) fn fits(&self, count: usize) -> bool {
        [0, count].contains(&self.keys.len())
            && is_list(self.keys.iter())
            && is_list(self.next.iter().map(|(key, _)| key))
            && is_list(self.next.iter().map(|(_, id)| id))
            && self.far.as_ref().is_none_or(Outline::is_sound)
    }
}

/// True if there are at most as many items as a mirror has volumes, and none twice.
pub(super) fn is_list<T: Ord>(items: impl ExactSizeIterator<Item = T>) -> bool {
    items.len() <= MIRRORED_MAX && items.len() == BTreeSet::from_iter(items).len()
}

impl Outline {
    /// The outline without the parts that a cluster state cannot have below feature level 13.
    #[must_use]
    pub fn without_protection(mut self) -> Self {
        self.site = None;
        self.volumes.iter_mut().for_each(|volume| volume.guards = OutlinedGuards::default());
        self
    }

    /// The keys of its volumes.
    #[must_use]
    pub fn keys(&self) -> Vec<VolumeKey> {
        self.volumes.iter().map(|volume| volume.key).collect()
    }

    /// The names of those of its volumes that `service` uses, which may be a service of the other site.
    #[must_use]
    pub fn names_for(&self, service: &OutlinedService) -> Vec<String> {
        let used = self.volumes.iter().filter(|volume| service.volumes.contains(&volume.key));
        used.map(|volume| volume.name.clone()).collect()
    }

    /// True if it is safe to store, and its names are safe in a command that an operator is told to type.
    fn is_sound(&self) -> bool {
        let is_name = |name: &String| {
            (1..=NAME_LEN_MAX).contains(&name.len())
                && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c))
        };
        !self.volumes.is_empty()
            && is_list(self.keys().iter())
            && self.volumes.iter().map(|volume| &volume.name).chain(&self.service).all(is_name)
            && self.site.iter().all(|site| site.marks.len() <= OUTLINED_MAX && site.marks.iter().all(is_name))
            && self.services.len() <= OUTLINED_MAX
            && self.services.iter().all(|one| is_name(&one.name) && one.volumes.len() <= 2 * MIRRORED_MAX)
    }
}
