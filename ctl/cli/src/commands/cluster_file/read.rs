//! Reads a cluster file, and checks what can be checked without the cluster. Unknown keys are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use blkrepl_api::Refusal;
use blkrepl_api::checksums::parse_switch;
use blkrepl_api::labels::{self, Labels};
use blkrepl_api::plans::PlanSpec;
use blkrepl_api::request::parse_snapshot_space;
use blkrepl_api::security::{parse_grants, parse_role};
use blkrepl_api::size::parse_volume_size;
use blkrepl_api::storage::{parse_overbook, parse_percent};
use blkrepl_cluster::health::{About, FindingKind, Nature};
use blkrepl_cluster::notify::Settings;
use blkrepl_cluster::pools::{Backing, Location, PoolLimits};
use blkrepl_core::types::{BLOCK_SIZE_DEFAULT, Geometry, REGION_SIZE_DEFAULT, REPLICAS_MAX};
use blkrepl_host::config::check_name;
use blkrepl_host::config::text::decode;
use serde::de::{DeserializeOwned, IntoDeserializer};
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use super::places::Places;
use super::present::parse_date;
use super::print::volume_keys;
use super::{Client, Mirror, Schedule, Service, Setup, Volume, protection};
use crate::commands::{notify, service};

/// Longest file, in bytes. The largest cluster that the limits allow needs less.
const FILE_BYTES_MAX: u64 = 64 << 20;

const TABLES: &str = "a cluster file has [pool.NAME], [volume.NAME], [service.NAME], [schedule.VOLUME], \
                      [backup.NAME], [mirror.NAME], [client.NAME], [zones], [notify], [health] and [accept]";

/// A table of the file with the positions of its parts.
type Part<'a> = Spanned<DeValue<'a>>;

/// Reads the file at `path`; `-` is standard input.
pub(crate) fn load(path: &Path) -> Result<(Setup, Places), Refusal> {
    let is_input = path == Path::new("-");
    let file = if is_input { "standard input".into() } else { path.display().to_string() };
    let mut bytes = Vec::new();
    let read = if is_input {
        io::stdin().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
    };
    let why = match read {
        Ok(len) if len as u64 <= FILE_BYTES_MAX => return parse(&file, &bytes),
        Ok(_) => format!("it has over {} MiB", FILE_BYTES_MAX >> 20),
        Err(error) => error.to_string(),
    };
    Err(Refusal::invalid(format!("cannot read {file}: {why}; name a file such as `blkrepl export` prints")))
}

/// Reads the content of the file with the name `file`.
pub(crate) fn parse(file: &str, bytes: &[u8]) -> Result<(Setup, Places), Refusal> {
    let text = decode(bytes).map_err(|why| Refusal::invalid(format!("{file}: {why}")))?;
    // TOML would keep the carriage returns inside a command of several lines, and a shell takes them for letters.
    let text = text.replace("\r\n", "\n");
    let mut setup = Setup::default();
    let mut places = Places::new(file, &text);
    if text.trim().is_empty() {
        places.wrong(&[], "it is empty, as after an export that has failed");
    }
    let tables = DeTable::parse(&text).inspect_err(|error| places.unreadable(&[], error));
    let tables = tables.map(Spanned::into_inner).unwrap_or_default();
    places.learn(&[], &tables);
    for (kind, part) in tables {
        let kind: &str = kind.get_ref();
        match kind {
            "pool" => {
                for (name, (nodes, limits)) in named(&mut places, kind, part, pool) {
                    setup.pool_limits.extend((!limits.is_default()).then(|| (name.clone(), limits)));
                    setup.pools.insert(name, nodes);
                }
            }
            "accept" => setup.accepted = by_keys(&mut places, &[kind], part, accept).unwrap_or_default(),
            "volume" => setup.volumes = named(&mut places, kind, part, volume),
            "service" => setup.services = named(&mut places, kind, part, service),
            "schedule" => setup.schedules = named(&mut places, kind, part, schedule),
            "backup" => setup.plans = named(&mut places, kind, part, plan),
            "mirror" => setup.mirrors = named(&mut places, kind, part, mirror),
            "health" => setup.requires_backups = by_keys(&mut places, &[kind], part, health).flatten(),
            "client" => setup.clients = named(&mut places, kind, part, client),
            "notify" => setup.notify = notify(&mut places, part),
            "zones" => setup.zones = by_keys(&mut places, &[kind], part, zone).unwrap_or_default(),
            _ => places.wrong(&[kind], TABLES),
        }
    }
    places.check().map(|()| (setup, places))
}

