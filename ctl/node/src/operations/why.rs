//! `why`: asks every node for its state, and has [`explain`] put the cluster's own decisions into words.
//!
//! Needs no leader and changes nothing.

mod explain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_api::why::WhyView;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::NodeId;
use blkrepl_host::task;

use super::Operations;
use crate::cluster::calls::payload::NodeStanding;
use crate::cluster::calls::{self, Handler};
use crate::cluster::lookup::{find_node, find_volume};
use crate::cluster::rpc::{CallError, answered};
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
    let answers = standings(ops, &state).await;
    // `Case::new` below reads the state again, because changes that the answers show may have been applied here
    // meanwhile.
    let has_lease = answers.values().any(|standing| standing.has_lease == Some(true));
    let hint = witness_may_be_ahead(&state, |id| answers.contains_key(&id)).filter(|_| !has_lease);
    let mut case = explain::Case::new(&ops.state(), ops.cluster.control.voters(), ops.config.id, answers);
    if !case.has_quorum() {
        case.lost_quorum = ops.cluster.no_quorum().await;
    }
    // `explain` simulates the cluster once per node, so keep it off this thread, which renews the leases.
    let view = task::spawn_blocking(move || case.explain(id, only)).await.map_err(|e| e.to_string())?;
    let mut view =
        view.ok_or_else(|| format!("volume {volume} was deleted meanwhile; see `blkrepl volume list`"))?;
    if let Some(hint) = hint {
        view.reason = format!("there is no Raft leader. {hint}");
    }
    Ok(view)
}

/// Asks every node for its state, through other nodes if need be. Nodes for which no answer arrives are left out.
async fn standings(ops: &Operations, state: &ClusterState) -> BTreeMap<NodeId, NodeStanding> {
    let cluster = &ops.cluster;
    let of_replicas = |(id, own)| (id, NodeStanding { run: None, has_lease: None, own });
    let asked = state.nodes.keys().map(|&id| (id, id, calls::Standing {})).collect();
    let (mut answers, mut earlier_releases) = (BTreeMap::new(), Vec::new());
    for (id, result) in cluster.call_all(asked, STANDING_TIMEOUT).await {
        match result {
            Ok(standing) => drop(answers.insert(id, *standing)),
            Err(CallError::Unanswered(_)) => {}
            Err(_) => earlier_releases.push((id, id, calls::Replicas {})),
        }
    }
    let reports = answered(cluster.call_all(earlier_releases, STANDING_TIMEOUT).await);
    answers.extend(reports.into_iter().map(of_replicas));
    let mut relays = Vec::new();
    for &of in state.nodes.keys().filter(|id| !answers.contains_key(id)) {
        let others = answers.keys().filter(|id| **id != ops.config.id).take(RELAYS_MAX);
        relays.extend(others.map(|&via| (of, via, calls::ReplicasOf { of })));
    }
    let relayed = answered(cluster.call_all(relays, STANDING_TIMEOUT).await);
    answers.extend(relayed.into_iter().map(of_replicas));
    answers
}

impl Handler<calls::Standing> for Operations {
    async fn handle(self: &Arc<Self>, _: calls::Standing) -> Result<Box<NodeStanding>, Refusal> {
        let (run, has_lease) = (Some(self.cluster.incarnation()), Some(self.cluster.has_lease()));
        Ok(Box::new(NodeStanding { run, has_lease, own: self.own_replicas() }))
    }
}
