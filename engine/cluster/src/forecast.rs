//! Predicts what the cluster does next if some nodes are alive and the others stay silent: for `blkrepl why`. Pure.
//!
//! The forecast has no rules of its own about which node serves a volume or runs a service. It simulates a leader on a
//! copy of the state: the real lease table, failover controller and placer decide, and [`apply`] carries out or refuses
//! each command. Only the nodes are imitated: they register, renew, remove lost members, and start and stop services
//! without fail. Resyncs are not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::types::{
    Health, Incarnation, LogIndex, Member, Nanos, NodeId, Proposal, ProposalId, ProposalKind, VolumeId,
};

use crate::apply::apply;
use crate::command::{ClusterOp, Command, Leadership, RequestId};
use crate::failover::{self, Failover, RESTART_REPORT_TIMEOUT, Reports, Unfit};
use crate::lease::LeaseTable;
use crate::refused::Refused;
use crate::service::{Phase, Placer, Progress, SERVICES_MAX, ServiceOp};
use crate::state::{ClusterState, VolumeRecord};

/// The simulation starts this long after the election, so that every lease of a silent node is over, including its
/// service leases.
const TIME_SINCE_ELECTION: Duration = Duration::from_secs(3600);
/// Maximum number of rounds of a simulation. It grows with the number of services, because a chain of services stops
/// and starts one by one.
const ROUNDS_MAX: usize = 4 * SERVICES_MAX;
/// The node id under which the simulation leads and submits commands. No real node has this id, so the cluster state
/// remembers no results of these commands.
const NO_NODE: NodeId = NodeId(0);

/// True if `present` voters out of `voters` are a majority.
#[must_use]
pub fn is_quorum(present: usize, voters: usize) -> bool {
    present > voters / 2
}

/// A cluster at one moment, real or hypothetical.
#[derive(Clone, Debug)]
pub struct Scene {
    /// The cluster state.
    pub state: ClusterState,
    /// The nodes that vote.
    pub voters: BTreeSet<NodeId>,
    /// The nodes that run.
    pub present: BTreeSet<NodeId>,
    /// The reports of the running nodes that can renew their lease.
    pub reports: Reports,
}

/// The predicted outcome of a [`Scene`].
#[derive(Clone, Debug)]
pub struct Forecast {
    /// Whether a quorum of voters runs. Without a quorum nothing changes, and all leases run out.
    pub has_quorum: bool,
    /// The cluster state at the end of the simulation.
    pub state: ClusterState,
    /// Why volumes stay without a live primary.
    pub blocked: BTreeMap<VolumeId, String>,
}

impl Forecast {
    /// The node that serves a volume in the end.
    #[must_use]
    pub fn server(&self, volume: VolumeId) -> Option<NodeId> {
        let primary = self.state.volumes.get(&volume)?.primary?;
        (self.has_quorum && !self.blocked.contains_key(&volume)).then_some(primary.node)
    }
}

impl Scene {
    /// A copy of this scene in which `node` is dead too.
    #[must_use]
    pub fn without(&self, node: NodeId) -> Self {
        self.without_all(&[node].into())
    }

    /// A copy of this scene in which these nodes are dead too.
    #[must_use]
    pub fn without_all(&self, dead: &BTreeSet<NodeId>) -> Self {
        let mut scene = self.clone();
        scene.present.retain(|node| !dead.contains(node));
        scene.reports.retain(|node, _| !dead.contains(node));
        scene
    }

    /// How many voters run.
    #[must_use]
    pub fn votes(&self) -> usize {
        self.voters.intersection(&self.present).count()
    }

    /// True if a quorum of the voters runs.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        is_quorum(self.votes(), self.voters.len())
    }

    /// Simulates the scene until nothing changes any more.
    #[must_use]
    pub fn forecast(&self) -> Forecast {
        if !self.has_quorum() {
            return Forecast { has_quorum: false, state: self.state.clone(), blocked: BTreeMap::new() };
        }
        let mut play = Play::new(self);
        let mut was_quiet = false;
        for _ in 0..ROUNDS_MAX {
            // Stop only after two rounds without a change: in a single such round, the failover controller may just be
            // waiting for restarted members.
            let is_quiet = !play.round();
            if is_quiet && was_quiet {
                break;
            }
            was_quiet = is_quiet;
        }
        Forecast { has_quorum: true, state: play.state, blocked: play.blocked }
    }

    /// Whether the failover controller would accept the replica on `node` as primary, given a quorum.
    ///
    /// # Errors
    /// Why not, as a phrase to put after the node's name, such as "does not answer".
    pub fn may_take_over(&self, volume: &VolumeRecord, node: NodeId) -> Result<(), Refused> {
        let Some(named) = volume.member(node) else {
            return Err(Refused::NotInSync("is not in sync, so it may lack acknowledged writes".into()));
        };
        let Play { state, leases, now, .. } = Play::new(self);
        match failover::fitness(&state, &leases, &self.reports, volume.id, named, now) {
            Ok(()) => Ok(()),
            Err(Unfit::Silent) if self.reports.contains_key(&node) => {
                Err(Refused::NotInSync("has not opened its replica".into()))
            }
            Err(Unfit::Silent) if self.present.contains(&node) => {
                Err(Refused::NotInSync("gets no lease from the leader".into()))
            }
            Err(Unfit::Silent) => Err(Refused::NotInSync("does not answer".into())),
            Err(Unfit::Unhealthy(why)) => Err(Refused::NotInSync(format!("is unhealthy: {why}"))),
            Err(Unfit::Restarted(said)) => match failover::not_restarted(&state, volume) {
                None => failover::eligible_restarted(volume, named, said),
                Some(other) => Err(Refused::NotInSync(format!(
                    "has restarted and may have lost unflushed writes, which {} may still hold",
                    state.node_label(other.node)
                ))),
            },
        }
    }
}

