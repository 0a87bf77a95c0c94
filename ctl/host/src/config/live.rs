//! The config of a running node, and which of its keys a reload may change.
//!
//! A key changes at run time only if [`LiveConfig::apply`] names it. Every other key, also one that is added later,
//! keeps the value that the node started with, and is reported as needing a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use tokio::sync::watch;
use toml::{Table, Value};

use super::NodeConfig;

/// The keys and sections that [`LiveConfig::apply`] decides about. This list only keeps them from being named twice.
const CHANGEABLE: [&str; 8] = [
    "log",
    "admin",
    "nbd.local_users",
    "nbd.connections_max",
    "nbd.connections_per_client_max",
    "nbd.handshake_timeout_s",
    "services",
    "volume",
];

/// The config that a node runs with. It dereferences to the values that apply at the moment.
///
/// Each reload that changes a value leaks one config, about a kilobyte. In return, readers hold no lock and can keep a
/// reference across an `await`.
#[derive(Debug)]
pub struct LiveConfig {
    now: watch::Sender<&'static NodeConfig>,
    /// The text of the file that the node started with.
    first_text: String,
}

/// What the node does at the moment of a reload. The keys that these activities depend on stay as they are.
#[derive(Debug, Default)]
pub struct Activities {
    /// The names of the `[volume.NAME]` sections whose replica is open.
    pub replicas: BTreeSet<String>,
    /// A service runs on the node.
    pub runs_service: bool,
    /// The cluster may give the node a service at any time, and counts on the delay of its present watchdog.
    pub takes_services: bool,
}

/// The keys in which a file differs from the config that the node ran with.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that have their new value now.
    pub applied: Vec<String>,
    /// The keys that get their new value at the next start.
    pub need_restart: Vec<String>,
}

impl Changes {
    /// Gives a key its new value, unless it `is_fixed`.
    fn take<T: PartialEq + Clone>(&mut self, key: &str, value: &mut T, new: &T, is_fixed: bool) {
        if value == new {
            return;
        }
        if is_fixed {
            return self.need_restart.push(key.into());
        }
        value.clone_from(new);
        self.applied.push(key.into());
    }
}

impl Deref for LiveConfig {
    type Target = NodeConfig;

    fn deref(&self) -> &NodeConfig {
        *self.now.borrow()
    }
}

impl LiveConfig {
    /// The config of a node that starts. `text` is the text that `config` was read from.
    pub fn new(config: NodeConfig, text: &str) -> Self {
        Self { now: watch::Sender::new(Box::leak(Box::new(config))), first_text: text.into() }
    }

    /// The text of the file that the node started with. The file may have changed since.
    pub fn first_text(&self) -> &str {
        &self.first_text
    }

    /// A receiver that is told of each reload that changes a value.
    pub fn watch(&self) -> watch::Receiver<&'static NodeConfig> {
        self.now.subscribe()
    }

    /// Takes over those values of `file` that can change at run time. `text` is the text that `file` was read from.
    pub fn apply(&self, file: &NodeConfig, text: &str, busy: &Activities) -> Changes {
        let mut next = NodeConfig::clone(self);
        let mut changes = Changes::default();
        changes.take("log.levels", &mut next.log_levels, &file.log_levels, false);
        let admin = &mut next.admin_access;
        let new = &file.admin_access;
        changes.take("admin.group", &mut admin.group, &new.group, false);
        changes.take("admin.others_may_look", &mut admin.others_may_look, &new.others_may_look, false);
        changes.take("nbd.local_users", &mut next.local_users, &file.local_users, false);
        let limits = &mut next.nbd.connections;
        let new = &file.nbd.connections;
        changes.take("nbd.connections_max", &mut limits.all, &new.all, false);
        changes.take("nbd.connections_per_client_max", &mut limits.per_client, &new.per_client, false);
        let timeout = &mut next.nbd.handshake_timeout;
        changes.take("nbd.handshake_timeout_s", timeout, &file.nbd.handshake_timeout, false);
        let is_fixed =
            next.services.is_some() && (busy.runs_service || busy.takes_services && file.services.is_some());
        changes.take("services", &mut next.services, &file.services, is_fixed);
        let names: BTreeSet<String> = next.volumes.keys().chain(file.volumes.keys()).cloned().collect();
        for name in names {
            let mut paths = next.volumes.remove(&name);
            let new = file.volumes.get(&name).cloned();
            changes.take(&format!("volume.{name}"), &mut paths, &new, busy.replicas.contains(&name));
            next.volumes.extend(paths.map(|paths| (name, paths)));
        }
        let rest =
            NodeConfig { services: file.services.clone(), volumes: file.volumes.clone(), ..next.clone() };
        if rest != *file {
            changes.need_restart.extend(self.fixed_keys(text));
        }
        if !changes.applied.is_empty() {
            self.now.send_replace(Box::leak(Box::new(next)));
        }
        changes
    }

    /// The keys that never change at run time, and that `text` has otherwise than the first file.
    fn fixed_keys(&self, text: &str) -> Vec<String> {
        let first = keys(&self.first_text);
        let now = keys(text);
        let is_below = |key: &str, name: &str| key == name || key.starts_with(&format!("{name}."));
        let all: BTreeSet<&String> = first.keys().chain(now.keys()).collect();
        let differing = all.into_iter().filter(|key| first.get(*key) != now.get(*key));
        let mut fixed: Vec<String> =
            differing.filter(|key| !CHANGEABLE.iter().any(|name| is_below(key, name))).cloned().collect();
        if fixed.is_empty() {
            // A section without keys has come or gone, as `[tls]` may.
            fixed.push("the remaining settings".into());
        }
        fixed
    }
}

