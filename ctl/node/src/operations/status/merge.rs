//! `status`: the cluster state merged with each node's report about its replicas.
//!
//! Pure: the asked node collects the answers, and this module merges them. The primary's report decides which replicas
//! are connected, what they lack, and how far a resync is. A node's own report decides whether its replica has failed.
//! The cluster state decides everything else. A value that no answering node knows is `null`, never guessed.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::backups::BackupStatus;
use blkrepl_api::checksums::ChecksumView;
use blkrepl_api::issued::Issued;
use blkrepl_api::jobs::{JobView, WishView};
use blkrepl_api::protection::{ScheduleStatus, SnapshotStatus};
use blkrepl_api::security::{self, TlsView};
use blkrepl_api::services::ServiceView;
use blkrepl_api::snapshots::text;
use blkrepl_api::storage::{PlaceView, StorageView};
use blkrepl_api::{
    GrowthView, NodeView, OptionsView, ReplicaView, ResyncView, ResyncWaitView, StatusView, VolumeView,
};
use blkrepl_cluster::health::{FindingKey, FindingKind, Subject};
use blkrepl_cluster::security::Security;
use blkrepl_cluster::{ClusterState, NodeRecord, VolumeRecord};
use blkrepl_core::types::{Health, Member, NodeId, PeerStatus, ReplicaState, ReplicaStatus, Role};
use blkrepl_disks::pool::LocatedReplica;
use blkrepl_membership::cluster::reports::{OwnReplica, OwnReplicas};

use super::mirrors;

/// The input of one `status` reply: the cluster state and the nodes' reports.
pub(crate) struct Gathered<'a> {
    /// Cluster state of the asked node.
    pub state: &'a ClusterState,
    /// The asked node and its incarnation.
    pub me: Member,
    /// Name of the asked node.
    pub my_name: &'a str,
    /// Raft leader, if known.
    pub leader: Option<NodeId>,
    /// Nodes that vote, as the asked node knows them.
    pub voters: BTreeSet<NodeId>,
    /// Answers by node; a node that did not answer is missing.
    pub answers: BTreeMap<NodeId, OwnReplicas>,
    /// The time, in seconds since 1970.
    pub now: u64,
}

