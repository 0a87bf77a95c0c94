//! Checks the values of `node.toml` against their rules and each other, and builds the [`NodeConfig`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blkrepl_api::size::parse_size;
use blkrepl_core::types::NodeId;
use blkrepl_nbd::{ConnectionLimits, ServerOptions};
use toml::Spanned;

use super::address::{Address, is_loopback};
use super::error::ConfigError;
use super::node::{
    ConfiguredPaths, ELECTION_MAX_MS_DEFAULT, ELECTION_MIN_MS_DEFAULT, FounderConfig, HEARTBEAT_MS_DEFAULT,
    INTENT_KEEP_MS_DEFAULT, LEASE_MS_DEFAULT, NbdLimits, NodeConfig, RENEW_MS_DEFAULT, Timing,
};
use super::raw::{RawConfig, RawFounder, RawListen, RawNbd, RawNode, RawTiming, User};
use super::text::from_toml;
use super::tls::{NbdTls, TlsConfig};
use crate::errors::InvalidValue;
use crate::log::levels;

/// Longest path of a unix socket that Linux takes, in bytes.
pub const UNIX_PATH_MAX: usize = 107;
/// Longest name of a node or volume, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// Parses and checks the text of a config file. `path` is the file's absolute path; relative paths in the text are
/// resolved against its directory.
///
/// # Errors
/// [`ConfigError`] for the first problem found.
pub fn parse(path: &Path, text: &str) -> Result<NodeConfig, ConfigError> {
    let raw: RawConfig = from_toml(text)
        .map_err(|InvalidValue(message)| ConfigError::Parse { path: path.to_path_buf(), message })?;
    let at = Checker { path, text };
    let base = path.parent().unwrap_or(Path::new("/"));
    let id = at.node_id("node.id", &raw.node.id)?;
    at.name("node.name", &raw.node.name)?;
    let dir = at.path_from(base, "node.dir", raw.node.dir.as_ref())?.unwrap_or_else(|| base.to_path_buf());
    let kind = *raw.node.kind.get_ref();
    let founders = if raw.cluster.is_empty() {
        vec![at.lone_founder(&raw.node, &raw.listen)?]
    } else {
        at.founders(&raw.cluster)?
    };
    let Some(me) = founders.iter().find(|f| f.id == id) else {
        return at.refuse(
            &raw.node.id,
            "node.id",
            format!("no [[cluster]] entry has id = {}; add this node to the list", id.0),
        );
    };
    if me.name != *raw.node.name.get_ref() {
        let problem =
            format!("the [[cluster]] entry with id = {} is named '{}'; use one name", id.0, me.name);
        return at.refuse(&raw.node.name, "node.name", problem);
    }
    if me.kind != kind {
        let problem =
            format!("the [[cluster]] entry with id = {} says '{}'; use one kind", id.0, me.kind.word());
        return at.refuse(&raw.node.kind, "node.kind", problem);
    }
    let socket = |given: &Option<Spanned<PathBuf>>, key: &str, name: &str| {
        let path = at.path_from(base, key, given.as_ref())?.unwrap_or_else(|| dir.join(name));
        let span = given.as_ref().map_or_else(|| raw.node.id.span(), Spanned::span);
        at.socket(&Spanned::new(span, ()), key, path)
    };
    let mut volumes = BTreeMap::new();
    for (name, paths) in &raw.volume {
        let path = |key: &str, given: &Option<Spanned<PathBuf>>| {
            at.path_from(base, &format!("volume.{name}.{key}"), given.as_ref())
        };
        let paths = ConfiguredPaths {
            data: path("data", &paths.data)?,
            meta: path("meta", &paths.meta)?,
            store: path("store", &paths.store)?,
        };
        volumes.insert(name.clone(), paths);
    }
    Ok(NodeConfig {
        file: path.to_path_buf(),
        id,
        name: raw.node.name.get_ref().clone(),
        kind,
        feature_level_max: raw.node.feature_level_max,
        sums_cache: raw.node.sums_cache.as_ref().map(|size| at.size("node.sums_cache", size)).transpose()?,
        control: at.addr("listen.control", &raw.listen.control)?,
        peer: at.addr("listen.peer", &raw.listen.peer)?,
        second: raw.listen.second.as_ref().map(|host| at.second(host, &me.control)).transpose()?,
        nbd_tcp: raw.listen.nbd_tcp.as_ref().map(|a| at.addr("listen.nbd_tcp", a)).transpose()?,
        nbd_unix: socket(&raw.listen.nbd_unix, "listen.nbd_unix", "nbd.sock")?,
        admin: socket(&raw.listen.admin, "listen.admin", "admin.sock")?,
        admin_access: raw.admin,
        http: raw.listen.http.as_ref().map(|a| at.addr("listen.http", a)).transpose()?,
        services: raw.services,
        log_levels: raw.log.levels.as_ref().map(|given| at.levels(given)).transpose()?,
        tls: at.tls(raw.tls, &raw.listen)?,
        timing: at.timing(&raw.timing)?,
        nbd: at.nbd(&raw.nbd)?,
        local_users: raw.nbd.local_users.iter().map(User::text).collect(),
        founders,
        has_list: !raw.cluster.is_empty(),
        volumes,
        dir,
    })
}

