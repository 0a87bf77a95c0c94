//! The forecast for the death of each node, which the judgement of health needs. It is cached, because `status` is
//! polled often, and its inputs rarely change.

use std::collections::BTreeSet;
use std::sync::Arc;

use blkrepl_cluster::forecast::Scene;
use blkrepl_cluster::health::Losses;
use blkrepl_cluster::{ClusterState, NodeReport, Reports, VolumeReport};
use blkrepl_core::types::{Health, Incarnation, Member, NodeId, ReplicaReport, VolumeId};
use blkrepl_membership::cluster::reports::{OwnReplica, OwnReplicas};
use tokio::sync::{Mutex, oneshot};

/// What a node has said of itself: its id, its incarnation and whether it has a lease, if known, and its replicas.
pub(crate) type Said<'a> = (NodeId, Option<Incarnation>, Option<bool>, &'a OwnReplicas);

/// The inputs of a forecast. Unlike a [`Scene`], it shares the cluster state.
#[derive(Clone)]
pub(crate) struct Sight {
    pub state: Arc<ClusterState>,
    voters: BTreeSet<NodeId>,
    present: BTreeSet<NodeId>,
    reports: Reports,
}

/// The report that a replica's node sends with its lease renewals; `None` while the replica is being opened.
pub(crate) fn report_of(replica: &OwnReplica) -> Option<(VolumeId, VolumeReport)> {
    let status = replica.status.as_ref();
    let health = replica.failure.clone().map(Health::Unhealthy).or_else(|| Some(status?.health.clone()))?;
    let report = status.map_or_else(ReplicaReport::of_nothing, |status| status.report);
    Some((replica.volume, VolumeReport { health, report }))
}

impl Sight {
    pub(crate) fn new(state: Arc<ClusterState>, voters: BTreeSet<NodeId>, answers: &[Said<'_>]) -> Self {
        // A node that cannot write to its directory answers, but is of no use in a failover.
        let answers = Vec::from_iter(answers.iter().copied().filter(|(.., own)| own.dir_fault.is_none()));
        // A node without a lease counts as cut off only if another node has one. If no node has a lease, there is no
        // leader, and the next leader may reach all of them.
        let is_led = answers.iter().any(|(_, _, has_lease, _)| *has_lease == Some(true));
        let report = |&(node, run, has_lease, own): &Said<'_>| {
            let member = Member { node, incarnation: run.or(state.newest(node))? };
            let volumes = own.replicas.iter().filter_map(report_of).collect();
            let is_cut_off = is_led && has_lease == Some(false);
            (!is_cut_off).then_some((node, NodeReport { member, volumes }))
        };
        let reports = answers.iter().filter_map(report).collect();
        Self { state, voters, present: answers.iter().map(|(node, ..)| *node).collect(), reports }
    }

    pub(crate) fn scene(self) -> Scene {
        let Self { state, voters, present, reports } = self;
        Scene { state: Arc::unwrap_or_clone(state), voters, present, reports }
    }

    fn is_same(&self, other: &Self) -> bool {
        (self.state.applied, &self.voters, &self.present, &self.reports)
            == (other.state.applied, &other.voters, &other.present, &other.reports)
    }
}

/// What stops with each node, and with each zone.
type Forecast = (Losses, Losses);

/// The last forecast, with its inputs.
#[derive(Default)]
pub(crate) struct Foresight(Arc<Mutex<Option<(Sight, Forecast)>>>);

impl Foresight {
    /// What stops with each node, and with each zone; `None` if no thread can be started. Only one forecast is computed
    /// at a time.
    pub(super) async fn losses(&self, sight: &Sight) -> Option<(Losses, Losses)> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        if let Some((_, losses)) = last.as_ref().filter(|(seen, _)| seen.is_same(sight)) {
            return Some(losses.clone());
        }
        let sight = sight.clone();
        let (answer, answered) = oneshot::channel();
        let forecast = move || {
            let scene = sight.clone().scene();
            let losses = (scene.losses(), scene.zone_losses());
            *last = Some((sight, losses.clone()));
            let _caller_has_left = answer.send(losses);
        };
        // Not on this thread, which renews the leases. Nor in tokio's pool, whose threads may all wait for a hung disk.
        std::thread::Builder::new().name("forecast".into()).spawn(forecast).ok()?;
        answered.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::{cluster, own};

    use super::*;

    #[tokio::test]
    async fn the_forecast_is_kept_until_an_input_changes_and_a_node_without_a_lease_takes_nothing_over() {
        let state = Arc::new(cluster(&[1, 2]));
        let foresight = Foresight::default();
        let one = own(1, true, vec![]);
        let two = own(2, false, vec![]);
        let three = OwnReplicas::default();
        let sight = |has_lease| {
            let said = [(1, true, &one), (2, has_lease, &two), (3, true, &three)];
            let said = said.map(|(node, has_lease, own)| (NodeId(node), None, Some(has_lease), own));
            Sight::new(Arc::clone(&state), [1, 2, 3].map(NodeId).into(), &said)
        };
        assert!(foresight.losses(&sight(true)).await.unwrap().0["n1"].volumes.is_empty());
        foresight.0.lock().await.as_mut().unwrap().1.0.clear();
        assert!(foresight.losses(&sight(true)).await.unwrap().0.is_empty(), "it is computed again");
        assert_eq!(foresight.losses(&sight(false)).await.unwrap().0["n1"].volumes, ["vol0"]);
    }
}
