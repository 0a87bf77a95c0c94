//! The description of a service, and the checks of it that need no cluster state.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::{Component, Path};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::hooks::SnapshotHooks;
use super::ocf::OcfAgent;
use crate::refused::{Mistake, Refused};
use crate::state::TIMEOUT_MAX;
use crate::{Level, Via, codec};

/// Longest description, in bytes of JSON.
pub(crate) const SPEC_BYTES_MAX: usize = 4096;
/// Highest value that `restarts` can be set to.
pub(crate) const RESTARTS_MAX: u32 = 30;
/// Shortest timeout or check interval that can be set, in milliseconds.
const TIME_MIN_MS: u64 = 100;
/// The systemd unit types that a service may start and stop.
const UNIT_KINDS: [&str; 6] = ["service", "socket", "mount", "automount", "timer", "path"];

/// The description of a service. docs/how-to/services.md explains each key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceSpec {
    /// Its volumes.
    pub volumes: Vec<VolumeUse>,
    /// True: the volumes are mapped as block devices. False: they are offered as NBD sockets.
    pub map: bool,
    /// The driver of those block devices.
    #[serde(skip_serializing_if = "Via::is_nbd")]
    pub via: Via,
    /// The user who may open the volumes' NBD sockets, if `map` is false.
    pub socket_owner: Option<String>,
    /// IP addresses that move with the service.
    pub addresses: Vec<ServiceAddress>,
    /// The network interface for the addresses; `None`: chosen by the routing table.
    pub interface: Option<String>,
    /// A libvirt domain.
    pub domain: Option<String>,
    /// The libvirt URI of the target of a live migration, in which `{node}` stands for the target node's name.
    pub migrate: Option<String>,
    /// What is started, in order.
    pub start: Vec<Step>,
    /// Shell commands that run before the steps of `start` are stopped.
    pub stop: Vec<String>,
    /// The health check, which runs in addition to watching the steps of `start`.
    pub check: HealthCheck,
    /// Timeout for the start.
    pub start_timeout_ms: u64,
    /// Timeout for the stop, after which the stop is forced.
    pub stop_timeout_ms: u64,
    /// Maximum number of restarts on one node within an hour.
    pub restarts: u32,
    /// Names of the nodes that may run the service; an empty list allows all nodes.
    pub nodes: Vec<String>,
    /// Services that must be up before this service starts.
    pub after: Vec<String>,
    /// Services that run on the same node.
    pub with: Vec<String>,
    /// The service runs on all its nodes at once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub every_node: bool,
    /// What happens around a snapshot with `--freeze`.
    #[serde(skip_serializing_if = "SnapshotHooks::is_unused")]
    pub snapshot: SnapshotHooks,
}

impl Default for ServiceSpec {
    fn default() -> Self {
        Self {
            volumes: Vec::new(),
            map: true,
            via: Via::Nbd,
            socket_owner: None,
            addresses: Vec::new(),
            interface: None,
            domain: None,
            migrate: None,
            start: Vec::new(),
            stop: Vec::new(),
            check: HealthCheck::default(),
            start_timeout_ms: 600_000,
            stop_timeout_ms: 90_000,
            restarts: 3,
            nodes: Vec::new(),
            after: Vec::new(),
            with: Vec::new(),
            every_node: false,
            snapshot: SnapshotHooks::default(),
        }
    }
}

/// A volume of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeUse {
    /// Its name.
    pub name: String,
    /// Where its file system is mounted.
    pub mount: Option<String>,
    /// Options of `mount`.
    pub options: Option<String>,
}

/// How often, and how, a service is checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct HealthCheck {
    /// The probe that each check runs.
    pub probe: Option<Probe>,
    /// Pause between two checks.
    pub every_ms: u64,
    /// Timeout for one check.
    pub timeout_ms: u64,
    /// Number of consecutive failed checks that count as a failure of the service.
    pub tries: u32,
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self { probe: None, every_ms: 5000, timeout_ms: 3000, tries: 2 }
    }
}

