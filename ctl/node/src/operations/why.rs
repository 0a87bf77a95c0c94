//! `why`: asks every node for its state, and has [`explain`] put the cluster's own decisions into words.
//!
//! Needs no leader and changes nothing.

mod explain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::why::WhyView;
use blkrepl_cluster::{ClusterState, Level};
use blkrepl_core::types::NodeId;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::NodeStanding;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{find_node, find_volume};
use blkrepl_membership::cluster::pages::Scope;
use blkrepl_membership::cluster::reports::OwnReplicas;
use blkrepl_membership::cluster::rpc::CallError;

use super::Operations;
use crate::operations::status::merge::witness_may_be_ahead;

/// How long a node may take to answer. Longer than for `status`: a slow node would otherwise be taken for dead.
const STANDING_TIMEOUT: Duration = Duration::from_millis(1500);
/// How many other nodes are asked to relay the question to a node that the asked node cannot reach.
const RELAYS_MAX: usize = 2;

/// Explains a volume, for all nodes or one.
pub(crate) async fn why(ops: &Arc<Operations>, volume: &str, only: Option<&str>) -> Result<WhyView, Refusal> {
    let state = ops.state();
    let id = find_volume(&state, volume)?.id;
    let only = only.map(|name| find_node(&state, name)).transpose()?;
    let scope = Scope::Only(
        state.volumes_behind_services().into_iter().filter(|other| *other != id).chain([id]).collect(),
    );
    let answers = standings(ops, &state, &scope).await;
    // `Case::new` below reads the state again, because changes that the answers show may have been applied here
    // meanwhile.
    let has_lease = answers.values().any(|standing| standing.has_lease == Some(true));
    let hint = if has_lease { None } else { witness_may_be_ahead(&state, |id| answers.contains_key(&id)) };
    let mut case =
        explain::Case::new(&ops.state(), ops.cluster.control.settled_voters(), ops.config.id, answers);
    case.narrow_to(id);
    if !case.has_quorum() {
        case.lost_quorum = ops.cluster.no_quorum().await;
    }
    // `explain` simulates the cluster once per node, so keep it off this thread, which renews the leases.
    let view = task::spawn_blocking(move || case.explain(id, only)).await.map_err(Refusal::failed)?;
    let mut view = view.ok_or_else(|| {
        Refusal::failed(format!("volume {volume} was deleted meanwhile; see `blkrepl volume list`"))
    })?;
    if let Some(hint) = hint {
        view.reason = format!("there is no Raft leader. {hint}");
    }
    Ok(view)
}

/// Asks every node for its state, through other nodes if need be. Nodes for which no answer arrives are left out.
async fn standings(ops: &Operations, state: &ClusterState, scope: &Scope) -> BTreeMap<NodeId, NodeStanding> {
    let cluster = &ops.cluster;
    let of_report =
        |(id, own): (_, OwnReplicas)| (id, NodeStanding { run: own.run, has_lease: own.has_lease, own });
    let mut answers = BTreeMap::new();
    let mut asked = Vec::from_iter(state.nodes.keys().copied());
    // The report of an earlier release lacks the incarnation, and the first release has only that report.
    if state.level < Level::MANY_VOLUMES {
        let calls = asked.drain(..).map(|id| (id, id, calls::Standing {})).collect();
        for (id, result) in cluster.call_all(calls, STANDING_TIMEOUT).await {
            match result {
                Ok(standing) => drop(answers.insert(id, *standing)),
                Err(CallError::Unanswered(_)) => {}
                Err(_) => asked.push(id),
            }
        }
        answers.values_mut().for_each(|standing| standing.own.sort());
    }
    let asked = asked.into_iter().map(|id| (id, id)).collect();
    answers.extend(cluster.reports(asked, scope, STANDING_TIMEOUT).await.into_iter().map(of_report));
    let mut relays = Vec::new();
    for &of in state.nodes.keys().filter(|id| !answers.contains_key(id)) {
        let others = answers.keys().filter(|id| **id != ops.config.id).take(RELAYS_MAX);
        relays.extend(others.map(|&via| (via, of)));
    }
    let relayed = cluster.reports(relays, scope, STANDING_TIMEOUT).await;
    answers
        .extend(relayed.into_iter().map(|(id, own)| (id, NodeStanding { run: None, has_lease: None, own })));
    answers
}

impl Handler<calls::Standing> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::Standing) -> Result<Box<NodeStanding>, Refusal> {
        let run = Some(self.cluster.incarnation());
        let has_lease = Some(self.cluster.has_lease());
        Ok(Box::new(NodeStanding { run, has_lease, own: self.own_replicas() }))
    }
}
