//! Writes a cluster file. Tables are sorted by name, and keys with default values are left out, so that the text
//! changes only if the setup does.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::checksums::switch_word;
use blkrepl_api::security::Access;
use blkrepl_api::size::exact_size;
use blkrepl_api::verify::date;
use blkrepl_api::word;
use blkrepl_cluster::health::FindingKind;
use blkrepl_cluster::notify::Settings;
use blkrepl_cluster::pools::{Backing, PoolLimits};
use toml::{Table, Value};

use super::protection::{Keys, mirror_keys, plan_keys};
use super::{Client, Schedule, Service, Setup, Volume};
use crate::commands::service::print::to_toml;

/// One table of the file.
pub(crate) struct Section {
    /// The first word of its heading, such as `volume`.
    pub(crate) kind: &'static str,
    /// `None` for a kind of which there is only one.
    pub(crate) name: Option<String>,
    /// Its lines, without the heading.
    pub(crate) body: String,
}

impl Section {
    /// The line in brackets that begins the table.
    pub(crate) fn heading(&self) -> String {
        match &self.name {
            None => format!("[{}]", self.kind),
            Some(name) => format!("[{}.{}]", self.kind, toml_key(name)),
        }
    }

    /// Its keys and values.
    pub(crate) fn table(&self) -> Table {
        self.body.parse().unwrap_or_default()
    }
}

/// The tables that describe `setup`.
pub(crate) fn sections(setup: &Setup) -> Vec<Section> {
    let named = |kind, name: &String, body| Section { kind, name: Some(name.clone()), body };
    let pools = setup.pools.iter().map(|(name, one)| {
        named("pool", name, pool(one) + &limits(setup.pool_limits.get(name).copied().unwrap_or_default()))
    });
    let volumes = setup.volumes.iter().map(|(name, one)| named("volume", name, volume(one)));
    let services = setup.services.iter().map(|(name, one)| named("service", name, service(one)));
    let schedules = setup.schedules.iter().map(|(name, one)| named("schedule", name, schedule(one)));
    let plans = setup.plans.iter().map(|(name, one)| named("backup", name, given(plan_keys(one))));
    let mirrors = setup.mirrors.iter().map(|(name, one)| named("mirror", name, given(mirror_keys(one))));
    let health = setup.requires_backups.map(|is_on| Section {
        kind: "health",
        name: None,
        body: lines([("require_backups", is_on.into())]),
    });
    let clients = setup.clients.iter().map(|(name, one)| named("client", name, client(one)));
    let notify = setup.notify.iter().map(|one| Section { kind: "notify", name: None, body: notify(one) });
    let accepted = Section { kind: "accept", name: None, body: accepted(&setup.accepted) };
    let accepted = (!setup.accepted.is_empty()).then_some(accepted);
    let zones = lines(setup.zones.iter().map(|(node, zone)| (toml_key(node), zone.as_str().into())));
    let zones = (!zones.is_empty()).then_some(Section { kind: "zones", name: None, body: zones });
    zones
        .into_iter()
        .chain(pools)
        .chain(volumes)
        .chain(services)
        .chain(schedules)
        .chain(plans)
        .chain(mirrors)
        .chain(clients)
        .chain(notify)
        .chain(health)
        .chain(accepted)
        .collect()
}

/// The whole file.
pub(crate) fn text(sections: &[Section]) -> String {
    let tables = sections.iter().map(|section| format!("\n{}\n{}", section.heading(), section.body));
    tables.fold(
        "# A blkrepl cluster. `blkrepl apply FILE` makes a cluster match this file.\n".into(),
        |all, one| all + &one,
    )
}

fn lines<K: std::fmt::Display>(keys: impl IntoIterator<Item = (K, Value)>) -> String {
    keys.into_iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}

fn given(keys: Keys) -> String {
    lines(keys.into_iter().filter_map(|(key, value)| Some((key, value?))))
}

/// A name as a key of TOML, where a dot would begin another table.
fn toml_key(name: &str) -> String {
    if name.contains('.') { format!("\"{name}\"") } else { name.into() }
}

fn pool(nodes: &BTreeMap<String, Backing>) -> String {
    lines(nodes.iter().map(|(node, backing)| {
        let key = if matches!(backing, Backing::Dir(_)) { "dir" } else { "lvm" };
        (format!("{}.{key}", toml_key(node)), Value::from(backing.to_string()))
    }))
}

