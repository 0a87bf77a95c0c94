//! Notices a host whose heartbeats come from two machines, because both have its certificate.
//!
//! One sender has one connection at a time, also when it restarts, gets another address or changes its path. So only
//! connections that carry heartbeats side by side count. The leader compares them, since they may end at two nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_api::hosts::HEARTBEAT_INTERVAL;
use blkrepl_api::security::SharedCertificate;
use blkrepl_cluster::ClusterState;
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::calls::payload::{BeatSender, SendersByHost, SharedHosts};
use blkrepl_membership::cluster::calls::{self, Handler};

use super::Operations;
use super::hosts::hosts;

/// A sender that is not heard for longer begins again.
const GAP_MAX: Duration = Duration::from_secs(3);
/// For how long two senders must be heard side by side. A late heartbeat adds at most [`GAP_MAX`] to a sender's time.
const OVERLAP_MIN: Duration = Duration::from_secs(5);
/// How long the verdict outlasts its evidence. A new leader has its own evidence by then.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most senders of one host that are kept.
const SENDERS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Senders(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The senders that this node has heard, and of which the leader does not know yet.
    fresh: SendersByHost,
    /// The leader's last answer.
    shared: SharedHosts,
    /// On the leader: when it has last listened.
    listened: Option<Instant>,
    /// On the leader: the present senders of each host.
    heard: BTreeMap<String, BTreeMap<BeatSender, Heard>>,
    /// On the leader: the addresses of each shared host, and when that was last evident.
    verdicts: BTreeMap<String, (BTreeSet<IpAddr>, Instant)>,
}

/// The time in which a sender was heard without a gap.
#[derive(Clone, Copy)]
struct Heard {
    first: Instant,
    last: Instant,
}

impl Heard {
    fn overlap(self, other: Self) -> Duration {
        self.last.min(other.last).saturating_duration_since(self.first.max(other.first))
    }
}

fn are_two_machines(
    BeatSender(from, machine): BeatSender,
    BeatSender(other_from, other): BeatSender,
) -> bool {
    machine.zip(other).map_or(from.ip() != other_from.ip(), |(machine, other)| machine != other)
}

/// The addresses of those senders that were heard side by side with one on another machine.
fn side_by_side(senders: &BTreeMap<BeatSender, Heard>) -> BTreeSet<IpAddr> {
    let has_twin = |(sender, heard): &(&BeatSender, &Heard)| {
        senders
            .iter()
            .any(|(other, its)| are_two_machines(**sender, *other) && heard.overlap(*its) >= OVERLAP_MIN)
    };
    senders.iter().filter(has_twin).map(|(sender, _)| sender.0.ip().to_canonical()).collect()
}

impl Table {
    /// Takes senders as the leader, and returns the hosts that have them on several machines.
    fn hear(&mut self, fresh: SendersByHost, now: Instant) -> SharedHosts {
        if self.listened.replace(now).is_none_or(|then| now - then > GAP_MAX) {
            self.verdicts =
                self.shared.iter().map(|(host, from)| (host.clone(), (from.clone(), now))).collect();
        }
        self.heard.retain(|_, senders| {
            senders.retain(|_, heard| now - heard.last <= GAP_MAX);
            !senders.is_empty()
        });
        for (host, fresh) in fresh {
            let senders = self.heard.entry(host.clone()).or_default();
            for sender in fresh {
                if senders.len() < SENDERS_MAX || senders.contains_key(&sender) {
                    senders.entry(sender).or_insert(Heard { first: now, last: now }).last = now;
                }
            }
            let addresses = side_by_side(senders);
            if !addresses.is_empty() {
                self.verdicts.insert(host, (addresses, now));
            }
        }
        self.verdicts.retain(|_, (_, evident)| now - *evident < VERDICT_TIMEOUT);
        self.verdicts.iter().map(|(host, (addresses, _))| (host.clone(), addresses.clone())).collect()
    }
}

impl Senders {
    /// Notes a heartbeat that has come to this node.
    pub(super) fn note(&self, host: String, sender: BeatSender) {
        let mut table = lock(&self.0);
        let senders = table.fresh.entry(host).or_default();
        if senders.len() < SENDERS_MAX {
            senders.insert(sender);
        }
    }