/// The test that a check performs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Probe {
    /// A shell command exits with 0.
    Exec(String),
    /// `HOST:PORT` accepts a connection.
    Tcp(String),
    /// The check passes if a request to this URL returns an HTTP status below 400.
    Http(String),
    /// A systemd unit is active.
    Unit(String),
}

/// One entry of a service's `start` list: a systemd unit, a shell command or a resource agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub enum Step {
    /// A unit of systemd.
    Unit(String),
    /// A shell command that exits when its work is done, and may leave background processes running.
    Exec(String),
    /// A shell command that keeps running.
    Daemon(String),
    /// An OCF resource agent.
    Ocf(OcfAgent),
}

impl FromStr for Step {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        match text.trim().split_once(':').map(|(kind, command)| (kind, command.trim())) {
            Some(("exec" | "daemon", "")) => {
                Err(Refused::Invalid(format!("{text:?} has no command after the colon")))
            }
            Some(("exec", command)) => Ok(Self::Exec(command.into())),
            Some(("daemon", command)) => Ok(Self::Daemon(command.into())),
            // A unit's name may begin with `ocf:`, too. It is then written with its type, such as `.service`.
            Some(("ocf", _)) if !unit_name(text.trim()).is_ok_and(|unit| unit == text.trim()) => {
                text.parse().map(Self::Ocf)
            }
            _ => unit_name(text.trim()).map(Self::Unit).map_err(|why| {
                Refused::Invalid(format!(
                    "{why}; a command begins with exec: if it ends, with daemon: if it stays"
                ))
            }),
        }
    }
}

/// Validates a systemd unit name. Like `systemctl`, appends `.service` to a name without a unit type.
fn unit_name(text: &str) -> Result<String, Refused> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c);
    if text.is_empty() || text.starts_with('-') || !text.chars().all(allowed) {
        return Err(Refused::Invalid(format!("{text:?} is not the name of a systemd unit")));
    }
    match text.rsplit_once('.') {
        Some((_, "target")) => {
            Err(Refused::Invalid(format!("stopping {text} would end no program, so name its units")))
        }
        Some((_, kind)) if UNIT_KINDS.contains(&kind) => Ok(text.into()),
        _ => Ok(format!("{text}.service")),
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unit(unit) => f.write_str(unit),
            Self::Exec(command) => write!(f, "exec:{command}"),
            Self::Daemon(command) => write!(f, "daemon:{command}"),
            Self::Ocf(agent) => agent.fmt(f),
        }
    }
}

/// An IP address with the length of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct ServiceAddress {
    /// The address.
    pub ip: IpAddr,
    /// Bits of its prefix.
    pub prefix: u8,
}

impl FromStr for ServiceAddress {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        let wrong = || {
            Refused::Invalid(format!(
                "{text:?} is not the address of a host, such as 10.0.0.100/24 or fd00::100/64"
            ))
        };
        let mut parts = text.trim().splitn(2, '/');
        let ip: IpAddr = parts.next().and_then(|ip| ip.parse().ok()).ok_or_else(wrong)?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = parts.next().map_or(Ok(bits), str::parse).map_err(|_| wrong())?;
        let fits = (1..=bits).contains(&prefix) && !ip.is_unspecified() && !ip.is_multicast();
        fits.then_some(Self { ip, prefix }).ok_or_else(wrong)
    }
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

