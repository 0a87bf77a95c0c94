//! The cluster file: what operators have set up, as TOML (docs/how-to/apply.md). `export` prints it, `apply` reads it.
//!
//! `present` asks a node for the [`Setup`], `print` writes one, and `read` reads one. `places` says where in a file a
//! mistake is. `protection` has the keys of the tables about backups and mirrors.

pub(crate) mod places;
pub(crate) mod present;
pub(crate) mod print;
pub(crate) mod protection;
pub(crate) mod read;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::labels::Labels;
use blkrepl_api::plans::PlanSpec;
use blkrepl_api::security::{Access, ClientRole};
use blkrepl_api::{Durability, OptionsView, SettingsView};
use blkrepl_cluster::Retention;
use blkrepl_cluster::health::FindingKind;
use blkrepl_cluster::notify::{Secret, Settings};
use blkrepl_cluster::pools::{Backing, PoolLimits};
use blkrepl_cluster::secrecy::{Hide, Withhold};
use blkrepl_cluster::service::ServiceSpec;
use blkrepl_core::types::VolumeSettings;

/// Stands in a file for a secret that the cluster already has.
pub(crate) const HIDDEN: &str = "(hidden)";

/// Everything that a cluster file describes, by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Setup {
    /// `[zones]`: the zone of each node.
    pub(crate) zones: BTreeMap<String, String>,
    /// `[pool.NAME]`: the storage on each node.
    pub(crate) pools: BTreeMap<String, BTreeMap<String, Backing>>,
    /// The limits that are not the default, by the name of their pool.
    pub(crate) pool_limits: BTreeMap<String, PoolLimits>,
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) services: BTreeMap<String, Service>,
    /// By the name of the first volume. A file may give any name to the schedule of a service.
    pub(crate) schedules: BTreeMap<String, Schedule>,
    /// `[backup.NAME]`.
    pub(crate) plans: BTreeMap<String, PlanSpec>,
    pub(crate) mirrors: BTreeMap<String, Mirror>,
    /// `require_backups` of `[health]`; `None` if the file leaves it as it is, or the cluster has it off.
    pub(crate) requires_backups: Option<bool>,
    pub(crate) clients: BTreeMap<String, Client>,
    pub(crate) notify: Option<Settings>,
    /// `[accept]`: each risk with the name of its volume, service or node.
    pub(crate) accepted: BTreeSet<(FindingKind, Option<String>)>,
}

/// `[volume.NAME]`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Volume {
    pub(crate) size: u64,
    /// Names of nodes. Empty if the file leaves the choice to the cluster.
    pub(crate) replicas: Vec<String>,
    /// In place of `replicas`: how many nodes the cluster chooses for a new volume.
    pub(crate) copies: Option<u8>,
    /// The pool of the replicas that `storage` does not name.
    pub(crate) pool: Option<String>,
    /// By node: the name of its replica's pool, or the path of its disk.
    pub(crate) storage: BTreeMap<String, String>,
    pub(crate) options: OptionsView,
    /// Bytes; 0 is none. `None` if the file leaves it as it is, or the cluster's volume has none.
    pub(crate) snapshot_space: Option<u64>,
    /// Bytes; 0 is none. `None` if the file leaves it as it is, or the limit of the cluster's volume equals its space.
    pub(crate) snapshot_limit: Option<u64>,
    pub(crate) durability: Durability,
    /// `None` if the file leaves it as it is, or to the default of a new volume.
    pub(crate) checksums: Option<bool>,
    pub(crate) settings: SettingsView,
    pub(crate) labels: Labels,
}

/// `[service.NAME]`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Service {
    pub(crate) spec: ServiceSpec,
    pub(crate) stopped: bool,
}

/// `[schedule.VOLUME]`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Schedule {
    /// The service whose volumes it follows.
    pub(crate) service: Option<String>,
    /// The other volumes, which are cut at the same instant.
    pub(crate) with: Vec<String>,
    /// `None` only in a file with a mistake.
    pub(crate) keep: Option<Retention>,
    pub(crate) freeze: bool,
}

