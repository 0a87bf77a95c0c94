//! The failover controller: what the leader proposes when a primary's lease is over. Pure; the leader calls it every
//! tick under the lock of its lease table, and carries out its decisions.
//!
//! The controller never promotes a replica outside the in-sync set, and promotes none while a volume is demoted. It
//! does not prefer a former primary, except as the last tie-break after every member has restarted [R6]. If it cannot
//! promote any replica, it gives the reason, for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Epoch, Health, Member, Nanos, NodeId, ReplicaReport, SuperblockTrust, VolumeId};

use crate::command::ClusterOp;
use crate::lease::{LeaseTable, with_drift};
use crate::refused::Refused;
use crate::state::{ClusterState, VolumeRecord};

/// After every member has restarted, how long the controller waits for the other members to report once it has seen the
/// first eligible member. One of the others may be the better choice.
pub(crate) const RESTART_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What one replica reported with its node's last lease renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeReport {
    /// Whether the replica works.
    pub health: Health,
    /// What its superblock records.
    pub report: ReplicaReport,
}

/// What one node reported with its last lease renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// The incarnation that sent the report.
    pub member: Member,
    /// The report of each of the node's replicas.
    pub volumes: BTreeMap<VolumeId, VolumeReport>,
}

/// The last report of each node. Reports of older incarnations and of nodes without a lease do not count.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// The result of one failover decision: promotions to propose, and volumes that stay without a primary.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Decisions {
    /// Changes of primary to propose. Each replaces a primary whose lease is over.
    pub proposals: Vec<ClusterOp>,
    /// Why a volume without a live primary stays without one.
    pub blocked: BTreeMap<VolumeId, String>,
}

/// The failover controller. Its only state is, per volume, when it began to wait for restarted members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Failover {
    waiting: BTreeMap<VolumeId, (Epoch, Nanos)>,
}

impl Failover {
    /// Decides for all volumes.
    pub fn decide(
        &mut self,
        state: &ClusterState,
        leases: &LeaseTable,
        reports: &Reports,
        now: Nanos,
    ) -> Decisions {
        let mut out = Decisions::default();
        self.waiting.retain(|id, (epoch, _)| state.volumes.get(id).is_some_and(|v| v.epoch == *epoch));
        for volume in state.volumes.values() {
            let Some(primary) = volume.primary else { continue };
            if !leases.lease_over(state, volume.id, primary, now) {
                continue;
            }
            match self.decide_volume(state, leases, reports, volume, now) {
                Ok(op) => out.proposals.push(op),
                Err(why) => {
                    out.blocked.insert(volume.id, why.to_string());
                }
            }
        }
        out
    }

    /// True while the controller waits for restarted members, so that time alone may change its decisions.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// For the model, whose clock stands still: moves all stored times back by `by`.
    #[cfg(feature = "fixture")]
    pub fn age(&mut self, by: Duration) {
        for (_, since) in self.waiting.values_mut() {
            *since = since.before(by);
        }
    }

    fn decide_volume(
        &mut self,
        state: &ClusterState,
        leases: &LeaseTable,
        reports: &Reports,
        volume: &VolumeRecord,
        now: Nanos,
    ) -> Result<ClusterOp, Refused> {
        if let Some(to) = alive_member(state, leases, reports, volume, now) {
            return Ok(ClusterOp::Promote {
                volume: volume.id,
                expected_epoch: volume.epoch,
                to,
                operator: false,
            });
        }
        if let Some(missing) = not_restarted(state, volume) {
            return Err(Refused::NotInSync(why_not_alive(state, reports, volume, missing)));
        }
        let to = self.choose_restarted(state, leases, reports, volume, now)?;
        Ok(ClusterOp::PromoteRestarted {
            volume: volume.id,
            expected_epoch: volume.epoch,
            to,
            operator: false,
        })
    }

    /// [R6]: chooses the new primary after every member has restarted. Waits briefly so that the best member can
    /// report.
    fn choose_restarted(
        &mut self,
        state: &ClusterState,
        leases: &LeaseTable,
        reports: &Reports,
        volume: &VolumeRecord,
        now: Nanos,
    ) -> Result<Member, Refused> {
        let mut reported = 0;
        let mut best: Option<((bool, bool, bool), Member)> = None;
        let mut refused = Vec::new();
        for named in &volume.in_sync {
            let Some((to, said)) = current(state, leases, reports, volume.id, named.node, now) else {
                refused.push(format!("{} has not reported", state.node_label(named.node)));
                continue;
            };
            // An unhealthy member may have only just started, so it counts as reported only once it is healthy.
            reported += usize::from(said.health == Health::Healthy);
            if let Err(why) = eligible_restarted(volume, *named, said) {
                refused.push(format!("{}: {why}", state.node_label(named.node)));
                continue;
            }
            let was_primary = volume.primary_last.is_some_and(|p| p.node == named.node);
            let merit = (said.report.same_os_boot, said.report.clean, was_primary);
            // Members are sorted by node, and only a higher merit replaces `best`, so ties go to the lowest node id.
            if best.is_none_or(|(most, _)| merit > most) {
                best = Some((merit, to));
            }
        }
        let Some((_, to)) = best else {
            self.waiting.remove(&volume.id);
            return Err(Refused::NotInSync(format!(
                "every member restarted and none is eligible ({}); bring one back, or force one that has data",
                refused.join("; ")
            )));
        };
        let (_, since) = *self.waiting.entry(volume.id).or_insert((volume.epoch, now));
        if reported < volume.in_sync.len() && now < since.after(RESTART_REPORT_TIMEOUT) {
            return Err(Refused::NotInSync(format!(
                "every member restarted; waiting for the others ({})",
                refused.join("; ")
            )));
        }
        Ok(to)
    }
}

