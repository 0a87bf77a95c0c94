//! Closes the open connections of a client that has lost its right.
//!
//! Each change of the cluster state does that through [`Attachments::follow_all`]. This module adds what changes no
//! state, the time and `node.toml`, and lets a command wait for the closing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::ClusterState;
use blkrepl_core::types::{Fingerprint, LogIndex, VolumeId};
use blkrepl_membership::access::NAMES_TIMEOUT;
use blkrepl_membership::events::wall_seconds;
use blkrepl_membership::peers::tls::Trust;
use blkrepl_nbd::Admission;
use tokio::time::{Instant, sleep};

use super::connected::Connected;
use super::grants::CLOSED_INTERVAL;
use super::{Attachments, Ticket};
use crate::exports::local_users::{LocalClient, LocalUsers};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Ticket {
    /// The admission, which lasts only while `user` is permitted, if there is one.
    pub(crate) fn for_user(self, user: Option<Arc<LocalClient>>) -> Box<dyn Admission> {
        if let Some(user) = user {
            self.attachments.of(self.volume, |connected| connected.set_user(self.key, user));
        }
        Box::new(self)
    }
}

/// Waits until the reactors have closed the writers' connections that the log entry `index` forbids. False if that
/// takes longer than `limit`.
pub async fn enforce(attachments: &Attachments, index: LogIndex, limit: Duration) -> bool {
    let give_up = Instant::now() + limit;
    if !attachments.cluster.applied(index, limit).await {
        return false;
    }
    attachments.follow_all(&attachments.cluster.state(), &BTreeSet::new());
    while attachments.lock().values().any(Connected::is_closing_writers) {
        if Instant::now() >= give_up {
            return false;
        }
        sleep(CLOSED_INTERVAL).await;
    }
    true
}

fn expired_keys(state: &ClusterState) -> BTreeSet<Fingerprint> {
    let now = wall_seconds();
    let clients = state.security.iter().flat_map(|security| security.clients.values());
    clients.filter(|client| client.has_expired(now)).map(|client| client.key).collect()
}

/// The clients whose certificate has expired, and that still have a connection here.
pub fn expired_clients(attachments: &Attachments) -> BTreeSet<String> {
    let expired = expired_keys(&attachments.cluster.state());
    let volumes = attachments.lock();
    let all = volumes.values().flat_map(Connected::all);
    all.filter(|c| c.needs.is_some_and(|(key, _)| expired.contains(&key))).map(|c| c.client.clone()).collect()
}

/// Judges all connections again whenever a certificate has expired.
pub(crate) async fn follow_expiries(attachments: &Attachments) {
    let mut before = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let state = attachments.cluster.state();
        let expired = expired_keys(&state);
        if !expired.is_subset(&before) {
            attachments.follow_all(&state, &BTreeSet::new());
        }
        before = expired;
    }
}

/// Checks the user of each local connection again whenever the rules have changed.
pub(crate) async fn follow_local_users(attachments: &Attachments, users: &LocalUsers, trust: &Trust) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if !trust.checks_local_users() {
            continue;
        }
        for (volume, user) in due_users(attachments, users) {
            let begun = Instant::now();
            let Err(why) = users.check(&user).await else { continue };
            // A name service that does not answer must not cost a permitted user its connection.
            if begun.elapsed() >= NAMES_TIMEOUT {
                break;
            }
            trust.refusals.note("local_user", format_args!("NBD client on this machine: {why}"));
            let is_own = |other: &Arc<LocalClient>| Arc::ptr_eq(other, &user);
            let keys =
                attachments.of(volume, |connected| connected.revoke(|c| c.user.as_ref().is_some_and(is_own)));
            if let Some(handle) = attachments.volumes.handle(volume) {
                handle.end_clients(keys);
            }
        }
    }
}

fn due_users(attachments: &Attachments, users: &LocalUsers) -> Vec<(VolumeId, Arc<LocalClient>)> {
    let mut due = Vec::new();
    for (volume, connected) in attachments.lock().iter() {
        let local = connected.all().filter_map(|c| c.user.as_ref());
        due.extend(local.filter(|user| users.is_due(user)).map(|user| (*volume, Arc::clone(user))));
    }
    due
}
