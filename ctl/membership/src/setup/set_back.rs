//! Says which revocations an earlier cluster state may have undone.
//!
//! An old state does not know what came after it. But a later revocation has taken away something that the old state
//! still admits, so the list of what it admits is complete.

use std::fs::{self, Metadata};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_api::events::EventKind;
use blkrepl_api::issued::open_mirrors;
use blkrepl_api::verify::date;
use blkrepl_cluster::ClusterState;
use blkrepl_raft::{BOOT_FILE, DATABASE_FILE};
use serde::Serialize;

use crate::cluster::Cluster;
use crate::events::{EventLog, NewEvent, wall_seconds};

/// A file that a node replaces as a whole is written within this time of its creation.
const WRITING_MAX: Duration = Duration::from_secs(1);
/// How often a node with a restored state looks whether the cluster has a leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(100);

/// The rights that a cluster state gives, and that a later state may have revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Admitted {
    /// The time of the last entry of the history; `None` if there is none.
    pub since: Option<String>,
    /// The clients whose certificates are valid.
    pub clients: Vec<String>,
    /// The volumes that have grants, each with its hosts.
    pub grants: Vec<String>,
    /// The mirrors that admit a far site or a token.
    pub mirrors: Vec<String>,
    /// The nodes of the cluster.
    pub nodes: Vec<String>,
    /// The nodes that have a valid join token.
    pub tokens: Vec<String>,
    /// The fingerprint of the certificate authority; `None` without TLS.
    pub authority: Option<String>,
    /// Every user of a node's machine is served.
    pub all_local_users: bool,
}

fn last_entry(state: &ClusterState) -> Option<SystemTime> {
    let time_ms = state.history.after(0).map(|(_, entry)| entry.time_ms).max()?;
    UNIX_EPOCH.checked_add(Duration::from_millis(time_ms))
}

impl Admitted {
    /// Whom `state` admits at `now`, in seconds since 1970.
    pub fn by(state: &ClusterState, now: u64) -> Self {
        let security = state.security.as_ref().filter(|security| security.required);
        let clients =
            security.iter().flat_map(|all| all.clients.iter().filter(|(_, it)| !all.has_lapsed(it, now)));
        let granted = state.volumes.values().filter_map(|it| Some((&it.name, it.grants.as_ref()?)));
        let tokens = state.invitations.values().filter(|token| token.expires > now);
        Self {
            since: last_entry(state)
                .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
                .map(|it| date(it.as_secs())),
            clients: clients.map(|(name, _)| name.clone()).collect(),
            grants: granted.map(|(name, grants)| format!("{name} is {}", grants.words())).collect(),
            mirrors: open_mirrors(state, now),
            nodes: state.nodes.values().map(|node| node.name.clone()).collect(),
            tokens: tokens.map(|token| token.name.clone()).collect(),
            authority: security.map(|security| security.authority.to_string()),
            all_local_users: security.is_none_or(|security| !security.checks_local_users),
        }
    }

    /// A first line that warns, and a line for each kind of right with the commands that revoke it.
    pub fn lines(&self) -> Vec<String> {
        let since = self.since.as_deref().unwrap_or("this node last ran");
        let mut lines = vec![format!(
            "Revocations since {since} may be undone. Repeat those that concern the following:"
        )];
        let others: &[String] = if self.nodes.len() > 1 { &self.nodes } else { &[] };
        for (what, names, commands) in [
            (
                "clients",
                &self.clients[..],
                "`client remove`, `client add --replace`, `volume set --allow` or `--owner`",
            ),
            ("grants", &self.grants, "`volume grant`"),
            ("mirrors", &self.mirrors, "`mirror delete`, `mirror token --replace`"),
            ("nodes", others, "`node remove`, `node rejoin`"),
            ("join tokens", &self.tokens, "`node revoke`"),
        ] {
            if !names.is_empty() {
                lines.push(format!("{what}: {} ({commands})", names.join(", ")));
            }
        }
        lines.push(match &self.authority {
            Some(key) => {
                format!("the authority {key:.16}, whose key former nodes may have (`secure --rotate`)")
            }
            None => "connections without TLS (`secure`)".into(),
        });
        if self.all_local_users {
            lines.push("every user of a node's machine (`secure --local-users`)".into());
        }
        lines.push("volumes without grants, and the users that node.toml permits".into());
        lines
    }
}

/// The times of a stopped node's files, as far as its file system keeps them.
pub struct FileTimes {
    database_created: Option<SystemTime>,
    /// When the file that each start replaces was created, and when it was last written.
    boot: Option<(SystemTime, SystemTime)>,
}

impl FileTimes {
    /// Call this before the control plane starts.
    pub fn of(dir: &Path) -> Self {
        let both = |found: Metadata| found.created().ok().zip(found.modified().ok());
        Self {
            database_created: fs::metadata(dir.join(DATABASE_FILE)).and_then(|found| found.created()).ok(),
            boot: fs::metadata(dir.join(BOOT_FILE)).ok().and_then(both),
        }
    }

    /// True if another program has put the files there. An image of the whole file system leaves no such trace.
    fn are_restored(&self, last_entry: SystemTime) -> bool {
        let is_overwritten = |(created, written)| !(created..=created + WRITING_MAX).contains(&written);
        self.database_created.is_some_and(|created| created > last_entry)
            || self.boot.is_some_and(is_overwritten)
    }
}

/// Records an event if the cluster goes on from `state`, with which this node has started, and that state was restored.
/// If another node leads, this one gets the cluster's state from it, or that node tells.
pub async fn tell_if_restored(
    cluster: Arc<Cluster>,
    events: Arc<EventLog>,
    files: FileTimes,
    state: Arc<ClusterState>,
) {
    if !last_entry(&state).is_some_and(|time| files.are_restored(time)) {
        return;
    }
    while !cluster.has_lease() {
        tokio::time::sleep(LEADER_INTERVAL).await;
    }
    if cluster.leads() {
        let lines = Admitted::by(&state, wall_seconds()).lines();
        let text = format!(
            "the cluster goes on from files of {} that were restored or copied. {} {}",
            cluster.config.name,
            lines[0],
            lines[1..].join("; ")
        );
        events.record(None, NewEvent::new(EventKind::StateRestored, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_count_as_restored_if_they_are_newer_than_their_content_or_were_overwritten() {
        let at = |second| UNIX_EPOCH + Duration::from_secs(second);
        let are_restored = |database, created, written| {
            FileTimes { database_created: Some(at(database)), boot: Some((at(created), at(written))) }
                .are_restored(at(50))
        };
        assert!(!are_restored(10, 40, 40));
        assert!(!are_restored(10, 60, 60), "a start without a quorum leaves no entry");
        assert!(are_restored(60, 60, 60), "copied");
        assert!(are_restored(10, 55, 60), "overwritten");
        assert!(are_restored(10, 55, 40), "overwritten, with the old time");
        assert!(!FileTimes { database_created: None, boot: None }.are_restored(at(50)));
    }
}