/// The report of a node's newest incarnation about its replica, if that incarnation has a lease.
fn current<'r>(
    state: &ClusterState,
    leases: &LeaseTable,
    reports: &'r Reports,
    volume: VolumeId,
    node: NodeId,
    now: Nanos,
) -> Option<(Member, &'r VolumeReport)> {
    let report = reports.get(&node)?;
    let ok = state.is_newest(report.member) && leases.is_alive(report.member, now);
    if !ok {
        return None;
    }
    Some((report.member, report.volumes.get(&volume)?))
}

/// Why a member cannot take over as the incarnation that the in-sync set names.
pub(super) enum Unfit<'r> {
    /// The node has no lease, or does not report the replica.
    Silent,
    /// The node has restarted. Holds the report of the later incarnation.
    Restarted(&'r VolumeReport),
    /// The replica is unhealthy, for this reason.
    Unhealthy(&'r str),
}

/// Whether the incarnation that the in-sync set names for a member is alive and healthy.
pub(super) fn fitness<'r>(
    state: &ClusterState,
    leases: &LeaseTable,
    reports: &'r Reports,
    volume: VolumeId,
    member: Member,
    now: Nanos,
) -> Result<(), Unfit<'r>> {
    let (run, said) = current(state, leases, reports, volume, member.node, now).ok_or(Unfit::Silent)?;
    match &said.health {
        _ if run != member => Err(Unfit::Restarted(said)),
        Health::Unhealthy(why) => Err(Unfit::Unhealthy(why)),
        Health::Healthy => Ok(()),
    }
}

/// The first member that is not known to have restarted. While any such member exists, no restarted member may take
/// over [R6].
pub(super) fn not_restarted(state: &ClusterState, volume: &VolumeRecord) -> Option<Member> {
    volume.in_sync.iter().copied().find(|m| !state.has_restarted(*m))
}

/// Chooses a member, other than the primary, that is alive and healthy as the incarnation that the in-sync set names.
/// Prefers a node that is neither drained nor leaving, then a node that renewed its lease recently, then the lowest
/// [rank](ClusterState::successor_rank).
fn alive_member(
    state: &ClusterState,
    leases: &LeaseTable,
    reports: &Reports,
    volume: &VolumeRecord,
    now: Nanos,
) -> Option<Member> {
    let usable = |m: &&Member| {
        volume.primary != Some(**m) && fitness(state, leases, reports, volume.id, **m, now).is_ok()
    };
    let soon = now.after(with_drift(state.lease) / 2);
    let merit = |m: &Member| {
        (!state.does_full_part(m.node), !leases.is_alive(*m, soon), state.successor_rank(volume, m.node))
    };
    volume.in_sync.iter().filter(usable).min_by_key(|m| merit(m)).copied()
}

/// [R6, R16]: checks that a restarted replica, which reported `said`, may be promoted. It must be healthy, and still
/// hold the content that it had as the member `named`.
///
/// # Errors
/// Why the replica may not be promoted.
pub fn eligible_restarted(volume: &VolumeRecord, named: Member, said: &VolumeReport) -> Result<(), Refused> {
    let report = &said.report;
    if let Health::Unhealthy(why) = &said.health {
        return Err(Refused::NotInSync(format!("is unhealthy: {why}")));
    }
    if mutated(Mutation::R6) {
        return Ok(());
    }
    if report.inconsistent {
        return Err(Refused::NotInSync("was in the middle of a resync".into()));
    }
    let matches =
        (report.epoch, report.reign, report.lineage) == (volume.epoch, volume.reign, volume.lineage);
    match report.trust {
        SuperblockTrust::Sound => {}
        SuperblockTrust::Doubtful if matches => {}
        SuperblockTrust::Doubtful => {
            return Err(Refused::NotInSync(
                "has a doubtful superblock that does not match the config".into(),
            ));
        }
        SuperblockTrust::None => return Err(Refused::NotInSync("has no valid superblock".into())),
    }
    let continues = |run| run == named.incarnation || volume.continued_from.contains(&run);
    match report.member {
        Some(run) if continues(run) => Ok(()),
        Some(run) => Err(Refused::NotInSync(format!(
            "holds the content of run {run}, in sync is run {}",
            named.incarnation
        ))),
        None => Err(Refused::NotInSync("holds content that is not in sync".into())),
    }
}

fn why_not_alive(state: &ClusterState, reports: &Reports, volume: &VolumeRecord, missing: Member) -> String {
    let name = state.node_label(missing.node);
    let said = reports.get(&missing.node).filter(|r| r.member == missing);
    let health = said.and_then(|r| r.volumes.get(&volume.id)).map(|v| &v.health);
    match health {
        Some(Health::Unhealthy(why)) => format!(
            "{name} is in sync but unhealthy ({why}) and no other member can take over; repair its disk and \
             restart {name}, or force"
        ),
        _ => format!(
            "{name} is in sync as run {} and does not answer; bring it back, or force another replica",
            missing.incarnation
        ),
    }
}

#[cfg(test)]
mod tests;