impl Gathered<'_> {
    pub(crate) fn view(&self) -> StatusView {
        self.view_of(self.state.volumes.values())
    }

    /// The status with only these volumes.
    pub(crate) fn view_of<'v>(&self, volumes: impl Iterator<Item = &'v VolumeRecord>) -> StatusView {
        let mut volumes: Vec<VolumeView> = volumes.map(|v| self.volume(v)).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        StatusView {
            cluster: self.state.cluster.map(|id| id.to_string()),
            asked: self.my_name.to_string(),
            lease_ms: self.state.cluster.and(u64::try_from(self.state.lease.as_millis()).ok()),
            leader: self.leader.map(|id| self.state.node_label(id)),
            feature_level: self.state.level.into(),
            tls: self.state.security.as_ref().map_or_else(TlsView::default, |security| TlsView {
                on: security.required,
                authority: Some(security.authority.to_string()),
                next_authority: security.next.map(|next| next.to_string()),
                ending_clients: self.ending_clients(security),
                outlasting: Issued::by_lapsed_operators(self.state, self.now),
                shared_certificates: self
                    .answers
                    .values()
                    .flat_map(|it| it.shared_certificates.clone())
                    .collect(),
                ..TlsView::default()
            }),
            nodes: self.state.nodes.values().map(|n| self.node(n)).collect(),
            volumes,
            services: ServiceView::all(self.state),
            mirrors: mirrors::all(self.state, &self.answers, self.now),
            hosts: Vec::new(),
            jobs: self.jobs(),
            requires_backups: self.state.plans.are_required,
            empty_plans: self
                .state
                .empty_plans()
                .map(|(name, plan)| (name.clone(), plan.labels.clone()))
                .collect(),
            maintenance: self.state.services.maintenance,
            missing: Vec::new(),
            health: None,
        }
    }

    fn jobs(&self) -> Vec<JobView> {
        let running = self.state.jobs.listed().into_iter().filter(|job| job.end.is_none());
        running.map(|job| JobView::of(self.state, job)).collect()
    }

    fn ending_clients(&self, security: &Security) -> Vec<String> {
        let connected = self.answers.values().flat_map(|answer| &answer.expired_clients);
        BTreeSet::from_iter(security.ending_clients(self.now).chain(connected)).into_iter().cloned().collect()
    }

    fn node(&self, n: &NodeRecord) -> NodeView {
        NodeView {
            id: n.id.0,
            name: n.name.clone(),
            kind: n.kind,
            reachable: n.id == self.me.node || self.answers.contains_key(&n.id),
            leader: self.leader == Some(n.id),
            boot: n.incarnation.map_or(0, |i| i.boot),
            storage: self.storage(n.id),
            control: n.addrs.control.clone(),
            peer: n.addrs.peer.clone(),
            nbd: n.addrs.nbd.clone(),
            second: Some(n.addrs.second.clone()).filter(|second| !second.is_empty()),
            routes: self.answers.get(&n.id).map(|a| a.routes.clone()).unwrap_or_default(),
            clients: self.answers.get(&n.id).map(|a| a.clients.clone()).filter(|counts| !counts.is_empty()),
            control_flush_ms: self.answers.get(&n.id).and_then(|a| a.flush_ms),
            dir_fault: self.answers.get(&n.id).and_then(|a| a.dir_fault.clone()),
            refused: self.answers.values().find_map(|a| a.refused.get(&n.id).cloned()),
            duty: self.state.duties.get(&n.id).copied(),
            closed: self.state.check_open(n.id, None).is_err(),
            zone: self.state.zones.get(&n.id).cloned(),
            votes: self.voters.contains(&n.id),
            vote_only: self.state.only_votes(n.id),
            tls: self.answers.get(&n.id).and_then(|a| a.tls.clone()),
            lacks_sentry: self.state.level >= FindingKind::NoSentry.level()
                && self.answers.get(&n.id).is_some_and(|a| a.lacks_sentry),
            troubled_devices: match self.answers.get(&n.id) {
                Some(answer) if self.state.level >= FindingKind::NoKeeper.level() => {
                    answer.troubled_devices.clone()
                }
                _ => Vec::new(),
            },
            refusals: self.answers.get(&n.id).map(|a| a.refusals.clone()).unwrap_or_default(),
        }
    }

    /// The pools that the cluster state names, with the node's figures, and then its other file systems.
    fn storage(&self, node: NodeId) -> Vec<StorageView> {
        let capacity = self.answers.get(&node).and_then(|a| a.capacity.as_ref());
        let reported = || capacity.into_iter().flat_map(|capacity| &capacity.storage);
        let pools = self.state.pools.of(node).map(|(name, backing)| {
            let pool = StorageView::unmeasured(Some(name), backing);
            let pool = reported()
                .find(|one| one.pool == pool.pool && one.path == pool.path)
                .cloned()
                .unwrap_or(pool);
            let emptied = self.state.jobs.has_emptied(node, name);
            StorageView { limits: self.state.pools.limits_of(name), emptied, ..pool }
        });
        pools.chain(reported().filter(|one| one.pool.is_none()).cloned()).collect()
    }

    /// Where a replica lies, as its node has measured it. Of an absent node, the cluster state may know the location.
    fn place(&self, v: &VolumeRecord, node: NodeId) -> Option<PlaceView> {
        self.answers.get(&node).and_then(|a| a.place(v.id)).cloned().or_else(|| {
            let location = self.state.pools.location(v.id, node)?.clone();
            let pool = location.pool().map(Into::into);
            let path = LocatedReplica { volume: v.id, node, home: v.file_stem().into(), location }.path();
            Some(PlaceView { path: path.to_string_lossy().into(), pool, taken_bytes: None, deleted: false })
        })
    }

    /// The merged status of one volume.
    pub(crate) fn volume(&self, v: &VolumeRecord) -> VolumeView {
        let primary = self.primary_status(v);
        let in_sync: Vec<String> = v
            .in_sync
            .iter()
            .filter(|m| self.is_current(**m))
            .map(|m| self.state.node_label(m.node))
            .collect();
        let verified = self.answers.values().filter_map(|a| a.verification(v.id));
        let (snapshots, schedule) = self.snapshots(v, primary);
        let rollback = snapshots.as_ref().and_then(SnapshotStatus::rollback);
        VolumeView {
            name: v.name.clone(),
            id: v.id.to_string(),
            size: v.geometry.size(),
            block_size: v.geometry.block_size(),
            durability: v.settings.durability,
            checksums: v.settings.checksums,
            settings: Some(v.settings.into()),
            options: OptionsView::of(self.state, v),
            attached: v.holder().map(str::to_owned),
            tenure: v.grants.as_ref().and_then(|_| v.tenure.clone()),
            life: v.life.clone(),
            wish: WishView::of(self.state, v),
            waits: self.leader.and_then(|leader| self.answers.get(&leader)?.waits_of(v.id)).cloned(),
            relocation: v.relocation.map(|it| [it.from, it.to].map(|node| self.state.node_label(node))),
            grants: v.grants.clone(),
            allow: security::allowed(self.state, v.id),
            epoch: v.epoch.0,
            reign: v.reign.0,
            lineage: v.lineage.to_string(),
            primary: v.primary.map(|m| self.state.node_label(m.node)),
            demoted: v.demoted,
            serving: primary.is_some_and(|p| p.serving) && rollback.is_none(),
            degraded: in_sync.len() < v.replicas.len(),
            in_sync,
            note: rollback
                .map(|rollback| text::rollback(&v.name, rollback))
                .or_else(|| self.note(v, primary)),
            verify: verified.max_by_key(|(_, version, _)| version).map(|(.., summary)| *summary),
            snapshots,
            schedule,
            backup: BackupStatus::of(self.state, v, self.now),
            lost_protection: self.state.protection.lost.get(&v.id).cloned().unwrap_or_default(),
            labels: v.labels.clone(),
            fill: v.fill.clone(),
            replicas: v.replicas.iter().map(|r| self.replica(v, r.node, primary)).collect(),
        }
    }

    /// The volume's snapshot space, with what its primary has reported of it, and the volume's schedule.
    fn snapshots(
        &self,
        v: &VolumeRecord,
        primary: Option<&ReplicaStatus>,
    ) -> (Option<SnapshotStatus>, Option<ScheduleStatus>) {
        let store = v.geometry.store();
        let own = primary.and(v.primary).and_then(|primary| self.answers.get(&primary.node)?.of(v.id));
        let points = store.and(own).and_then(|own| own.points.clone());
        let schedule = ScheduleStatus::of(self.state, v, points.as_ref(), self.now);
        let low = FindingKey { kind: FindingKind::SnapshotSpaceLow, subject: Subject::Volume(v.id) };
        let was_low = store.is_some() && self.state.findings.get(&low).is_some();
        (store.map(|store| SnapshotStatus::of(store.size, points, was_low, schedule.as_ref())), schedule)
    }

    /// True if `member` is its node's current incarnation, as far as is known here. A member that has restarted is no
    /// longer in sync, even before the config says so [R2]. The asked node knows its own incarnation before the cluster
    /// state does.
    fn is_current(&self, member: Member) -> bool {
        if member.node == self.me.node { member == self.me } else { self.state.is_newest(member) }
    }

    /// The status of the replica that the config names primary, if its node answered and agrees.
    fn primary_status(&self, v: &VolumeRecord) -> Option<&ReplicaStatus> {
        let primary = v.primary?;
        if !self.is_current(primary) {
            return None;
        }
        self.answers.get(&primary.node)?.of(v.id)?.status.as_ref()
    }

    fn replica(&self, v: &VolumeRecord, node: NodeId, primary: Option<&ReplicaStatus>) -> ReplicaView {
        let own = self.answers.get(&node).and_then(|a| a.of(v.id));
        let own_status = own.and_then(|o| o.status.as_ref());
        let is_primary = v.primary.is_some_and(|p| p.node == node);
        let seen: Option<&PeerStatus> = primary.and_then(|p| p.peers.iter().find(|s| s.node == node));
        let failure =
            own.and_then(|o| o.failure.clone().or_else(|| o.status.as_ref().and_then(|s| s.failure.clone())));
        let member = v.member(node).is_some_and(|m| self.is_current(m));
        let state = if failure.is_some() {
            ReplicaState::Failed
        } else if !self.answers.contains_key(&node) && seen.is_none_or(|s| !s.connected) {
            ReplicaState::Disconnected
        } else if let Some(seen) = seen {
            seen.state
        } else {
            own_status.map_or(ReplicaState::Disconnected, |s| s.state)
        };
        ReplicaView {
            node: self.state.node_label(node),
            role: if is_primary { Role::Primary } else { Role::Secondary },
            state,
            dirty_bytes: match seen {
                Some(seen) => Some(seen.dirty_bytes),
                None if member && is_primary => Some(0),
                None => self.dirty_by_others(v, node).or(member.then_some(0)),
            },
            resync: seen.and_then(|s| Some((s.resync?, s.dirty_bytes))).map(|(p, lacking)| ResyncView {
                done_bytes: p.done_bytes,
                total_bytes: p.total_bytes,
                moved_bytes: p.moved_bytes,
                bytes_per_s: p.bytes_per_s,
                // Blocks that clients have overwritten meanwhile have reached the replica, and need no copy.
                eta_s: p.total_bytes.saturating_sub(p.done_bytes).min(lacking).checked_div(p.bytes_per_s),
            }),
            resync_waits: seen.and_then(|s| s.resync_waits.clone()).map(|w| ResyncWaitView {
                reason: w.reason,
                seconds_left: w.seconds_left,
                ahead: w.ahead,
            }),
            growth: own_status
                .filter(|s| s.growth.total > 0)
                .map(|s| GrowthView { done_bytes: s.growth.done, total_bytes: s.growth.total }),
            epoch: own_status.map(|s| s.epoch.0),
            writes_acked: own_status.map(|s| s.writes_acked),
            intent_regions: own_status.map(|s| s.intent_regions),
            intent_hits: own_status.map(|s| s.intent_hits),
            intent_misses: own_status.map(|s| s.intent_misses),
            place: self.place(v, node),
            checksums: own_status.and_then(|s| Some(ChecksumView::of(s.checksums.as_ref()?, self.now))),
            write_trouble: own_status.and_then(|s| s.write_trouble.clone()),
            is_blank: own_status.is_some_and(|s| s.is_blank),
            traffic: own.and_then(|o| o.traffic),
            failure,
        }
    }

    /// For use without the primary's report: the most dirty bytes that any member has on record for `node`.
    fn dirty_by_others(&self, v: &VolumeRecord, node: NodeId) -> Option<u64> {
        v.in_sync
            .iter()
            .filter(|m| m.node != node)
            .filter_map(|m| self.answers.get(&m.node)?.of(v.id)?.status.as_ref())
            .filter_map(|s| s.peers.iter().find(|p| p.node == node))
            .map(|p| p.dirty_bytes)
            .max()
    }

    /// Why the volume is not served, and what to do.
    fn note(&self, v: &VolumeRecord, primary: Option<&ReplicaStatus>) -> Option<String> {
        if primary.is_some_and(|p| p.serving) {
            return None;
        }
        let Some(named) = v.primary else {
            let runs = |node: &NodeId| {
                self.answers.get(node).and_then(|it| it.of(v.id)).is_some_and(|own| own.failure.is_none())
            };
            let members = || v.in_sync.iter().map(|m| m.node);
            let is_any_running = members().any(|node| runs(&node));
            return Some(format!(
                "demoted by an operator: ask an in-sync node ({}) to promote {}",
                self.names(members().filter(|node| !is_any_running || runs(node))),
                v.name
            ));
        };
        let name = self.state.node_label(named.node);
        if let Some(Health::Unhealthy(why)) = primary.map(|primary| &primary.health) {
            return Some(format!("{name} is primary but does not serve yet: {why}"));
        }
        if primary.is_some() {
            return Some(format!(
                "{name} is primary but does not serve yet: it reconciles, moves, or has no lease"
            ));
        }
        if v.replicas
            .iter()
            .all(|it| self.answers.get(&it.node).and_then(|a| a.of(v.id)).is_some_and(OwnReplica::is_blank))
        {
            return Some("the files of all its replicas are gone".into());
        }
        if let Some(why) = self.answers.values().find_map(|a| a.why_blocked(v.id)) {
            return Some(format!("no replica can take over: {why}"));
        }
        if self.leader.is_none() {
            let answers = |node| node == self.me.node || self.answers.contains_key(&node);
            if let Some(hint) = witness_may_be_ahead(self.state, answers) {
                return Some(format!("{name} was primary, and there is no Raft leader. {hint}"));
            }
            return Some(format!(
                "{name} was primary; no Raft leader is known here, and without a quorum nothing is \
                promoted: start the nodes that are down"
            ));
        }
        let gone: Vec<NodeId> =
            v.in_sync.iter().map(|m| m.node).filter(|n| !self.answers.contains_key(n)).collect();
        if gone.len() == v.in_sync.len() {
            return Some(format!(
                "every in-sync replica is away ({}): start one of these nodes; if they are lost for good, \
                `blkrepl promote {} --force` on another node gives up what only they hold",
                self.names(gone.into_iter()),
                v.name
            ));
        }
        Some(format!("{name} was primary and is gone: waiting for an in-sync replica to take over"))
    }

    fn names(&self, nodes: impl Iterator<Item = NodeId>) -> String {
        nodes.map(|n| self.state.node_label(n)).collect::<Vec<_>>().join(", ")
    }
}