/// A simulated leader.
struct Play<'a> {
    reports: &'a Reports,
    state: ClusterState,
    leases: LeaseTable,
    failover: Failover,
    placer: Placer,
    blocked: BTreeMap<VolumeId, String>,
    now: Nanos,
}

impl<'a> Play<'a> {
    const LEADERSHIP: Leadership = Leadership { term: 0, node: NO_NODE };

    /// Starts the simulation: every node that has a report is registered and gets a lease.
    fn new(scene: &'a Scene) -> Self {
        let mut play = Self {
            reports: &scene.reports,
            state: scene.state.clone(),
            leases: LeaseTable::default(),
            failover: Failover::default(),
            placer: Placer::default(),
            blocked: BTreeMap::new(),
            now: Nanos(0).after(TIME_SINCE_ELECTION),
        };
        play.leases.became_leader(Self::LEADERSHIP, Nanos(0), LogIndex(0));
        for report in scene.reports.values() {
            let Member { node, incarnation } = report.member;
            if let Some(known) = scene.state.nodes.get(&node).filter(|n| n.incarnation != Some(incarnation)) {
                let os_boot = known.os_boot;
                let addrs = known.addrs.clone();
                play.commit(ClusterOp::Register { node, incarnation, os_boot, addrs });
            }
            for (volume, said) in &report.volumes {
                play.leases.set_healthy(*volume, node, said.health == Health::Healthy);
            }
        }
        play.renew();
        play
    }

    fn renew(&mut self) {
        let Self { reports, state, leases, placer, now, .. } = self;
        for member in reports.values().map(|report| report.member) {
            let grant = || leases.grant(state, Self::LEADERSHIP, LogIndex(0), member, 0, *now);
            let _stays_without = placer.grant(state, member.node, *now, grant);
        }
    }

    /// Applies a command. True if it took effect.
    fn commit(&mut self, op: ClusterOp) -> bool {
        let index = LogIndex(self.state.applied.0.saturating_add(1));
        let request =
            RequestId { node: NO_NODE, incarnation: Incarnation::default(), volume: None, number: index.0 };
        apply(&mut self.state, index, Command::new(request, op)).is_done()
    }

    fn commit_all(&mut self, ops: impl IntoIterator<Item = ClusterOp>) -> bool {
        ops.into_iter().fold(false, |changed, op| self.commit(op) | changed)
    }

    /// Simulates one round of renewals, failovers, removals of members and service steps. True if anything changed.
    fn round(&mut self) -> bool {
        self.now = self.now.after(RESTART_REPORT_TIMEOUT);
        self.renew();
        let decisions = self.failover.decide(&self.state, &self.leases, self.reports, self.now);
        self.blocked = decisions.blocked;
        let mut changed = self.commit_all(decisions.proposals);
        changed |= self.commit_all(self.removals());
        let placed = self.placer.decide(&self.state, &self.leases, self.now);
        changed |= self.commit_all(placed.into_iter().map(ClusterOp::Service));
        changed | self.commit_all(self.service_steps())
    }

    /// A proposal by the volume's primary; `None` if the volume has no live primary.
    fn proposal(&self, volume: &VolumeRecord, kind: ProposalKind) -> Option<ClusterOp> {
        if self.blocked.contains_key(&volume.id) {
            return None;
        }
        let by = volume.primary?;
        let id = ProposalId(0);
        let expected_epoch = volume.epoch;
        Some(ClusterOp::Propose(Proposal { id, volume: volume.id, expected_epoch, by, kind }))
    }

