//! `service.toml`: the description of a service as people write it. Unknown keys are refused.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow};
use blkrepl_api::time::parse_time;
use blkrepl_cluster::Mistake;
use blkrepl_cluster::service::{
    HealthCheck, Probe, ServiceAddress, ServiceSpec, SnapshotHooks, Step, VolumeUse,
};
use blkrepl_cluster::state::TIMEOUT_MAX;
use blkrepl_host::config::text::{decode, from_toml};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Value;

/// Longest file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawService {
    volume: Option<String>,
    mount: Option<String>,
    options: Option<String>,
    volumes: Option<OneOrMany<VolumeEntry>>,
    map: Option<bool>,
    via: Option<blkrepl_cluster::Via>,
    socket_owner: Option<String>,
    #[serde(alias = "addresses")]
    address: Option<OneOrMany<ServiceAddress>>,
    interface: Option<String>,
    domain: Option<String>,
    migrate: Option<String>,
    start: Option<OneOrMany<Step>>,
    stop: Option<OneOrMany<String>>,
    #[serde(default)]
    check: RawCheck,
    start_timeout: Option<Millis>,
    stop_timeout: Option<Millis>,
    restarts: Option<u32>,
    nodes: Option<OneOrMany<String>>,
    after: Option<OneOrMany<String>>,
    with: Option<OneOrMany<String>>,
    every_node: Option<bool>,
    #[serde(default)]
    snapshot: RawHooks,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { before = \"COMMAND\", after = \"COMMAND\" }")]
struct RawHooks {
    before: Option<String>,
    after: Option<String>,
    timeout: Option<Millis>,
    mounts: Option<OneOrMany<String>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { exec = \"pg_isready\" }")]
struct RawCheck {
    exec: Option<String>,
    tcp: Option<String>,
    http: Option<String>,
    unit: Option<String>,
    every: Option<Millis>,
    timeout: Option<Millis>,
    tries: Option<u32>,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "a volume is a name, or a table of name, mount and options"
)]
enum VolumeEntry {
    Name(String),
    Table { name: String, mount: Option<String>, options: Option<String> },
}

/// A TOML array, or a single value that stands for an array of one element.
#[derive(Deserialize)]
#[serde(try_from = "Value", bound = "T: DeserializeOwned")]
struct OneOrMany<T>(Vec<T>);

impl<T: DeserializeOwned> TryFrom<Value> for OneOrMany<T> {
    type Error = toml::de::Error;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        if value.is_array() { value } else { Value::Array(vec![value]) }.try_into().map(Self)
    }
}

fn list<T>(given: Option<OneOrMany<T>>) -> Vec<T> {
    given.map_or_else(Vec::new, |list| list.0)
}

/// A time such as "5s" or "1m 30s". A number alone is seconds.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Millis(u64);

impl TryFrom<Value> for Millis {
    type Error = anyhow::Error;

    fn try_from(value: Value) -> anyhow::Result<Self> {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        parse_time(&text, TIMEOUT_MAX)?;
        let no_time = |_| anyhow!("{value} is no time, such as \"500ms\", \"5s\" or \"2m\"");
        parse_millis(&text).map(Self).map_err(no_time)
    }
}

/// Parses a duration such as `90s`, from a service file or a command line flag, into milliseconds.
pub(super) fn parse_millis(text: &str) -> anyhow::Result<u64> {
    parse_time(text, TIMEOUT_MAX)?
        .and_then(|time| time.as_millis().try_into().ok())
        .context("give a time such as 90s or 10m")
}

/// A command around a snapshot, which may be written like a step. An empty text is no command.
pub(super) fn hook(text: &str) -> Option<String> {
    Some(text.trim_start_matches("exec:").to_owned()).filter(|command| !command.trim().is_empty())
}

fn millis(given: Option<Millis>, default: u64) -> u64 {
    given.map_or(default, |time| time.0)
}

pub(super) fn load(path: &Path) -> anyhow::Result<ServiceSpec> {
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read {
        Err(error) => Err(anyhow!("cannot read it: {error}; name a readable file with --file")),
        Ok(len) if len as u64 > FILE_BYTES_MAX => {
            Err(anyhow!("it has over 1 MiB, so it describes no service"))
        }
        Ok(_) => parse(&bytes),
    }
    .map_err(|why| anyhow!("{}: {why}", path.display()))
}

/// Reads and checks the content of a file.
///
/// # Errors
/// What is wrong, and where.
pub fn parse(bytes: &[u8]) -> anyhow::Result<ServiceSpec> {
    Ok(checked(from_toml(&decode(bytes)?.replace("\r\n", "\n"))?)?)
}

