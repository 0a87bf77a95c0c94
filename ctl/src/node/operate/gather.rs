//! What `status` is made of: every node's own word, and whom the asked node misses.
//!
//! Who does not answer the asked node may answer the others. So for a silent primary they are asked, too: a
//! volume that is served is shown as served, whichever cable is out.
//!
//! `status` is quick, and takes a slow node for a silent one. Whoever raises alarms asks for [`patient_status`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::ClusterState;
use blkrepl_engine::control::forecast::is_quorum;
use blkrepl_engine::types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::admin::{MissingView, StatusView};
use crate::node::daemon::Node;
use crate::node::services::has_lease;
use crate::node::status::{Gathered, OwnReplicas, node_name};

use super::{NodeAnswer, NodeCall, STATUS_CALL_TIMEOUT, call};

/// How long another node may take to ask a third.
const RELAYED_CALL_TIMEOUT: Duration = Duration::from_millis(600);
/// Longest wait of a patient status, whatever is asked for.
const PATIENCE_MAX: Duration = Duration::from_secs(20);
/// How long it lets a node alone between an answer and the next question.
const PAUSE: Duration = Duration::from_millis(250);

/// Cluster state and every node's own word, merged.
pub async fn status(node: &Arc<Node>) -> StatusView {
    let asked = others(node).into_iter().map(|id| (id, id, NodeCall::Replicas)).collect();
    complete(node, ask(node, asked, STATUS_CALL_TIMEOUT).await, RELAYED_CALL_TIMEOUT).await
}

/// The same, once every node has answered and every volume is served, or else after `patience`. A silent primary may
/// add a quarter of that, or the time that it adds to [`status`].
///
/// Nodes are asked again and again meanwhile: what one said before a failover does not fit the cluster state after it.
pub(super) async fn patient_status(node: &Arc<Node>, patience: Duration) -> StatusView {
    let patience = patience.clamp(STATUS_CALL_TIMEOUT, PATIENCE_MAX);
    let (give_up, others) = (Instant::now() + patience, others(node));
    let question = |of, pause| {
        let node = Arc::clone(node);
        async move {
            sleep(pause).await;
            (of, call(&node, of, NodeCall::Replicas, patience).await)
        }
    };
    let mut asked: JoinSet<_> = others.iter().map(|of| question(*of, Duration::ZERO)).collect();
    let mut answers = BTreeMap::new();
    while let Ok(Some(Ok((of, answer)))) = timeout_at(give_up, asked.join_next()).await {
        if let Ok(NodeAnswer::Replicas(replicas)) = answer {
            answers.insert(of, replicas);
        }
        if answers.len() == others.len() && is_all_served(node, answers.clone()) {
            break;
        }
        asked.spawn(question(of, PAUSE));
    }
    drop(asked);
    complete(node, answers, RELAYED_CALL_TIMEOUT.max(patience / 4)).await
}

fn others(node: &Node) -> Vec<NodeId> {
    node.state().nodes.keys().copied().filter(|id| *id != node.config.id).collect()
}

/// By these answers of the others, every volume is served or demoted.
fn is_all_served(node: &Node, answers: BTreeMap<NodeId, OwnReplicas>) -> bool {
    merged(node, answers).volumes.iter().all(|v| v.serving || v.demoted)
}

fn merged(node: &Node, mut answers: BTreeMap<NodeId, OwnReplicas>) -> StatusView {
    answers.insert(node.config.id, node.own_replicas());
    // Read last: what the answers tell of may have been applied here meanwhile.
    let state = node.state();
    let (my_name, leader) = (&node.config.name, node.control.leader());
    Gathered { state: &state, me: node.me(), my_name, leader, voters: node.control.voters(), answers }.view()
}