    /// Each primary removes one member that is silent, has restarted or has failed.
    fn removals(&self) -> Vec<ClusterOp> {
        let removal = |volume: &VolumeRecord| {
            let fitness = |member: Member| {
                failover::fitness(&self.state, &self.leases, self.reports, volume.id, member, self.now)
            };
            let is_lost = |member: &&Member| volume.primary != Some(**member) && fitness(**member).is_err();
            self.proposal(volume, ProposalKind::Remove(*volume.in_sync.iter().find(is_lost)?))
        };
        self.state.volumes.values().filter_map(removal).collect()
    }

    /// The commands that live nodes submit for their service runs. A node that starts a service also moves the primary
    /// role of the service's volumes to itself.
    fn service_steps(&self) -> Vec<ClusterOp> {
        let mut ops = Vec::new();
        for (name, service, run) in self.state.services.runs() {
            let Some(by) = self.reports.get(&run.node).map(|report| report.member) else { continue };
            let progress = match run.phase {
                _ if service.incoming.as_ref() == Some(run) => continue,
                Phase::Running => continue,
                Phase::Stopping => Progress::Stopped,
                Phase::Starting | Phase::Prepared => {
                    let volumes = self.state.volumes_of(service);
                    ops.extend(volumes.filter_map(|volume| self.proposal(volume, ProposalKind::Move(by))));
                    Progress::Started
                }
            };
            let report = ServiceOp::Report { name: name.clone(), run: run.id, by, time: 0, progress };
            ops.push(ClusterOp::Service(report));
        }
        ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::NodeReport;
    use crate::fixture::{Cluster, VOL, member};

    /// A scene in which the nodes in `runs`, given as (node, boot counter), are alive. Each replica reports the content
    /// that it had in its node's first incarnation.
    fn scene(cluster: &Cluster, runs: &[(u64, u64)]) -> Scene {
        let report = |&(node, boot): &(u64, u64)| {
            let said = (VOL, cluster.report(member(node, 1).incarnation));
            (NodeId(node), NodeReport { member: member(node, boot), volumes: [said].into() })
        };
        let reports: Reports = runs.iter().map(report).collect();
        let state = cluster.state.clone();
        let present = reports.keys().copied().collect();
        Scene { state, voters: [1, 2, 3].map(NodeId).into(), present, reports }
    }

    /// The node that serves the volume at the end of the forecast, and the nodes that are in sync then.
    fn end(scene: &Scene) -> (Option<u64>, Vec<u64>) {
        let forecast = scene.forecast();
        let in_sync = forecast.state.volumes[&VOL].in_sync.iter().map(|m| m.node.0).collect();
        (forecast.server(VOL).map(|node| node.0), in_sync)
    }

    #[test]
    fn a_pair_outlives_any_one_node_and_no_two() {
        let all = scene(&Cluster::pair(), &[(1, 1), (2, 1), (3, 1)]);
        assert_eq!(all.forecast().state, all.state);
        let without = |node| all.without(NodeId(node));
        assert_eq!(end(&without(1)), (Some(2), vec![2]));
        assert_eq!(end(&without(2)), (Some(1), vec![1]));
        assert_eq!(end(&without(3)), (Some(1), vec![1, 2]));
        assert_eq!(end(&without(3).without(NodeId(2))), (None, vec![1, 2]));
    }

    #[test]
    fn an_unhealthy_replica_neither_serves_nor_takes_over() {
        let cluster = Cluster::pair();
        let mut scene = scene(&cluster, &[(1, 1), (2, 1), (3, 1)]);
        let said = scene.reports.get_mut(&NodeId(1)).unwrap().volumes.get_mut(&VOL).unwrap();
        said.health = Health::Unhealthy("no disk".into());
        assert_eq!(end(&scene), (Some(2), vec![2]));
        assert_eq!(
            scene.may_take_over(cluster.vol(), NodeId(1)),
            Err(Refused::NotInSync("is unhealthy: no disk".into()))
        );
        assert!(scene.without(NodeId(2)).forecast().blocked[&VOL].contains("no disk"));
    }

    #[test]
    fn r6_a_restarted_member_takes_over_only_when_all_have_restarted() {
        let mut cluster = Cluster::pair();
        let alone = scene(&cluster, &[(2, 2), (3, 1)]);
        assert_eq!(end(&alone), (None, vec![1, 2]));
        assert!(
            alone
                .may_take_over(cluster.vol(), NodeId(2))
                .unwrap_err()
                .to_string()
                .contains("n1 may still hold")
        );
        cluster.register(1, 2);
        let waited = scene(&cluster, &[(2, 2), (3, 1)]);
        assert_eq!(waited.may_take_over(cluster.vol(), NodeId(2)), Ok(()));
        assert_eq!(end(&waited), (Some(2), vec![2]));
    }
}
