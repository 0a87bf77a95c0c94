//! The heartbeats of hosts. A host sends them to any node. Each node passes them on to the leader once a second, and
//! learns in return which hosts are silent. None of this is part of the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_api::hosts::{HEARTBEAT_INTERVAL, HostView, SILENT_AFTER_S};
use blkrepl_api::request::{HeardHosts, Heartbeat};
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::security::{ClientRole, Security};
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::asker::{self, RoleClient};
use blkrepl_membership::cluster::calls::payload::BeatSender;
use blkrepl_membership::cluster::calls::{self, Handler};

use super::Operations;

/// A leader that has taken no heartbeats for so long was paused, or did not lead. It cannot tell who was silent then.
const GAP_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Heartbeats(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The hosts that this node has heard, and of which the leader does not know yet.
    fresh: BTreeSet<String>,
    /// The leader's last answer: the seconds for which each silent host was silent.
    silent: BTreeMap<String, u64>,
    /// When that answer came.
    answered: Option<Instant>,
    /// On the leader: when each host was heard, and when the leader has last listened.
    heard: BTreeMap<String, Instant>,
    listened: Option<Instant>,
}

pub(super) fn hosts(state: &ClusterState) -> impl Iterator<Item = &String> {
    state.security.iter().flat_map(Security::hosts)
}

impl Heartbeats {
    pub(super) fn view(&self, state: &ClusterState) -> Vec<HostView> {
        let silent = &lock(&self.0).silent;
        hosts(state)
            .map(|name| HostView { name: name.clone(), silent_s: silent.get(name).copied() })
            .collect()
    }
}

impl Table {
    /// Takes heartbeats as the leader, and returns which of `all` hosts are silent.
    fn hear<'a>(
        &mut self,
        all: impl Iterator<Item = &'a String>,
        fresh: &BTreeSet<String>,
        now: Instant,
    ) -> BTreeMap<String, u64> {
        let mut before = std::mem::take(&mut self.heard);
        let mut unknown = now;
        if self.listened.replace(now).is_none_or(|then| now - then > GAP_MAX) {
            let since = |(name, seconds): (&String, &u64)| {
                Some((name.clone(), now.checked_sub(Duration::from_secs(*seconds))?))
            };
            before = self.silent.iter().filter_map(since).collect();
            // During a short election, the nodes keep what they hear. So that time counts.
            unknown = self.answered.filter(|then| now - *then <= GAP_MAX).unwrap_or(now);
        }
        let heard = |name: &String| {
            if fresh.contains(name) { now } else { before.get(name).copied().unwrap_or(unknown) }
        };
        self.heard = all.map(|name| (name.clone(), heard(name))).collect();
        let ages = self.heard.iter().map(|(name, then)| (name, (now - *then).as_secs()));
        ages.filter(|(_, age)| *age >= SILENT_AFTER_S).map(|(name, age)| (name.clone(), age)).collect()
    }
}

/// Takes the heartbeat of the host that asks.
pub(crate) fn beat(ops: &Operations, request: &Heartbeat) -> Result<bool, Refusal> {
    let Some(RoleClient { name, role: ClientRole::Host, from, .. }) = asker::client() else {
        return Err(Refusal::invalid(
            "only a client with the role host sends heartbeats; name its folder with --admin",
        ));
    };
    ops.senders.note(name.clone(), BeatSender(from, request.machine));
    lock(&ops.heartbeats.0).fresh.insert(name);
    Ok(ops.cluster.has_lease())
}

/// Answers the request `quiet_hosts`.
pub(crate) fn heard(ops: &Operations) -> HeardHosts {
    let has_quorum = ops.cluster.has_lease();
    let leads = ops.cluster.leads();
    let table = lock(&ops.heartbeats.0);
    let listens = leads && table.listened.is_some_and(|then| then.elapsed() <= GAP_MAX);
    let age = |then: &Instant| u64::try_from(then.elapsed().as_millis()).unwrap_or(u64::MAX);
    let mut quiet_ms = BTreeMap::new();
    if listens {
        quiet_ms.extend(table.heard.iter().map(|(name, then)| (name.clone(), age(then))));
    }
    HeardHosts { has_quorum, leads, quiet_ms }
}

/// Passes the heartbeats on, until the task is dropped.
pub(crate) async fn pass_on(ops: Arc<Operations>) {
    let cluster = &ops.cluster;
    let table = &ops.heartbeats.0;
    let mut states = cluster.control.cluster_state();
    while states.wait_for(|state| hosts(state).next().is_some()).await.is_ok() {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let Some(leader) = cluster.control.leader() else { continue };
        let hosts = std::mem::take(&mut lock(table).fresh);
        match cluster.call(leader, calls::Heartbeats { hosts: hosts.clone() }, HEARTBEAT_INTERVAL).await {
            Ok(silent) => {
                let table = &mut *lock(table);
                table.silent = silent;
                table.answered = Some(Instant::now());
            }
            Err(_) => lock(table).fresh.extend(hosts),
        }
    }
}

impl Handler<calls::Heartbeats> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Heartbeats) -> Result<BTreeMap<String, u64>, Refusal> {
        if !self.cluster.leads() {
            return Err(Refusal::failed("it does not lead"));
        }
        Ok(lock(&self.heartbeats.0).hear(hosts(&self.state()), &call.hosts, Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_election_counts_as_silence_and_a_long_one_does_not() {
        let all = ["a".to_owned()];
        let start = Instant::now();
        for (elected, silent_from) in [(2, 6), (4, 10)] {
            let mut table = Table { answered: Some(start), ..Table::default() };
            let mut hear =
                |second| table.hear(all.iter(), &BTreeSet::new(), start + Duration::from_secs(second));
            assert_eq!((elected..20).find(|second| !hear(*second).is_empty()), Some(silent_from));
        }
    }

    #[test]
    fn a_leader_counts_only_the_silence_that_it_or_its_predecessor_has_heard() {
        let all = ["a".to_owned(), "b".to_owned()];
        let start = Instant::now();
        let mut table = Table::default();
        let mut hear = |second, fresh: &[String]| {
            table.silent =
                table.hear(all.iter(), &fresh.iter().cloned().collect(), start + Duration::from_secs(second));
            Vec::from_iter(table.silent.clone())
        };
        (0..6).for_each(|second| assert_eq!(hear(second, &all[..1]), []));
        assert_eq!(hear(6, &all[..1]), [("b".into(), 6)]);
        assert_eq!(hear(60, &[]), [("b".into(), 6)]);
        assert_eq!(hear(61, &all[1..]), []);
    }
}
