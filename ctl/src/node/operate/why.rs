//! `why`: asks every node how it stands, and has [`explain`] put the cluster's own decisions into words.
//!
//! Needs no leader and changes nothing.

mod explain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::types::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{NodeAnswer, NodeCall, call, find, find_node, no_quorum};
use crate::admin::Refusal;
use crate::admin::why::WhyView;
use crate::node::daemon::Node;
use crate::node::status::{OwnReplicas, witness_may_be_ahead};
use crate::process::task;

/// How long a node may take to answer. Longer than for `status`: one that is only slow would be taken for dead.
const PATIENCE: Duration = Duration::from_millis(1500);
/// So many other nodes are asked for one that the asked node does not reach.
const RELAYS_MAX: usize = 2;

/// What a node says of itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Standing {
    /// Its run, which may not be registered yet; `None`: it did not say.
    run: Option<Incarnation>,
    /// It has a lease; `None`: it did not say.
    has_lease: Option<bool>,
    own: OwnReplicas,
}

impl Standing {
    pub(super) fn of(node: &Node) -> Self {
        Self { run: Some(node.incarnation()), has_lease: Some(node.has_lease()), own: node.own_replicas() }
    }
}

/// Explains a volume, for all nodes or one.
pub(super) async fn why(node: &Arc<Node>, volume: &str, only: Option<&str>) -> Result<WhyView, Refusal> {
    let state = node.state();
    let id = find(&state, volume)?.id;
    let only = only.map(|name| find_node(&state, name)).transpose()?;
    let mut answers = ask(node, state.nodes.keys().map(|id| (*id, *id)).collect()).await;
    let relays: Vec<NodeId> =
        answers.keys().copied().filter(|id| *id != node.config.id).take(RELAYS_MAX).collect();
    let silent = state.nodes.keys().filter(|id| !answers.contains_key(id));
    let relayed = silent.flat_map(|of| relays.iter().map(move |via| (*of, *via))).collect();
    answers.extend(ask(node, relayed).await);
    // Read again: what the answers tell of may have been applied here meanwhile.
    let has_lease = answers.values().any(|standing| standing.has_lease == Some(true));
    let hint = witness_may_be_ahead(&state, |id| answers.contains_key(&id)).filter(|_| !has_lease);
    let mut case = explain::Case::new(&node.state(), node.control.voters(), node.config.id, answers);
    if !case.has_quorum() {
        case.lost_quorum = no_quorum(node).await;
    }
    // It plays a cluster once for each node, and this thread keeps the leases.
    let view = task::spawn_blocking(move || case.explain(id, only)).await.map_err(|e| e.to_string())?;
    let mut view =
        view.ok_or_else(|| format!("volume {volume} was deleted meanwhile; see `blkrepl volume list`"))?;
    if let Some(hint) = hint {
        view.reason = format!("there is no Raft leader. {hint}");
    }
    Ok(view)
}

/// Asks nodes, each over the node named second. Who says nothing is missing in what this gives.
async fn ask(node: &Arc<Node>, whom: Vec<(NodeId, NodeId)>) -> BTreeMap<NodeId, Standing> {
    let mut asked = JoinSet::new();
    for (of, via) in whom {
        let node = Arc::clone(node);
        asked.spawn(async move { Some((of, standing(&node, of, via).await?)) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

async fn standing(node: &Arc<Node>, of: NodeId, via: NodeId) -> Option<Standing> {
    // A node of an earlier release refuses the first call.
    if of == via
        && let NodeAnswer::Standing(standing) = call(node, of, NodeCall::Standing, PATIENCE).await.ok()?
    {
        return Some(*standing);
    }
    let question = if of == via { NodeCall::Replicas } else { NodeCall::ReplicasOf(of) };
    let Ok(NodeAnswer::Replicas(own)) = call(node, via, question, PATIENCE).await else { return None };
    Some(Standing { run: None, has_lease: None, own })
}
