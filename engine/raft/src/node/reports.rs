//! The reports on replicas that travel with lease renewals.
//!
//! From `Level::MANY_VOLUMES` on, a renewal carries only the reports that were set or removed since the last renewal
//! that the same leader has granted. Renewals and grants may get lost, so the leader may have any renewal from that one
//! on. It grants nothing unless it has: a grant rests on all reports as the node had them when it asked [R1].

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::SharedMap;
use blkrepl_cluster::failover::{NodeReport, Reports, VolumeReport};
use blkrepl_cluster::lease::LeaseTable;
use blkrepl_cluster::state::{ClusterState, VOLUMES_MAX, VolumeRecord};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Health, Member, NodeId, VolumeId};

use crate::rpc::{Changes, HEALTH_TEXT_MAX, Renewal};

/// Maximum number of reports of one node. The replicas of deleted volumes report until they have stopped.
pub(super) const REPORTS_MAX: usize = 2 * VOLUMES_MAX;

/// A node's reports on its own replicas.
#[derive(Default)]
pub(super) struct OwnReports {
    all: BTreeMap<VolumeId, VolumeReport>,
    /// The reports that were set or removed since the last granted renewal, each with whether it has been sent since.
    touched: BTreeMap<VolumeId, bool>,
    /// The leader that granted that renewal, and its nonce.
    granted: Option<(NodeId, u64)>,
}

impl OwnReports {
    /// Sets a report. True if it is the first, or changes between healthy and unhealthy.
    pub(super) fn set(&mut self, volume: VolumeId, new: VolumeReport) -> bool {
        let old = self.all.get(&volume);
        if old == Some(&new) {
            return false;
        }
        if old.is_none() && self.all.len() >= REPORTS_MAX {
            tracing::warn!(%volume, "more replicas report than a cluster has volumes; this one is left out");
            return false;
        }
        let is_urgent = old.map(|old| old.health == Health::Healthy) != Some(new.health == Health::Healthy);
        self.all.insert(volume, new);
        self.touched.insert(volume, false);
        is_urgent
    }

    pub(super) fn remove(&mut self, volume: VolumeId) {
        if self.all.remove(&volume).is_some() {
            self.touched.insert(volume, false);
        }
    }

    /// The next renewal for `leader`. It has only the changes if it comes with [`Changes`].
    pub(super) fn renewal(
        &mut self,
        leader: NodeId,
        member: Member,
        nonce: u64,
    ) -> (Renewal, Option<Changes>) {
        self.touched.values_mut().for_each(|is_sent| *is_sent = true);
        let item = |(id, said): (&VolumeId, &VolumeReport)| (*id, said.health.clone(), said.report);
        let Some((_, since)) = self.granted.filter(|(by, _)| *by == leader) else {
            return (Renewal { member, nonce, volumes: self.all.iter().map(item).collect() }, None);
        };
        let volumes = self.touched.keys().filter_map(|id| self.all.get_key_value(id)).map(item).collect();
        let gone = self.touched.keys().filter(|id| !self.all.contains_key(id)).copied().collect();
        (Renewal { member, nonce, volumes }, Some(Changes { since, gone }))
    }

    /// Records that the last renewal was granted.
    pub(super) fn on_grant(&mut self, leader: NodeId, nonce: u64) {
        self.touched.retain(|_, is_sent| !*is_sent);
        self.granted = Some((leader, nonce));
    }

    /// Makes the next renewal carry all reports.
    pub(super) fn send_all(&mut self) {
        self.granted = None;
    }
}

/// The reports that one leadership has received.
#[derive(Default)]
pub(super) struct HeardReports {
    /// For each node, the reports on those replicas that the cluster state had at the node's last renewal.
    pub(super) current: Reports,
    heard: BTreeMap<NodeId, Heard>,
}

struct Heard {
    member: Member,
    nonce: u64,
    /// Includes reports on replicas that the cluster state does not have, or not yet.
    all: BTreeMap<VolumeId, VolumeReport>,
    /// The volumes of the state at the last renewal.
    volumes: SharedMap<VolumeId, VolumeRecord>,
}