/// Makes serde read and write these types as strings, in the syntax of a service's description.
macro_rules! as_text {
    ($($name:ty),+) => {$(
        impl TryFrom<String> for $name {
            type Error = Refused;

            fn try_from(text: String) -> Result<Self, Refused> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )+};
}
as_text!(Step, ServiceAddress);

impl ServiceSpec {
    /// Checks what can be checked without the cluster.
    ///
    /// # Errors
    /// The first thing that is wrong, and what is allowed.
    pub fn validate(&self) -> Result<(), Mistake> {
        if !codec::named_len(self).is_ok_and(|len| len <= SPEC_BYTES_MAX) {
            let why =
                format!("the description has over {SPEC_BYTES_MAX} bytes; put long commands into scripts");
            return Err(Mistake::new(&[], why));
        }
        self.check_conflicts()?;
        if self.restarts > RESTARTS_MAX {
            return Err(Mistake::new(&["restarts"], format!("`restarts` is at most {RESTARTS_MAX}")));
        }
        let times = [
            (&["check"], "check.every", self.check.every_ms),
            (&["check"], "check.timeout", self.check.timeout_ms),
            (&["start_timeout"], "start_timeout", self.start_timeout_ms),
            (&["stop_timeout"], "stop_timeout", self.stop_timeout_ms),
        ];
        for (keys, name, ms) in times {
            if !(TIME_MIN_MS..=TIMEOUT_MAX.as_secs() * 1000).contains(&ms) {
                return Err(Mistake::new(keys, format!("`{name}` must lie between {TIME_MIN_MS}ms and 24h")));
            }
        }
        let names = [
            (&["domain"], &self.domain),
            (&["interface"], &self.interface),
            (&["socket_owner"], &self.socket_owner),
        ];
        for (keys @ [key], name) in names {
            let is_odd = |name: &&String| {
                name.is_empty()
                    || name.starts_with('-')
                    || name.contains(|c: char| c == '/' || c.is_control())
            };
            if let Some(name) = name.as_ref().filter(is_odd) {
                return Err(Mistake::new(keys, format!("`{key}`: {name:?} is no name")));
            }
        }
        self.volumes.iter().try_for_each(VolumeUse::validate)?;
        self.snapshot.validate()?;
        self.check.probe.iter().try_for_each(Probe::validate)?;
        let mut seen = BTreeSet::new();
        let twice = self.resources().find(|resource| !seen.insert(resource.clone()));
        twice.map_or(Ok(()), |resource| Err(Mistake::new(&[], format!("{resource} is named twice"))))
    }

    /// Refuses a key that excludes another key, or that lacks the key which it needs.
    fn check_conflicts(&self) -> Result<(), Mistake> {
        let mounts = self.volumes.iter().any(|volume| volume.mount.is_some());
        let stays = mounts || !self.addresses.is_empty() || !self.start.is_empty();
        let is_single = !self.volumes.is_empty() || !self.addresses.is_empty() || self.domain.is_some();
        let conflicts: &[(bool, &[&str], &str)] = &[
            (
                self.every_node && is_single,
                &["volume", "volumes", "address", "addresses", "domain"],
                "a `volume`, `address` or `domain` is on one node at a time; leave it out, or `every_node`",
            ),
            (
                self.every_node && !self.with.is_empty(),
                &["with"],
                "a service on every node does not move with others; leave out `with`, or `every_node`",
            ),
            (self.every_node && self.start.is_empty(), &["every_node"], "`every_node` needs a `start`"),
            (
                !stays && self.volumes.is_empty() && self.domain.is_none(),
                &[],
                "name a `volume`, `address`, `domain` or `start`",
            ),
            (mounts && !self.map, &["mount", "map"], "`mount` needs a device; leave `map = false` out"),
            (!self.via.is_nbd() && !self.map, &["via"], "`via` needs a device; leave `map = false` out"),
            (
                self.socket_owner.is_some() && self.map,
                &["socket_owner"],
                "`socket_owner` needs `map = false`",
            ),
            (
                self.interface.is_some() && self.addresses.is_empty(),
                &["interface"],
                "`interface` needs an `address`",
            ),
            (self.migrate.is_some() && self.domain.is_none(), &["migrate"], "`migrate` needs a `domain`"),
            (
                self.migrate.is_some() && (stays || !self.stop.is_empty() || !self.with.is_empty()),
                &["migrate"],
                "only the domain migrates; leave out `migrate`, or `mount`, `address`, `start`, `stop` and `with`",
            ),
            // A migration needs a volume. If the target's run has already ended, only the missing disk keeps the guest
            // from starting on that node.
            (self.migrate.is_some() && self.volumes.is_empty(), &["migrate"], "`migrate` needs a `volume`"),
            (
                !self.snapshot.is_unused() && self.volumes.is_empty(),
                &["snapshot"],
                "`snapshot` needs a `volume`",
            ),
            (self.check.tries == 0, &["check"], "`check.tries` is at least 1"),
        ];
        let conflict = conflicts.iter().find(|(holds, ..)| *holds);
        conflict.map_or(Ok(()), |(_, keys, why)| Err(Mistake::new(keys, why)))
    }

    /// True if the description has a part that nodes below [`Level::HEALTH`] do not know.
    #[must_use]
    pub fn needs_health_level(&self) -> bool {
        self.every_node || self.start.iter().any(|step| matches!(step, Step::Ocf(_)))
    }

    /// The feature levels that parts of the description need, each with what an earlier release cannot do. A node of
    /// such a release would drop the part, or take it for something else.
    pub fn needed_levels(&self) -> impl Iterator<Item = (Level, &'static str)> {
        let parts = [
            (self.needs_health_level(), Level::HEALTH, "run OCF agents, or a service on every node"),
            (!self.snapshot.is_unused(), Level::SNAPSHOTS, "run commands around a snapshot"),
            (!self.via.is_nbd(), Level::FLEET, "map the volumes of a service via ublk"),
        ];
        parts.into_iter().filter(|(is_used, ..)| *is_used).map(|(_, level, what)| (level, what))
    }

    /// The resources that the service needs exclusively, each as text such as "volume db".
    pub fn resources(&self) -> impl Iterator<Item = String> {
        let volumes = self.volumes.iter().map(|volume| format!("volume {}", volume.name));
        let mounts = self.volumes.iter().filter_map(|volume| volume.mount.as_ref());
        volumes
            .chain(mounts.map(|at| format!("mount point {}", at.trim_end_matches('/'))))
            .chain(self.addresses.iter().map(|address| format!("address {}", address.ip)))
            .chain(self.domain.iter().map(|domain| format!("domain {domain}")))
            .chain(self.units().map(|unit| format!("unit {unit}")))
    }

    /// The systemd units among the steps of `start`.
    pub fn units(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.start.iter().filter_map(|step| match step {
            Step::Unit(unit) => Some(unit.as_str()),
            Step::Exec(_) | Step::Daemon(_) | Step::Ocf(_) => None,
        })
    }
}

impl VolumeUse {
    fn validate(&self) -> Result<(), Mistake> {
        let Some(at) = self.mount.as_deref().map(Path::new) else {
            let lacks_mount = |_| Err(Mistake::new(&["options", "volumes"], "`options` needs a `mount`"));
            return self.options.as_ref().map_or(Ok(()), lacks_mount);
        };
        if !at.is_absolute() || at.parent().is_none() || at.components().any(|c| c == Component::ParentDir) {
            let why = format!("`mount`: {at:?} is not a whole path below /, such as /srv/db");
            return Err(Mistake::new(&["mount", "volumes"], why));
        }
        Ok(())
    }
}

impl Probe {
    fn validate(&self) -> Result<(), Mistake> {
        let has_port = |text: &str| {
            text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let why = match self {
            Self::Exec(command) if command.trim().is_empty() => "`check.exec` has no command".into(),
            Self::Tcp(at) if !has_port(at) => format!("`check.tcp`: {at:?} is not HOST:PORT"),
            Self::Http(url) if !url.starts_with("http://") && !url.starts_with("https://") => {
                format!("`check.http`: {url:?} does not begin with http:// or https://")
            }
            Self::Unit(unit) if let Err(why) = unit_name(unit) => why.to_string(),
            _ => return Ok(()),
        };
        Err(Mistake::new(&["check"], why))
    }
}