/// Advice for a cluster that has no leader while a vote-only witness is up and a full node is down: the witness may
/// have the longest Raft log, but may not lead. `None` in any other situation.
pub(crate) fn witness_may_be_ahead(state: &ClusterState, answers: impl Fn(NodeId) -> bool) -> Option<String> {
    let witness = state.nodes.values().find(|node| state.only_votes(node.id) && answers(node.id))?;
    let away = state.nodes.values().filter(|node| !state.only_votes(node.id) && !answers(node.id));
    let away = away.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    (!away.is_empty()).then(|| {
        format!(
            "If that lasts, {} has seen changes that the running nodes have missed, and may not pass them on. Start \
             {away}. If that is lost for good, see \"A witness that only votes\" in docs/how-to/security.md",
            witness.name
        )
    })
}

#[cfg(test)]
mod tests {
    use blkrepl_api::Traffic;
    use blkrepl_api::protection::PointsSummary;
    use blkrepl_core::types::{Incarnation, ResyncProgress, Store};
    use blkrepl_membership::cluster::fixture::{VOLUME, cluster, member, own};
    use blkrepl_membership::cluster::reports::OwnReplica;
    use blkrepl_snapshots::Rollback;

    use super::*;

    fn view(state: &ClusterState, me: u64, answers: Vec<(u64, OwnReplicas)>) -> StatusView {
        let answers = answers.into_iter().map(|(n, a)| (NodeId(n), a)).collect();
        let voters = state.nodes.keys().copied().collect();
        Gathered { state, me: member(me), my_name: "me", leader: Some(NodeId(3)), voters, answers, now: 0 }
            .view()
    }