fn limits(limits: PoolLimits) -> String {
    let keys = |limits: PoolLimits| [("overbook", limits.overbook_percent), ("warn_at", limits.warn_percent)];
    let changed = keys(limits).into_iter().filter(|key| !keys(PoolLimits::default()).contains(key));
    lines(changed.map(|(key, percent)| (key, Value::from(format!("{percent}%")))))
}

fn accepted(risks: &BTreeSet<(FindingKind, Option<String>)>) -> String {
    let mut by_kind = BTreeMap::<_, Vec<String>>::new();
    for (kind, name) in risks {
        by_kind.entry(kind.word()).or_default().extend(name.clone());
    }
    let value = |names: Vec<String>| if names.is_empty() { Value::from(true) } else { Value::from(names) };
    lines(by_kind.into_iter().map(|(kind, names)| (kind, value(names))))
}

fn volume(volume: &Volume) -> String {
    let defaults = volume_keys(&Volume::default());
    lines(volume_keys(volume).into_iter().filter(|key| !defaults.contains(key)))
}

/// Every key of a volume's table.
pub(super) fn volume_keys(volume: &Volume) -> Vec<(String, Value)> {
    // The pattern has no `..`, so that a new field causes a compile error here.
    let Volume {
        size,
        replicas,
        copies,
        pool,
        storage,
        options,
        snapshot_space,
        snapshot_limit,
        durability,
        checksums,
        settings,
        labels,
    } = volume;
    let space = |size| if size == 0 { "none".into() } else { exact_size(size) };
    let key = |key: &str, value: Value| (key.to_owned(), value);
    let of_table = |(key, text): (String, String)| (key, text.parse().map_or(text.into(), Value::Integer));
    let mut keys = vec![
        key("size", exact_size(*size).into()),
        key("replicas", replicas.clone().into()),
        key("copies", i64::from(copies.unwrap_or(0)).into()),
        key("pool", pool.clone().unwrap_or_default().into()),
        key("storage", storage.clone().into()),
    ];
    // Exports lie under version control, so an upgrade must not move a line.
    let (sharing, others): (Vec<_>, Vec<_>) =
        options.keys().into_iter().partition(|(key, _)| key == "sharing");
    keys.extend(others.into_iter().map(of_table));
    keys.extend([
        key("snapshot_space", snapshot_space.map(space).unwrap_or_default().into()),
        key("snapshot_limit", snapshot_limit.map(space).unwrap_or_default().into()),
        key("durability", word(durability).into()),
        key("checksums", checksums.map(switch_word).unwrap_or_default().into()),
    ]);
    keys.extend(sharing.into_iter().chain(settings.keys()).map(of_table));
    keys.push(key("labels", labels.clone().into()));
    keys
}

fn service(service: &Service) -> String {
    format!("{}{}", if service.stopped { "stopped = true\n" } else { "" }, to_toml(&service.spec))
}

fn schedule(Schedule { service, with, keep, freeze }: &Schedule) -> String {
    let service = service.clone().map(|name| ("service", Value::from(name)));
    let with = (!with.is_empty()).then(|| ("with", Value::from(with.clone())));
    let keep = keep.as_ref().map(|keep| ("keep", Value::from(keep.to_string())));
    lines([service, with, keep, freeze.then(|| ("freeze", Value::from(true)))].into_iter().flatten())
}

fn client(client: &Client) -> String {
    let volumes = client.volumes.iter().map(|(volume, access)| match access {
        Access::ReadOnly => format!("{volume}:ro"),
        Access::ReadWrite => volume.clone(),
    });
    let owns = (!client.owns.is_empty()).then(|| ("owns", Vec::from_iter(client.owns.clone()).into()));
    let role = client.role.map(|role| ("role", word(role).into()));
    let expires = client.expires.map(|seconds| ("expires", date(seconds).into()));
    lines(
        [("volumes", Value::from(volumes.collect::<Vec<_>>()))]
            .into_iter()
            .chain(expires)
            .chain(role)
            .chain(owns),
    )
}

fn notify(settings: &Settings) -> String {
    let keys = Table::try_from(settings).unwrap_or_default().into_iter();
    lines(keys.filter(|(_, value)| value.as_array().is_none_or(|list| !list.is_empty())))
}