/// `[mirror.NAME]`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Mirror {
    /// The service whose volumes it follows.
    pub(crate) service: Option<String>,
    /// Empty with a `service`.
    pub(crate) volumes: Vec<String>,
    /// A site that lacks the mirror has to join it, and must not create it.
    pub(crate) is_standby: bool,
    /// `None` for [`Self::EVERY_S`].
    pub(crate) every_s: Option<u64>,
    /// `None` if the file leaves it as it is, or the cluster's mirror has the default.
    pub(crate) alert_after_s: Option<u64>,
    /// 0 is no limit.
    pub(crate) rate: u64,
}

impl Mirror {
    /// The default of `every`, as in `mirror create`.
    pub(crate) const EVERY_S: u64 = 60;
}

/// `[client.NAME]`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Client {
    pub(crate) volumes: BTreeMap<String, Access>,
    /// When its certificate expires, in seconds since 1970.
    pub(crate) expires: Option<u64>,
    pub(crate) role: Option<ClientRole>,
    /// The volumes that it manages as a provisioner.
    pub(crate) owns: BTreeSet<String>,
}

impl Default for Volume {
    fn default() -> Self {
        Self {
            size: 0,
            replicas: Vec::new(),
            copies: None,
            pool: None,
            storage: BTreeMap::new(),
            options: OptionsView::default(),
            snapshot_space: None,
            snapshot_limit: None,
            durability: Durability::default(),
            checksums: None,
            settings: VolumeSettings::default().into(),
            labels: Labels::new(),
        }
    }
}

impl Volume {
    /// The name of the pool, or the path of the disk, for the replica on `node`.
    pub(crate) fn place(&self, node: &str) -> Option<&String> {
        self.storage.get(node).or(self.pool.as_ref())
    }

    /// This volume with other replicas, each with its [place](Self::place). Uses `pool` if that says it all.
    pub(crate) fn with_replicas(self, replicas: BTreeMap<String, Option<String>>) -> Self {
        let is_common =
            |pool: &String| !pool.starts_with('/') && replicas.values().all(|p| p.as_ref() == Some(pool));
        let pool = replicas.values().next().cloned().flatten().filter(is_common);
        let placed = replicas.iter().filter_map(|(node, place)| Some((node.clone(), place.clone()?)));
        let storage = if pool.is_none() { placed.collect() } else { BTreeMap::new() };
        Self { replicas: replicas.into_keys().collect(), copies: None, pool, storage, ..self }
    }
}

/// The secrets of the table `[notify]`, with their keys.
pub(crate) fn secrets(settings: &mut Settings) -> [(&'static str, &mut Option<Secret>); 3] {
    [
        ("webhook", &mut settings.webhook),
        ("webhook_token", &mut settings.webhook_token),
        ("smtp_password", &mut settings.smtp_password),
    ]
}

impl Withhold for Setup {
    fn withhold(&mut self, hide: Hide<'_>) {
        // The pattern has no `..`, so that a new table causes a compile error here.
        let Self {
            services,
            notify,
            zones: _,
            pools: _,
            pool_limits: _,
            volumes: _,
            schedules: _,
            plans: _,
            mirrors: _,
            requires_backups: _,
            clients: _,
            accepted: _,
        } = self;
        services.values_mut().for_each(|Service { spec, stopped: _ }| spec.withhold(hide));
        notify.iter_mut().for_each(|settings| settings.withhold(hide));
    }
}

impl Setup {
    /// The names of a service's volumes; empty if there is no such service.
    pub(crate) fn volumes_of(&self, service: &str) -> Vec<String> {
        self.services
            .get(service)
            .iter()
            .flat_map(|it| &it.spec.volumes)
            .map(|used| used.name.clone())
            .collect()
    }

    /// The client that owns each volume that has one, by the volume's name.
    pub(crate) fn provisioners(&self) -> BTreeMap<&str, &str> {
        let mut owners = BTreeMap::new();
        for (name, client) in &self.clients {
            owners.extend(client.owns.iter().map(|volume| (volume.as_str(), name.as_str())));
        }
        owners
    }

    /// Replaces each secret with [`HIDDEN`].
    pub(crate) fn hide_secrets(&mut self) {
        for secret in self.notify.iter_mut().flat_map(secrets).filter_map(|(_, secret)| secret.as_mut()) {
            secret.0 = HIDDEN.into();
        }
    }
}