    pub(super) fn view(&self, state: &ClusterState) -> Vec<SharedCertificate> {
        let view = |(host, addresses): (&String, &BTreeSet<IpAddr>)| SharedCertificate {
            client: host.clone(),
            addresses: addresses.iter().map(IpAddr::to_string).collect(),
            volume: None,
            is_certain: true,
        };
        lock(&self.0).shared.iter().filter(|(host, _)| hosts(state).any(|it| it == *host)).map(view).collect()
    }
}

/// Tells the leader of the senders every second, until the task is dropped. After a failure they are not told again,
/// because they would seem to last.
pub(crate) async fn pass_on(ops: Arc<Operations>) {
    let table = &ops.senders.0;
    let mut states = ops.cluster.control.cluster_state();
    while states.wait_for(|state| hosts(state).next().is_some()).await.is_ok() {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let hosts = std::mem::take(&mut lock(table).fresh);
        let Some(leader) = ops.cluster.control.leader() else { continue };
        if let Ok(shared) = ops.cluster.call(leader, calls::BeatSenders { hosts }, HEARTBEAT_INTERVAL).await {
            lock(table).shared = shared;
        }
    }
}

impl Handler<calls::BeatSenders> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::BeatSenders) -> Result<SharedHosts, Refusal> {
        if !self.cluster.leads() {
            return Err(Refusal::failed("it does not lead"));
        }
        Ok(lock(&self.senders.0).hear(call.hosts, Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn sender(address: u8, port: u16, machine: Option<u32>) -> BeatSender {
        BeatSender(([10, 0, 0, address], port).into(), machine)
    }

    /// The seconds of a minute in which a host with these senders counts as shared.
    fn alarms(mut table: Table, senders: &[(BeatSender, Range<u64>)]) -> Vec<u64> {
        let start = Instant::now();
        let mut is_shared = |second: &u64| {
            let fresh = senders.iter().filter(|(_, time)| time.contains(second)).map(|(sender, _)| *sender);
            let fresh = BTreeSet::from_iter(fresh);
            let hosts = if fresh.is_empty() { [].into() } else { [("web".into(), fresh)].into() };
            !table.hear(hosts, start + Duration::from_secs(*second)).is_empty()
        };
        (0..60).filter(|second| is_shared(second)).collect()
    }

    #[test]
    fn two_machines_are_noticed_after_five_seconds_side_by_side() {
        for (first, second) in [
            (sender(7, 1, Some(1)), sender(8, 1, Some(2))),
            // Behind one router.
            (sender(7, 1, Some(1)), sender(7, 2, Some(2))),
            // With an earlier release.
            (sender(7, 1, None), sender(8, 1, Some(2))),
        ] {
            assert_eq!(alarms(Table::default(), &[(first, 0..60), (second, 10..30)]), Vec::from_iter(15..42));
        }
    }

    #[test]
    fn one_machine_may_restart_change_its_address_or_use_two_paths() {
        let flapping = (0..30).map(|at| (sender(7 + at as u8 % 2, at as u16, None), 2 * at..2 * at + 3));
        for senders in [
            // Its last heartbeats before the restart are passed on late.
            vec![(sender(7, 1, Some(1)), 0..24), (sender(8, 1, Some(2)), 20..60)],
            vec![(sender(7, 1, Some(1)), 0..60), (sender(8, 1, Some(1)), 0..60)],
            vec![(sender(7, 1, None), 0..60), (sender(7, 2, None), 0..60)],
            flapping.collect(),
        ] {
            assert_eq!(alarms(Table::default(), &senders), [0; 0], "{senders:?}");
        }
    }

    #[test]
    fn a_new_leader_keeps_the_verdict_until_it_has_its_own() {
        let told = || Table { shared: [("web".into(), [].into())].into(), ..Table::default() };
        let both = [(sender(7, 1, Some(1)), 0..60), (sender(8, 1, Some(2)), 0..60)];
        assert_eq!(alarms(told(), &both), Vec::from_iter(0..60));
        assert_eq!(alarms(told(), &both[..1]), Vec::from_iter(0..10));
    }
}