/// Checks that a name of a node or volume is allowed.
///
/// # Errors
/// A sentence that names the rule.
pub fn check_name(name: &str) -> Result<(), InvalidValue> {
    let good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty()
        || name.len() > NAME_BYTES_MAX
        || !name.chars().all(good)
        || name.starts_with(['.', '-'])
    {
        return Err(InvalidValue(format!(
            "'{name}' is not a name: 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . are allowed, not starting \
            with . or -"
        )));
    }
    Ok(())
}

struct Checker<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Checker<'_> {
    /// A size with a unit, or a number of bytes.
    fn size(&self, key: &str, given: &Spanned<toml::Value>) -> Result<u64, ConfigError> {
        let text = given.get_ref().as_str().map_or_else(|| given.get_ref().to_string(), str::to_owned);
        parse_size(&text).or_else(|why| self.refuse(given, key, why.text))
    }

    fn refuse<T, V>(&self, at: &Spanned<V>, key: &str, problem: String) -> Result<T, ConfigError> {
        let start = at.span().start.min(self.text.len());
        let line = self.text.as_bytes()[..start].iter().filter(|&&b| b == b'\n').count() + 1;
        Err(ConfigError::Value { path: self.path.to_path_buf(), line, key: key.to_string(), problem })
    }

    fn node_id(&self, key: &str, id: &Spanned<u64>) -> Result<NodeId, ConfigError> {
        match *id.get_ref() {
            0 => self.refuse(id, key, "0 is not allowed; ids start at 1".to_string()),
            n => Ok(NodeId(n)),
        }
    }

    fn name(&self, key: &str, name: &Spanned<String>) -> Result<(), ConfigError> {
        check_name(name.get_ref()).or_else(|problem| self.refuse(name, key, problem.0))
    }

    fn levels(&self, given: &Spanned<String>) -> Result<String, ConfigError> {
        levels::check(given.get_ref()).or_else(|problem| self.refuse(given, "log.levels", problem.0))?;
        Ok(given.get_ref().clone())
    }

    fn addr(&self, key: &str, addr: &Spanned<String>) -> Result<Address, ConfigError> {
        addr.get_ref().parse().or_else(|InvalidValue(problem)| self.refuse(addr, key, problem))
    }

    /// Checks the second address against `first`, at which other nodes reach the control plane.
    fn second(&self, given: &Spanned<String>, first: &Address) -> Result<String, ConfigError> {
        let refuse = |problem| self.refuse(given, "listen.second", problem);
        let second = match first.at(given.get_ref()) {
            Ok(second) => second,
            Err(InvalidValue(problem)) => return refuse(problem),
        };
        let host = second.host();
        if second == *first {
            return refuse(format!(
                "{host} is the first address; give this machine's address on another network"
            ));
        }
        if is_loopback(host) != is_loopback(first.host()) {
            return refuse(format!(
                "only one of {host} and {} can be reached by other machines",
                first.host()
            ));
        }
        Ok(if host.contains(':') { format!("[{host}]") } else { host.to_owned() })
    }

    /// Resolves a relative path against `base`. A leading `~` is refused: the home directory depends on the user who
    /// starts the node, so the node could find different data at each start. The exception is an existing directory
    /// that is literally named `~`, which the first release created for such a path.
    fn path_from(
        &self,
        base: &Path,
        key: &str,
        given: Option<&Spanned<PathBuf>>,
    ) -> Result<Option<PathBuf>, ConfigError> {
        let Some(given) = given else { return Ok(None) };
        let path = given.get_ref();
        if path.starts_with("~") && !base.join("~").is_dir() {
            let problem =
                format!("'{}': ~ is not expanded in this file; write the absolute path", path.display());
            return self.refuse(given, key, problem);
        }
        Ok(Some(base.join(path)))
    }

    fn socket<V>(&self, at: &Spanned<V>, key: &str, path: PathBuf) -> Result<PathBuf, ConfigError> {
        let len = path.as_os_str().len();
        if len > UNIX_PATH_MAX {
            let problem = format!(
                "the socket path {} has {len} bytes, Linux takes {UNIX_PATH_MAX}; choose a shorter directory",
                path.display()
            );
            return self.refuse(at, key, problem);
        }
        Ok(path)
    }

    /// The founder entry of a node without a cluster list. Other nodes reach the node at its listen addresses, or at
    /// the same ports of `advertise`.
    fn lone_founder(&self, node: &RawNode, listen: &RawListen) -> Result<FounderConfig, ConfigError> {
        let reached = |key: &str, given: &Spanned<String>| {
            let mut address = self.addr(key, given)?;
            let mut key = key;
            let mut given = given;
            if let Some(host) = &listen.advertise {
                key = "listen.advertise";
                given = host;
                address = address.at(host.get_ref()).or_else(|why| self.refuse(host, key, why.0))?;
            }
            if address.is_unspecified() {
                let problem = format!(
                    "{address} is nowhere that other nodes can connect to; give an address of this machine, set \
                     `advertise`, or add a [[cluster]] list"
                );
                return self.refuse(given, key, problem);
            }
            Ok(address)
        };
        let nbd = listen.nbd_tcp.as_ref().map(|given| reached("listen.nbd_tcp", given)).transpose()?;
        Ok(FounderConfig {
            id: self.node_id("node.id", &node.id)?,
            name: node.name.get_ref().clone(),
            kind: *node.kind.get_ref(),
            control: reached("listen.control", &listen.control)?,
            peer: reached("listen.peer", &listen.peer)?,
            nbd: nbd.map(|address| address.to_string()).unwrap_or_default(),
        })
    }

    fn founders(&self, raw: &[RawFounder]) -> Result<Vec<FounderConfig>, ConfigError> {
        let mut ids = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut founders = Vec::with_capacity(raw.len());
        for founder in raw {
            let id = self.node_id("cluster.id", &founder.id)?;
            self.name("cluster.name", &founder.name)?;
            let name = founder.name.get_ref().clone();
            if !ids.insert(id) {
                return self.refuse(
                    &founder.id,
                    "cluster.id",
                    format!("{} is listed twice; give each node its own id", id.0),
                );
            }
            if !names.insert(name.clone()) {
                return self.refuse(
                    &founder.name,
                    "cluster.name",
                    format!("'{name}' is listed twice; give each node its own name"),
                );
            }
            founders.push(FounderConfig {
                id,
                name,
                kind: *founder.kind.get_ref(),
                control: self.addr("cluster.control", &founder.control)?,
                peer: self.addr("cluster.peer", &founder.peer)?,
                nbd: founder.nbd.clone().unwrap_or_default(),
            });
        }
        founders.sort_by_key(|f| f.id);
        Ok(founders)
    }

    fn tls(&self, given: Option<TlsConfig>, listen: &RawListen) -> Result<TlsConfig, ConfigError> {
        let tls = given.unwrap_or_else(TlsConfig::absent);
        let nbd = if tls.nbd == NbdTls::Require { None } else { listen.nbd_tcp.as_ref() };
        let plain = [
            ("listen.nbd_tcp", nbd, "set `nbd = \"require\"`"),
            ("listen.http", listen.http.as_ref(), "use 127.0.0.1"),
        ];
        for (key, address, other_way) in plain {
            if let Some(address) = address
                && !tls.insecure
                && !is_loopback(self.addr(key, address)?.host())
            {
                let problem = format!(
                    "other machines would be served without TLS; {other_way}, or add `insecure = true` to [tls]"
                );
                return self.refuse(address, key, problem);
            }
        }
        Ok(tls)
    }

    fn nbd(&self, raw: &RawNbd) -> Result<NbdLimits, ConfigError> {
        let value = |given: &Option<Spanned<u64>>, key: &str, allowed: RangeInclusive<u64>, default: u64| {
            let Some(given) = given else { return Ok(default.min(*allowed.end())) };
            let found = *given.get_ref();
            if !allowed.contains(&found) {
                let problem = format!("{found} is not in {} to {}", allowed.start(), allowed.end());
                return self.refuse(given, key, problem);
            }
            Ok(found)
        };
        let default = ConnectionLimits::default();
        let all = value(&raw.connections_max, "nbd.connections_max", 1..=65536, default.all as u64)?;
        let key = "nbd.connections_per_client_max";
        let per_client = value(&raw.connections_per_client_max, key, 1..=all, default.per_client as u64)?;
        let key = "nbd.handshake_timeout_s";
        let default = ServerOptions::default().negotiation_timeout.as_secs();
        let handshake = value(&raw.handshake_timeout_s, key, 1..=600, default)?;
        let idle = raw.idle_timeout_s.as_ref().filter(|seconds| *seconds.get_ref() != 0);
        if let Some(given) = idle.filter(|seconds| !(10..=604_800).contains(seconds.get_ref())) {
            let problem = format!("{} is not 0 (never) or in 10 to 604800 seconds", given.get_ref());
            return self.refuse(given, "nbd.idle_timeout_s", problem);
        }
        // Both connection limits are at most 65536, so the conversion cannot fail.
        let number = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        Ok(NbdLimits {
            connections: ConnectionLimits { all: number(all), per_client: number(per_client) },
            handshake_timeout: Duration::from_secs(handshake),
            idle_timeout: idle.map(|seconds| Duration::from_secs(*seconds.get_ref())),
        })
    }

    fn timing(&self, raw: &RawTiming) -> Result<Timing, ConfigError> {
        let value = |given: &Option<Spanned<u64>>, key: &str, default: u64| match given {
            Some(ms) if !(10..=600_000).contains(ms.get_ref()) => {
                self.refuse(ms, key, format!("{} is not in 10 to 600000 milliseconds", ms.get_ref()))
            }
            Some(ms) => Ok(*ms.get_ref()),
            None => Ok(default),
        };
        let lease = value(&raw.lease_ms, "timing.lease_ms", LEASE_MS_DEFAULT)?;
        let renew = value(&raw.renew_ms, "timing.renew_ms", RENEW_MS_DEFAULT)?;
        let heartbeat = value(&raw.heartbeat_ms, "timing.heartbeat_ms", HEARTBEAT_MS_DEFAULT)?;
        let low = value(&raw.election_min_ms, "timing.election_min_ms", ELECTION_MIN_MS_DEFAULT)?;
        let high = value(&raw.election_max_ms, "timing.election_max_ms", ELECTION_MAX_MS_DEFAULT)?;
        let rules = [
            (
                (100..=60_000).contains(&lease),
                [&raw.lease_ms, &None],
                "timing.lease_ms",
                "between 100 and 60000",
            ),
            (
                renew * 2 <= lease,
                [&raw.renew_ms, &raw.lease_ms],
                "timing.renew_ms",
                "at most half of lease_ms",
            ),
            (
                heartbeat * 2 <= low,
                [&raw.heartbeat_ms, &raw.election_min_ms],
                "timing.heartbeat_ms",
                "at most half of election_min_ms",
            ),
            (
                low < high,
                [&raw.election_min_ms, &raw.election_max_ms],
                "timing.election_min_ms",
                "less than election_max_ms",
            ),
        ];
        for (holds, given, key, allowed) in rules {
            if !holds {
                let problem = format!(
                    "must be {allowed} (lease {lease}, renew {renew}, heartbeat {heartbeat}, election \
                    {low} to {high} ms)"
                );
                // Point the error at the line of `key`. If the file does not set `key`, point it at the other key of
                // the violated rule.
                return match given.into_iter().flatten().next() {
                    Some(at) => self.refuse(at, key, problem),
                    None => self.refuse(&Spanned::new(0..0, ()), key, problem),
                };
            }
        }
        Ok(Timing {
            lease: Duration::from_millis(lease),
            renew: Duration::from_millis(renew),
            heartbeat: Duration::from_millis(heartbeat),
            election: (Duration::from_millis(low), Duration::from_millis(high)),
            intent_keep: Duration::from_millis(value(
                &raw.intent_keep_ms,
                "timing.intent_keep_ms",
                INTENT_KEEP_MS_DEFAULT,
            )?),
        })
    }
}