/// Reads all tables `[KIND.NAME]` of one kind.
fn named<T>(
    places: &mut Places,
    kind: &str,
    part: Part<'_>,
    read: fn(&mut Places, &[&str], Part<'_>) -> Option<T>,
) -> BTreeMap<String, T> {
    let mut all = BTreeMap::new();
    let form = format!("each {kind} has a table of its own: write [{kind}.NAME]");
    let DeValue::Table(tables) = part.into_inner() else {
        places.wrong(&[kind], form);
        return all;
    };
    for (name, part) in tables {
        let name: &str = name.get_ref();
        let path = [kind, name];
        match check_name(name) {
            Err(why) => places.wrong(&path, why),
            Ok(()) if !part.get_ref().is_table() => places.wrong(&path, &form),
            Ok(()) => all.extend(read(places, &path, part).map(|one| (name.to_owned(), one))),
        }
    }
    all
}

fn typed<T: DeserializeOwned>(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<T> {
    T::deserialize(part.into_deserializer()).inspect_err(|error| places.unreadable(path, error)).ok()
}

/// Reads a table key by key, starting from the default.
fn by_keys<T: Default>(
    places: &mut Places,
    path: &[&str],
    part: Part<'_>,
    set: fn(&mut T, &str, &Value) -> anyhow::Result<()>,
) -> Option<T> {
    let mut read = T::default();
    for (key, value) in typed::<Table>(places, path, part)? {
        if let Err(why) = set(&mut read, &key, &value) {
            places.wrong(&[path, &[key.as_str()]].concat(), why);
        }
    }
    Some(read)
}

pub(super) fn unknown<K: AsRef<str>>(known: impl IntoIterator<Item = K>) -> anyhow::Error {
    let known: Vec<String> = known.into_iter().map(|key| key.as_ref().to_owned()).collect();
    anyhow!("there is no such key; the keys are {}", known.join(", "))
}

/// A value as one would type it after a flag.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.trim().to_owned(),
        Value::Datetime(date) => date.to_string(),
        other => other.to_string(),
    }
}

/// The names in an array, or in one string with commas.
pub(super) fn names(value: &Value) -> anyhow::Result<Vec<String>> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let items: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
    let items = items.context("write a list of names, such as [\"a\", \"b\"]")?;
    let names = items.iter().flat_map(|item| item.split(',')).map(str::trim);
    Ok(names.filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

fn one_of<T: DeserializeOwned>(value: &Value, words: &str) -> anyhow::Result<T> {
    Value::from(text(value).to_lowercase()).try_into().map_err(|_| anyhow!("write {words}"))
}

/// Reads a table of labels, or a list of `KEY=VALUE`. TOML makes nested tables of a key with dots and without quotes;
/// `above` is the part of such a key before `value`.
pub(super) fn read_labels(all: &mut Labels, above: &str, value: &Value) -> anyhow::Result<()> {
    match value {
        Value::Table(table) => {
            let dot = if above.is_empty() { "" } else { "." };
            table
                .iter()
                .try_for_each(|(key, value)| read_labels(all, &format!("{above}{dot}{key}"), value))?;
        }
        Value::Array(items) if above.is_empty() => {
            items.iter().try_for_each(|item| read_labels(all, "", item))?
        }
        Value::String(words) if above.is_empty() => all.extend(labels::parse_new(words)?),
        Value::String(text) => drop(all.insert(above.into(), text.clone())),
        _ if above.is_empty() || value.is_array() => bail!("write a table such as {{ app = \"shop\" }}"),
        _ => drop(all.insert(above.into(), text(value))),
    }
    Ok(())
}

fn pool(
    places: &mut Places,
    path: &[&str],
    part: Part<'_>,
) -> Option<(BTreeMap<String, Backing>, PoolLimits)> {
    let has_only_limits = |table: &DeTable<'_>| {
        table.iter().all(|(key, value)| {
            ["overbook", "warn_at"].contains(&&**key.get_ref()) && !value.get_ref().is_table()
        })
    };
    if part.get_ref().as_table().is_some_and(has_only_limits) {
        places.wrong(path, "name the storage of a node, such as n1.lvm = \"vg0\"");
    }
    by_keys(
        places,
        path,
        part,
        |(nodes, limits): &mut (BTreeMap<String, Backing>, PoolLimits), node, value| {
            // A node may have the name of a key, but its value is a table.
            match node {
                "overbook" if !value.is_table() => {
                    return Ok(parse_overbook(&text(value)).map(|percent| limits.overbook_percent = percent)?);
                }
                "warn_at" if !value.is_table() => {
                    limits.warn_percent = parse_percent(&text(value))?;
                    return Ok(limits.check()?);
                }
                _ => {}
            }
            let only = value.as_table().filter(|keys| keys.len() == 1).and_then(|keys| keys.iter().next());
            let backing = match only.map(|(key, value)| (key.as_str(), text(value))) {
                Some(("dir", dir)) if dir.len() > 1 => Backing::Dir(dir.trim_end_matches('/').into()),
                Some(("dir", dir)) => Backing::Dir(dir),
                Some(("lvm", lvm)) => {
                    let mut names = lvm.trim_start_matches("/dev/").splitn(2, '/').map(str::to_owned);
                    Backing::Lvm { group: names.next().unwrap_or_default(), thin: names.next() }
                }
                _ => bail!("write NODE.dir = \"PATH\", or NODE.lvm = \"VG\" or \"VG/THIN\""),
            };
            check_name(node)?;
            backing.check()?;
            nodes.insert(node.into(), backing);
            Ok(())
        },
    )
}