/// The description that the keys of a file, or of a table in a cluster file, give.
pub(crate) fn checked(raw: RawService) -> Result<ServiceSpec, Mistake> {
    if raw.volume.is_none() && (raw.mount.is_some() || raw.options.is_some()) {
        let why = "`mount` and `options` need a `volume`; each of several `volumes` has its own";
        return Err(Mistake::new(&["mount", "options"], why));
    }
    let first = raw.volume.map(|name| VolumeUse { name, mount: raw.mount, options: raw.options });
    let others = list(raw.volumes).into_iter().map(|volume| match volume {
        VolumeEntry::Name(name) => VolumeUse { name, ..VolumeUse::default() },
        VolumeEntry::Table { name, mount, options } => VolumeUse { name, mount, options },
    });
    let RawCheck { exec, tcp, http, unit, every, timeout, tries } = raw.check;
    let probes = [exec.map(Probe::Exec), tcp.map(Probe::Tcp), http.map(Probe::Http), unit.map(Probe::Unit)];
    if probes.iter().flatten().count() > 1 {
        return Err(Mistake::new(&["check"], "`check` takes one of exec, tcp, http and unit"));
    }
    let default = ServiceSpec::default();
    let spec = ServiceSpec {
        volumes: first.into_iter().chain(others).collect(),
        map: raw.map.unwrap_or(default.map),
        via: raw.via.unwrap_or_default(),
        socket_owner: raw.socket_owner,
        addresses: list(raw.address),
        interface: raw.interface,
        domain: raw.domain,
        migrate: raw.migrate,
        start: list(raw.start),
        stop: list(raw.stop).iter().map(|command| command.trim_start_matches("exec:").into()).collect(),
        check: HealthCheck {
            probe: probes.into_iter().flatten().next(),
            every_ms: millis(every, default.check.every_ms),
            timeout_ms: millis(timeout, default.check.timeout_ms),
            tries: tries.unwrap_or(default.check.tries),
        },
        start_timeout_ms: millis(raw.start_timeout, default.start_timeout_ms),
        stop_timeout_ms: millis(raw.stop_timeout, default.stop_timeout_ms),
        restarts: raw.restarts.unwrap_or(default.restarts),
        nodes: list(raw.nodes),
        after: list(raw.after),
        with: list(raw.with),
        every_node: raw.every_node.unwrap_or(default.every_node),
        snapshot: SnapshotHooks {
            before: raw.snapshot.before.as_deref().and_then(hook),
            after: raw.snapshot.after.as_deref().and_then(hook),
            timeout_ms: millis(raw.snapshot.timeout, default.snapshot.timeout_ms),
            mounts: list(raw.snapshot.mounts),
        },
    };
    spec.validate()?;
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_of_the_manual_are_read_however_they_are_saved() {
        let blocks = include_str!("../../../../../docs/how-to/services.md").split("```toml\n");
        let examples: Vec<_> =
            blocks.filter(|b| b.starts_with("volume")).filter_map(|b| b.split("```").next()).collect();
        assert_eq!(examples.len(), 3);
        for text in &examples {
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let spec = parse(text.as_bytes()).unwrap();
            assert_eq!([parse(windows.as_bytes()), parse(&wide)].map(Result::unwrap), [spec.clone(), spec]);
        }
        let db = parse(examples[0].as_bytes()).unwrap();
        let has =
            ["volume db", "mount point /srv/db", "address 10.0.0.100", "unit postgresql@15-main.service"];
        assert_eq!(db.resources().collect::<Vec<_>>(), has);
        assert_eq!(
            db.check,
            HealthCheck { probe: Some(Probe::Exec("pg_isready".into())), ..HealthCheck::default() }
        );
    }

    #[test]
    fn ordinary_spellings_mean_the_same() {
        let plain = parse(b"volume = 'a'\nstart = ['nginx.service']\nstop_timeout = '120s'").unwrap();
        for time in ["120", "120.0", "'120'", "'2m'", "'2 min'", "'1m 60S'"] {
            let text = format!("volumes = ['a']\nstart = 'nginx'\nstop_timeout = {time}");
            assert_eq!(parse(text.as_bytes()).as_ref().unwrap(), &plain, "{time}");
        }
    }

    #[test]
    fn a_mistake_is_named() {
        for (text, words) in [
            ("", "name a `volume`"),
            ("volume = 'a'\nmout = '/srv'", "line 2"),
            ("mount = '/srv'", "need a `volume`"),
            ("start = ['/usr/bin/watcher']", "with daemon: if it stays"),
            ("start = ['web.target']", "name its units"),
            ("start = 'ocf:nfsserver'", "ocf:PROVIDER:AGENT"),
            ("volume = 'a'\nevery_node = true", "on one node at a time"),
            ("address = '10.0.0.1/33'", "such as 10.0.0.100/24"),
            ("volumes = [{ name = 'a', mout = '/a' }]", "name, mount and options"),
            ("volume = 'a'\ncheck = { tcp = '5432' }", "HOST:PORT"),
            ("volume = 'a'\ncheck = { exec = 'a', unit = 'b' }", "takes one of"),
            ("volume = 'a'\ncheck.every = -1", "is no time"),
            ("volume = 'a'\nsnapshot.timeout = '1m'", "100ms and 30s"),
            ("volume = 'a'\nsnapshot.mounts = '/'", "below /"),
            ("start = 'nginx'\nsnapshot.before = 'sync'", "needs a `volume`"),
            ("volume = \u{201c}a\u{201d}", "quotation mark"),
        ] {
            let why = parse(text.as_bytes()).unwrap_err();
            assert!(why.to_string().contains(words), "{text}: {why}");
        }
    }
}