impl HeardReports {
    /// Takes the reports of a renewal, and records the health of each replica in `table`. Returns whether a report may
    /// have changed; `None` if the renewal builds on one that this leadership does not have.
    pub(super) fn take(
        &mut self,
        state: &ClusterState,
        table: &mut LeaseTable,
        Renewal { member, nonce, volumes }: Renewal,
        changes: Option<Changes>,
    ) -> Option<bool> {
        let node = member.node;
        let is_whole = changes.is_none();
        if is_whole {
            self.heard
                .insert(node, Heard { member, nonce, all: BTreeMap::new(), volumes: state.volumes.clone() });
            self.current.insert(node, NodeReport { member, volumes: BTreeMap::new() });
        }
        let heard = self.heard.get_mut(&node).filter(|heard| heard.member == member)?;
        let mut touched = BTreeSet::new();
        if let Some(Changes { since, gone }) = changes {
            if !(since..nonce).contains(&heard.nonce) && !mutated(Mutation::ChangesOnAnyReports) {
                return None;
            }
            touched.extend(gone.into_iter().filter(|id| heard.all.remove(id).is_some()));
            touched.extend(state.volumes.differences(&heard.volumes).map(|(id, ..)| *id));
        }
        heard.nonce = nonce;
        heard.volumes = state.volumes.clone();
        for (volume, mut health, report) in volumes {
            if let Health::Unhealthy(why) = &mut health
                && why.len() > HEALTH_TEXT_MAX
            {
                *why = "(reason too long)".into();
            }
            if heard.all.len() < REPORTS_MAX || heard.all.contains_key(&volume) {
                heard.all.insert(volume, VolumeReport { health, report });
                touched.insert(volume);
            }
        }
        let current = &mut self.current.get_mut(&node)?.volumes;
        for volume in &touched {
            let is_replica = state.volumes.get(volume).is_some_and(|v| v.replica(node).is_some());
            let heard_of = if is_replica { heard.all.get(volume) } else { None };
            match heard_of {
                Some(said) => {
                    table.set_healthy(*volume, node, said.health == Health::Healthy);
                    current.insert(*volume, said.clone());
                }
                None => drop(current.remove(volume)),
            }
        }
        Some(is_whole || !touched.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::fixture::{Cluster, VOL, member};
    use proptest::prelude::*;

    use super::*;

    const LEADER: NodeId = NodeId(3);

    fn said(c: &Cluster, is_healthy: bool) -> VolumeReport {
        let health = if is_healthy { Health::Healthy } else { Health::Unhealthy("disk".into()) };
        VolumeReport { health, ..c.report(member(1, 1).incarnation) }
    }

    #[test]
    fn a_renewal_carries_no_report_that_the_leader_has() {
        let c = Cluster::pair();
        let mut own = OwnReports::default();
        assert!((0..1000).all(|id| own.set(VolumeId(id), said(&c, true))));
        assert_eq!(own.renewal(LEADER, member(1, 1), 1).0.volumes.len(), 1000);
        own.on_grant(LEADER, 1);
        assert!(!own.set(VolumeId(5), said(&c, true)));
        assert_eq!(own.renewal(LEADER, member(1, 1), 2).0.volumes.len(), 0);
        assert_eq!(own.renewal(NodeId(2), member(1, 1), 3).0.volumes.len(), 1000, "another leader");
    }

    #[test]
    fn r1_no_lease_rests_on_changes_to_reports_that_the_leader_lacks() {
        let c = Cluster::pair();
        let mut own = OwnReports::default();
        let mut heard = HeardReports::default();
        let mut take =
            |(renewal, changes)| heard.take(&c.state, &mut LeaseTable::default(), renewal, changes);
        own.set(VOL, said(&c, true));
        let late = own.renewal(LEADER, member(1, 1), 1);
        own.set(VOL, said(&c, false));
        assert_eq!(take(own.renewal(LEADER, member(1, 1), 2)), Some(true));
        own.on_grant(LEADER, 2);
        assert_eq!(take(own.renewal(LEADER, member(1, 1), 3)), Some(false));
        assert_eq!(take(late), Some(true));
        assert_eq!(
            take(own.renewal(LEADER, member(1, 1), 4)),
            None,
            "the leader takes the replica for healthy"
        );
    }

    proptest! {
        /// Renewals and grants are lost, renewals come late, and volumes come and go.
        #[test]
        fn r1_changes_give_the_leader_what_all_reports_would(
            steps in proptest::collection::vec((0..10u8, 0..4u128, any::<bool>()), 0..80),
        ) {
            let c = Cluster::pair();
            let me = member(1, 1);
            let mut state = c.state.clone();
            let mut own = OwnReports::default();
            let mut heard = HeardReports::default();
            let mut table = LeaseTable::default();
            let mut late = Vec::new();
            for (nonce, (what, id, flag)) in (1..).zip(steps) {
                let id = VolumeId(id);
                match what {
                    0 | 1 => drop(own.set(id, said(&c, flag))),
                    2 => own.remove(id),
                    3 | 4 if flag => state.volumes.insert(id, VolumeRecord { id, ..c.vol().clone() }),
                    3 => drop(state.volumes.remove(&id)),
                    4 => drop(late.pop().map(|(renewal, changes)| heard.take(&state, &mut table, renewal, changes))),
                    5 => late.push(own.renewal(LEADER, me, nonce)),
                    _ => {
                        let (renewal, changes) = own.renewal(LEADER, me, nonce);
                        if heard.take(&state, &mut table, renewal, changes).is_none() {
                            own.send_all();
                            continue;
                        }
                        let mut expected = own.all.clone();
                        expected.retain(|id, _| state.volumes.contains_key(id));
                        prop_assert_eq!(&heard.current[&me.node].volumes, &expected);
                        for (id, said) in expected {
                            prop_assert_eq!(table.excluded(me.node).contains(&id), said.health != Health::Healthy);
                        }
                        // This change comes while the grant is on its way.
                        own.set(id, said(&c, what == 6));
                        if flag {
                            own.on_grant(LEADER, nonce);
                        }
                    }
                }
            }
        }
    }
}