fn zone(zones: &mut BTreeMap<String, String>, node: &str, value: &Value) -> anyhow::Result<()> {
    check_name(&text(value))?;
    zones.insert(node.into(), text(value));
    Ok(())
}

fn accept(
    risks: &mut BTreeSet<(FindingKind, Option<String>)>,
    key: &str,
    value: &Value,
) -> anyhow::Result<()> {
    let kinds = || FindingKind::ALL.iter().copied().filter(|kind| kind.nature() == Nature::Risk);
    let kind =
        kinds().find(|kind| kind.word() == key).ok_or_else(|| unknown(kinds().map(FindingKind::word)))?;
    if kind.about() == About::Cluster {
        risks.extend(parse_switch(&text(value))?.then_some((kind, None)));
    } else {
        risks.extend(names(value)?.into_iter().map(|name| (kind, Some(name))));
    }
    Ok(())
}

fn volume(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<Volume> {
    if part.get_ref().get("size").is_none() {
        places.wrong(path, "add `size`, such as size = \"10GiB\"");
    }
    let has = |key: &str| part.get_ref().get(key).is_some();
    if has("copies") && has("replicas") {
        places.wrong(
            &[path, &["copies"]].concat(),
            "`copies` takes the place of `replicas`; leave one of them out",
        );
    }
    if has("storage") && !has("replicas") {
        places.wrong(&[path, &["storage"]].concat(), "`storage` needs `replicas`");
    }
    by_keys(places, path, part, |volume: &mut Volume, key, value| {
        match key {
            "size" => {
                ensure!(!text(value).starts_with('+'), "write the whole size, not what is added");
                volume.size = parse_volume_size(&text(value))?;
                Geometry::new(volume.size, BLOCK_SIZE_DEFAULT, REGION_SIZE_DEFAULT)?;
            }
            "replicas" => {
                volume.replicas = names(value)?;
                let distinct = BTreeSet::from_iter(&volume.replicas).len();
                ensure!(distinct > 0, "name at least one node, or leave the key out");
                ensure!(distinct == volume.replicas.len(), "a node is named twice");
            }
            "copies" => {
                let copies =
                    text(value).parse::<u8>().ok().filter(|n| (1..=REPLICAS_MAX).contains(&usize::from(*n)));
                volume.copies =
                    Some(copies.with_context(|| format!("write a number from 1 to {REPLICAS_MAX}"))?);
            }
            "pool" => {
                check_name(&text(value))?;
                volume.pool = Some(text(value));
            }
            "storage" => {
                let nodes =
                    value.as_table().context("write a table such as { n1 = \"/dev/sdb\", n2 = \"POOL\" }")?;
                for (node, place) in nodes {
                    let place = text(place);
                    if place.starts_with('/') {
                        Location::Disk(place.clone()).check()?;
                    } else {
                        check_name(&place)?;
                    }
                    volume.storage.insert(node.clone(), place);
                }
            }
            "snapshot_space" => volume.snapshot_space = Some(parse_snapshot_space(&text(value))?),
            "snapshot_limit" => volume.snapshot_limit = Some(parse_snapshot_space(&text(value))?),
            "durability" => volume.durability = one_of(value, "\"flush\" or \"always\"")?,
            "checksums" => volume.checksums = Some(parse_switch(&text(value))?),
            "labels" => {
                read_labels(&mut volume.labels, "", value)?;
                labels::check(&volume.labels)?;
            }
            _ => {
                let text = text(value);
                let is_known = volume.settings.set_key(key, &text)? || volume.options.set_key(key, &text)?;
                ensure!(is_known, unknown(volume_keys(volume).into_iter().map(|(key, _)| key)));
            }
        }
        Ok(())
    })
}

fn service(places: &mut Places, path: &[&str], mut part: Part<'_>) -> Option<Service> {
    let DeValue::Table(keys) = part.get_mut() else { return None };
    let stopped = keys.remove("stopped").map_or(Some(false), |value| typed(places, path, value));
    let spec = service::file::checked(typed(places, path, part)?);
    Some(Service { spec: spec.inspect_err(|why| places.wrong_in(path, why)).ok()?, stopped: stopped? })
}

fn schedule(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<Schedule> {
    if part.get_ref().get("keep").is_none() {
        places.wrong(path, "add `keep`, such as keep = \"24x1h,7x1d\"");
    }
    if part.get_ref().get("service").is_some() && part.get_ref().get("with").is_some() {
        places.wrong(
            &[path, &["service"]].concat(),
            "`service` takes the place of `with`; leave one of them out",
        );
    }
    by_keys(places, path, part, |schedule: &mut Schedule, key, value| {
        match key {
            "service" => schedule.service = Some(text(value)),
            "with" => schedule.with = names(value)?,
            "keep" => {
                let rules = names(value).map_or_else(|_| text(value), |rules| rules.join(","));
                blkrepl_cluster::Schedule::check_keep(schedule.keep.insert(rules.parse()?))?;
            }
            "freeze" => schedule.freeze = parse_switch(&text(value))?,
            _ => bail!(unknown(["service", "with", "keep", "freeze"])),
        }
        Ok(())
    })
}

fn plan(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<PlanSpec> {
    let (plan, cycles) = by_keys(places, path, part, protection::set_of_plan)?;
    for (key, cycle) in cycles {
        if let Err(why) = cycle.check(key, plan.settings.interval()) {
            places.wrong(&[path, &[key]].concat(), why);
        }
    }
    plan.check().inspect_err(|why| places.wrong_in(path, why)).ok().map(|()| plan)
}

fn mirror(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<Mirror> {
    let mirror = by_keys(places, path, part, protection::set_of_mirror)?;
    if mirror.service.is_some() != mirror.volumes.is_empty() {
        places.wrong(path, "a mirror needs either `service` or `volumes`");
    }
    Some(mirror)
}

fn health(requires_backups: &mut Option<bool>, key: &str, value: &Value) -> anyhow::Result<()> {
    ensure!(key == "require_backups", unknown(["require_backups"]));
    *requires_backups = Some(parse_switch(&text(value))?);
    Ok(())
}

fn client(places: &mut Places, path: &[&str], part: Part<'_>) -> Option<Client> {
    by_keys(places, path, part, |client: &mut Client, key, value| {
        match key {
            // The comma makes `none` the name of a volume, and an empty list valid.
            "volumes" => client.volumes = parse_grants(&(names(value)?.join(",") + ","))?,
            "expires" => {
                let date = parse_date(&text(value));
                client.expires = Some(date.context("write a date in UTC, such as \"2030-01-31\"")?);
            }
            "role" => client.role = Some(parse_role(&text(value))?),
            "owns" => client.owns = names(value)?.into_iter().collect(),
            _ => bail!(unknown(["volumes", "expires", "role", "owns"])),
        }
        Ok(())
    })
}

/// The settings are not validated here, because they may lack secrets that the cluster has.
fn notify(places: &mut Places, mut part: Part<'_>) -> Option<Settings> {
    let known = serde_json::to_value(Settings::default()).ok()?;
    let known = known.as_object()?;
    let DeValue::Table(table) = part.get_mut() else {
        places.wrong(&["notify"], "write one table [notify]");
        return None;
    };
    for key in Vec::from_iter(table.keys().map(|key| key.get_ref().to_string())) {
        if !known.contains_key(&key) {
            places.wrong(&["notify", &key], unknown(known.keys()));
            table.remove(key.as_str());
        }
    }
    typed(places, &["notify"], part).map(notify::SetArgs::unchecked)
}