/// The values of a config file, by keys such as `listen.peer`.
fn keys(text: &str) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    for (name, value) in text.parse::<Table>().unwrap_or_default() {
        match value {
            Value::Table(section) => {
                found.extend(section.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)));
            }
            value => drop(found.insert(name, value)),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const FIRST: &str =
        "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'n:1'\npeer = 'n:2'\n";

    fn read(text: &str) -> NodeConfig {
        super::super::parse(Path::new("/node.toml"), text).unwrap()
    }

    fn started(more: &str) -> LiveConfig {
        let text = format!("{FIRST}{more}");
        LiveConfig::new(read(&text), &text)
    }

    /// The keys that were applied, and those that need a restart.
    fn reload(live: &LiveConfig, more: &str, busy: &Activities) -> [String; 2] {
        let text = format!("{FIRST}{more}");
        let Changes { applied, need_restart } = live.apply(&read(&text), &text, busy);
        [applied.join(" "), need_restart.join(" ")]
    }

    #[test]
    fn a_key_that_needs_a_restart_keeps_its_value_and_is_named_until_it_is_as_before() {
        let live = started("");
        let idle = Activities::default();
        let more = "http = 'n:3'\n[nbd]\nidle_timeout_s = 10\nlocal_users = ['a']\n";
        assert_eq!(reload(&live, more, &idle), ["nbd.local_users", "listen.http nbd.idle_timeout_s"]);
        assert_eq!(*live, NodeConfig { local_users: vec!["a".into()], ..read(FIRST) });
        assert_eq!(reload(&live, more, &idle), ["", "listen.http nbd.idle_timeout_s"]);
        assert_eq!(reload(&live, "[tls]\n", &idle), ["nbd.local_users", "the remaining settings"]);
        assert_eq!(reload(&live, "[timing]\nlease_ms = 1500\n", &idle), ["", ""]);
    }

    #[test]
    fn the_section_of_an_open_replica_stays() {
        let live = started("[volume.a]\ndata = '/a'\n[volume.b]\ndata = '/b'\n");
        let busy = Activities { replicas: ["a".into(), "c".into()].into(), ..Activities::default() };
        let more = "[volume.c]\ndata = '/c'\n[volume.d]\ndata = '/d'\n";
        assert_eq!(reload(&live, more, &busy), ["volume.b volume.d", "volume.a volume.c"]);
        assert_eq!(Vec::from_iter(live.volumes.keys()), ["a", "d"]);
    }

    #[test]
    fn r28_the_watchdog_stays_while_the_cluster_counts_on_it() {
        let usual = "[services]\n";
        let other = "[services]\nwatchdog = '/dev/watchdog1'\n";
        for (first, new, runs_service, takes_services, is_applied) in [
            ("", usual, false, false, true),
            (usual, other, false, false, true),
            (usual, other, false, true, false),
            (usual, other, true, false, false),
            (usual, "", false, true, true),
            (usual, "", true, true, false),
        ] {
            let live = started(first);
            let busy = Activities { runs_service, takes_services, ..Activities::default() };
            let named = if is_applied { ["services", ""] } else { ["", "services"] };
            assert_eq!(reload(&live, new, &busy), named, "{first} to {new}, {busy:?}");
            assert_eq!(live.services, started(if is_applied { new } else { first }).services);
        }
    }
}