/// Makes a status of the others' answers. Those who answered are asked for the primaries that did not.
async fn complete(
    node: &Arc<Node>,
    mut answers: BTreeMap<NodeId, OwnReplicas>,
    relay_limit: Duration,
) -> StatusView {
    let mut relays = Vec::new();
    for of in silent_primaries(&node.state(), &answers, node.config.id) {
        relays.extend(answers.keys().map(|via| (of, *via, NodeCall::ReplicasOf(of))));
    }
    let relayed = ask(node, relays, relay_limit).await;
    let silent: BTreeSet<u64> = relayed.keys().map(|id| id.0).collect();
    answers.extend(relayed);
    let mut view = merged(node, answers);
    // The founders of a cluster use TLS before its state says so.
    view.tls.on = node.trust.is_required();
    view.tls.checks_local_users = node.trust.checks_local_users();
    view.tls.digest = node.trust.digest();
    for node in view.nodes.iter_mut().filter(|node| silent.contains(&node.id)) {
        // It answered another one.
        node.reachable = false;
    }
    if !has_lease(node) {
        let why = format!("this is out of date: {} has no lease, and runs no service", view.asked);
        view.services.iter_mut().for_each(|service| service.reason = Some(why.clone()));
    }
    if view.volumes.iter().any(|v| !v.serving && !v.demoted)
        && let Some(why) = missing_quorum(node).await
    {
        let idle = view.volumes.iter_mut().filter(|v| !v.serving && !v.demoted);
        idle.for_each(|v| v.note = Some(why.clone()));
    }
    if view.cluster.is_none() {
        view.missing = missing_founders(node).await;
    }
    view
}

/// Founders that this node does not find.
async fn missing_founders(node: &Node) -> Vec<MissingView> {
    let name = |id: NodeId| {
        let founder = node.config.founders.iter().find(|f| f.id == id);
        founder.map_or_else(|| id.to_string(), |f| f.name.clone())
    };
    let missing = node.control.missing().await.into_iter();
    missing.map(|m| MissingView { node: name(m.node), control: m.addr, why: m.why }).collect()
}

/// Asks for the replicas of nodes, each over the node named second. Those of whom nobody can say anything are
/// missing in what this gives.
async fn ask(
    node: &Arc<Node>,
    whom: Vec<(NodeId, NodeId, NodeCall)>,
    limit: Duration,
) -> BTreeMap<NodeId, OwnReplicas> {
    let mut asked = JoinSet::new();
    for (of, via, question) in whom {
        let node = Arc::clone(node);
        asked.spawn(async move { (of, call(&node, via, question, limit).await) });
    }
    let mut answers = BTreeMap::new();
    while let Some(answered) = asked.join_next().await {
        if let Ok((of, Ok(NodeAnswer::Replicas(replicas)))) = answered {
            answers.insert(of, replicas);
        }
    }
    answers
}

/// Nodes that are to serve a volume and did not answer.
fn silent_primaries(
    state: &ClusterState,
    answers: &BTreeMap<NodeId, OwnReplicas>,
    me: NodeId,
) -> BTreeSet<NodeId> {
    let primaries = state.volumes.values().filter_map(|v| v.primary).map(|m| m.node);
    primaries.filter(|id| *id != me && !answers.contains_key(id)).collect()
}

/// Which voters are missing, if no majority of them is there.
async fn missing_quorum(node: &Node) -> Option<String> {
    let missing = node.control.missing().await;
    // A leader needs a majority for each lease that it grants. It may reach voters that this node does not.
    let reaches_leader = node.control.leader().is_some_and(|leader| missing.iter().all(|m| m.node != leader));
    if reaches_leader && node.has_lease() {
        return None;
    }
    let state = node.state();
    let name = |id| node_name(&state, id);
    let missing = missing.iter().map(|m| format!("{} at {} ({})", name(m.node), m.addr, m.why)).collect();
    lost_quorum(missing, node.control.voters().len().max(1))
}

fn lost_quorum(missing: Vec<String>, voters: usize) -> Option<String> {
    (!is_quorum(voters.saturating_sub(missing.len()), voters)).then(|| {
        let missing = missing.join(", ");
        format!(
            "the cluster decides nothing without a majority of the {voters} voters; missing: {missing}. Start them, \
             or repair the network"
        )
    })
}

/// Why nothing can be decided, and what helps; `None` if a majority of the voters is there.
pub(super) async fn no_quorum(node: &Node) -> Option<String> {
    let why = missing_quorum(node).await?;
    Some(format!(
        "{why}. If they are lost for good, stop this node and run `blkrepl cluster recover --config {} --force`",
        node.config.file.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_lost_with_half_of_the_voters_and_they_are_named() {
        let missing = |n: usize| (0..n).map(|n| format!("n{n}")).collect::<Vec<_>>();
        let lost = |n, voters| lost_quorum(missing(n), voters).is_some();
        assert_eq!([lost(0, 1), lost(0, 3), lost(1, 3), lost(2, 5)], [false; 4]);
        assert_eq!([lost(1, 2), lost(2, 3), lost(2, 4), lost(3, 5)], [true; 4]);
        assert!(lost_quorum(missing(2), 3).unwrap().contains("missing: n0, n1."));
    }
}