    #[test]
    fn the_primarys_word_counts_whoever_is_asked() {
        let state = cluster(&[1]);
        let progress = ResyncProgress { done_bytes: 10, total_bytes: 90, moved_bytes: 10, bytes_per_s: 10 };
        let peer = PeerStatus {
            node: NodeId(2),
            connected: true,
            state: ReplicaState::Resyncing,
            dirty_bytes: 20,
            resync: Some(progress),
            resync_waits: None,
            resync_claim: None,
        };
        let answers = vec![(1, own(1, true, vec![peer])), (2, own(2, false, vec![]))];
        for me in [1, 2] {
            let v = &view(&state, me, answers.clone()).volumes[0];
            assert!(v.serving && v.degraded && v.note.is_none());
            assert_eq!((v.primary.as_deref(), v.in_sync.as_slice()), (Some("n1"), &["n1".to_string()][..]));
            let r = &v.replicas[1];
            assert_eq!((r.state, r.dirty_bytes), (ReplicaState::Resyncing, Some(20)));
            assert_eq!(r.resync.unwrap().eta_s, Some(2));
            assert_eq!((v.replicas[0].role, v.replicas[0].dirty_bytes), (Role::Primary, Some(0)));
        }
    }

    #[test]
    fn only_the_primary_tells_of_snapshots_and_a_volume_in_a_rollback_is_not_served() {
        let mut state = cluster(&[1, 2]);
        let rollback = Rollback { name: "mon".into(), done_bytes: 1024, total_bytes: 4096, is_stuck: false };
        let reporting = |node, serving| {
            let mut all = own(node, serving, vec![]);
            all.replicas[0].points =
                Some(PointsSummary { rollback: Some(rollback.clone()), ..Default::default() });
            vec![(node, all)]
        };
        let v = &view(&state, 1, reporting(1, true)).volumes[0];
        assert!(v.serving && v.snapshots.is_none(), "the space was given up since the report");
        let record = state.volumes.get_mut(&VOLUME).unwrap();
        record.geometry = record.geometry.with_store(Some(Store { id: 1, size: 8 << 20 }));
        let v = &view(&state, 2, reporting(2, false)).volumes[0];
        assert_eq!(v.snapshots, Some(SnapshotStatus { space_bytes: 8 << 20, is_low: false, points: None }));
        let v = &view(&state, 1, reporting(1, true)).volumes[0];
        assert!(
            !v.serving && v.note.as_ref().unwrap().ends_with("rolled back to mon: 1 KiB of 4 KiB"),
            "{v:?}"
        );
    }

