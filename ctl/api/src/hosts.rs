//! The clients with the role `host`, as part of a status.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::span;

/// The time between two heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A host is silent after so many seconds without a heartbeat. That leaves it time to find another node.
pub const SILENT_AFTER_S: u64 = 6;
/// The most silent hosts that a text names.
const NAMED_MAX: usize = 8;

/// A host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HostView {
    /// Its name.
    pub name: String,
    /// It has sent no heartbeat for at least so many seconds; `null` if it is not known to be silent.
    pub silent_s: Option<u64>,
}

/// Such as "12 hosts, 1 silent"; `None` without hosts.
pub fn count(hosts: &[HostView]) -> Option<String> {
    let all = hosts.len();
    let silent = hosts.iter().filter(|host| host.silent_s.is_some()).count();
    (all > 0).then(|| format!("{all} host{}, {silent} silent", if all == 1 { "" } else { "s" }))
}

/// As [`count`], with the names of those that have fallen silent last.
pub fn line(hosts: &[HostView]) -> Option<String> {
    let mut silent = Vec::from_iter(hosts.iter().filter_map(|host| Some((host.silent_s?, &host.name))));
    silent.sort_unstable();
    let mut text = count(hosts)?;
    for (at, (seconds, name)) in silent.iter().take(NAMED_MAX).enumerate() {
        text += &format!("{} {name} for {}", if at == 0 { ':' } else { ',' }, span(*seconds));
    }
    text.extend((silent.len() > NAMED_MAX).then_some("; `blkrepl status --json` lists all"));
    Some(text)
}