    #[test]
    fn a_silent_primary_is_disconnected_and_the_note_says_what_happens() {
        let state = cluster(&[1, 2]);
        let v = view(&state, 2, vec![(2, own(2, false, vec![]))]);
        assert!(!v.nodes[0].reachable && v.nodes[1].reachable);
        let v = &v.volumes[0];
        assert!(!v.serving);
        assert_eq!(v.replicas[0].state, ReplicaState::Disconnected);
        assert!(
            v.note.as_deref().is_some_and(|n| n.contains("waiting for an in-sync replica")),
            "{:?}",
            v.note
        );
        let alone = view(&cluster(&[1]), 2, vec![(2, own(2, false, vec![]))]);
        assert!(alone.volumes[0].note.as_deref().is_some_and(|n| n.contains("promote vol0 --force")));
        assert_eq!(alone.volumes[0].replicas[1].dirty_bytes, None, "nobody who knows answered");
    }

    #[test]
    fn what_clients_did_is_told_of_nodes_that_answered() {
        let clients = BTreeMap::from([("violations".to_string(), 3)]);
        let one = OwnReplicas { clients: clients.clone(), ..own(1, true, vec![]) };
        let v = view(&cluster(&[1]), 1, vec![(1, one), (3, OwnReplicas::default())]);
        assert_eq!(
            [&v.nodes[0].clients, &v.nodes[1].clients, &v.nodes[2].clients],
            [&Some(clients), &None, &None]
        );
    }

    #[test]
    fn traffic_is_the_word_of_each_replica_and_an_earlier_release_says_none() {
        let mut one = own(1, true, vec![]);
        let traffic = Traffic { writes: 3, ..Traffic::default() };
        one.replicas[0].traffic = Some(traffic);
        let mut two = serde_json::to_value(own(2, false, vec![])).unwrap();
        two["replicas"][0].as_object_mut().unwrap().remove("traffic").unwrap();
        let v = view(&cluster(&[1, 2]), 2, vec![(1, one), (2, serde_json::from_value(two).unwrap())]);
        assert_eq!([0, 1].map(|n| v.volumes[0].replicas[n].traffic), [Some(traffic), None]);
    }

    #[test]
    fn a_node_that_is_refused_for_its_release_is_shown_with_the_reason_by_whoever_heard_of_it() {
        let refused = BTreeMap::from([(NodeId(3), "too old".to_string())]);
        let two = OwnReplicas { refused, ..own(2, false, vec![]) };
        let v = view(&cluster(&[1]), 1, vec![(1, own(1, true, vec![])), (2, two)]);
        assert_eq!(
            v.nodes.iter().map(|n| n.refused.as_deref()).collect::<Vec<_>>(),
            [None, None, Some("too old")]
        );
    }

    #[test]
    fn a_replica_that_cannot_be_opened_is_failed_with_its_reason() {
        let state = cluster(&[1]);
        let failed = OwnReplicas {
            replicas: vec![OwnReplica::idle(VOLUME, Some("truncated".into()))],
            ..OwnReplicas::default()
        };
        let v = view(&state, 2, vec![(1, own(1, true, vec![])), (2, failed)]);
        let r = &v.volumes[0].replicas[1];
        assert_eq!((r.state, r.failure.as_deref()), (ReplicaState::Failed, Some("truncated")));
    }

    #[test]
    fn a_primary_that_restarted_is_not_taken_for_serving_r2() {
        let mut state = cluster(&[1]);
        state.nodes.get_mut(&NodeId(1)).unwrap().incarnation = Some(Incarnation { boot: 2, nonce: 2 });
        let v = &view(&state, 2, vec![(1, own(1, true, vec![]))]).volumes[0];
        assert!(!v.serving && v.in_sync.is_empty() && v.degraded);
    }
}
