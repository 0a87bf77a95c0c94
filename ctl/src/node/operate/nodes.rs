//! Nodes that go, and are serviced. As with replicas, each request takes one step, and is asked again until all
//! is done.

use std::sync::Arc;

use blkrepl_engine::control::{ClusterOp, ClusterState, Duty, VolumeRecord};
use blkrepl_engine::types::NodeId;

use super::giving_up::{self, Terms};
use super::{NodeCall, STATUS_CALL_TIMEOUT, call, find_node, gather, no_quorum, replicas, submit};
use crate::admin::events::NewEvent;
use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::daemon::Node;

/// What it means that a cluster is small, if it is.
pub(super) fn meaning(state: &ClusterState) -> Option<String> {
    let names: Vec<&str> = state.nodes.values().map(|node| node.name.as_str()).collect();
    match names[..] {
        [one] => Some(format!("{one} is the only node now: no other node takes over when it fails")),
        [one, other] => Some(format!(
            "The cluster has two nodes, {one} and {other}. One of them votes. When that one fails, the other does not \
             take over. Add a third node, which may be a small one that only votes: `blkrepl node add NAME {}`",
            if state.security.is_some() { "--vote-only" } else { "--witness" }
        )),
        _ => None,
    }
}

/// Whether a node answers as it should for what is to be done.
async fn check_presence(node: &Arc<Node>, id: NodeId, name: &str, lost: bool) -> Result<(), Refusal> {
    let answers = call(node, id, NodeCall::Replicas, STATUS_CALL_TIMEOUT * 2).await.is_ok();
    match (answers, lost) {
        (true, true) => {
            Err(RefusalKind::Invalid.with(format!("{name} answers, so it is not lost; leave --lost out")))
        }
        (false, false) => Err(RefusalKind::Unreachable.with(format!(
            "{name} does not answer. Start it, so that it can hand its volumes over. If it is gone for good, add \
             --lost"
        ))),
        _ => Ok(()),
    }
}

/// Takes a node out, with its replicas.
pub(super) async fn remove(node: &Arc<Node>, name: &str, terms: Terms) -> Result<Done, Refusal> {
    let state = node.state();
    let id = find_node(&state, name)?;
    check_removal(node, &state, id, name, terms.lost).await?;
    // All is judged first: a node that has to stay for one volume or service keeps all its copies.
    let here = volumes_on(&state, id);
    let held = here.iter().filter_map(|v| Some((*v, replicas::check_removable(&state, v, id).err()?)));
    replicas::none_held_up(held)?;
    giving_up::check_equal(node, &here, name, terms).await?;
    let services = if terms.lost { Vec::new() } else { super::services::plan_move_off(&state, id)? };
    if terms.dry_run {
        let mut lines = Vec::new();
        for record in here {
            lines.push(replicas::plan(node, &state, record, id).await?);
        }
        lines.extend(services.into_iter().chain([format!("{name} would leave the cluster")]));
        return Ok(Done::of_cluster(lines.join("\n")));
    }
    if let Some(record) = here.first() {
        return Ok(replicas::remove_from(node, &state, record, id).await?.going());
    }
    leave(node, &state, id, name).await
}

/// The volumes that have a replica on a node, by name.
fn volumes_on(state: &ClusterState, id: NodeId) -> Vec<&VolumeRecord> {
    let mut here: Vec<_> = state.volumes.values().filter(|v| v.replica(id).is_some()).collect();
    here.sort_by_key(|record| &record.name);
    here
}

async fn check_removal(
    node: &Arc<Node>,
    state: &ClusterState,
    id: NodeId,
    name: &str,
    lost: bool,
) -> Result<(), Refusal> {
    if state.nodes.len() == 1 {
        let text = format!("{name} is the only node; to end the cluster, stop it and remove its files");
        return Err(RefusalKind::Invalid.with(text));
    }
    if id == node.config.id {
        let text = format!("{name} cannot remove itself; run the command on another node");
        return Err(RefusalKind::Invalid.with(text));
    }
    if let Some(why) = no_quorum(node).await {
        return Err(RefusalKind::NoQuorum.with(why));
    }
    // On its way out it may have ended already.
    if state.duties.get(&id) == Some(&Duty::Leaving) {
        return Ok(());
    }
    check_presence(node, id, name, lost).await
}

/// The last steps of a node without replicas: others vote in its place, then the cluster forgets it.
async fn leave(node: &Arc<Node>, state: &ClusterState, id: NodeId, name: &str) -> Result<Done, Refusal> {
    if state.duties.get(&id) != Some(&Duty::Leaving) {
        submit(node, ClusterOp::SetDuty { node: id, duty: Some(Duty::Leaving) }).await?;
        return Ok(Done::of_cluster(format!("{name} is being taken out")).going());
    }
    if let Some(step) = super::services::move_off(node, id).await? {
        return Ok(step);
    }
    if node.control.voters().contains(&id) {
        return Ok(Done::of_cluster(format!("{name} hands its vote over")).going());
    }
    submit(node, ClusterOp::RemoveNode { node: id }).await?;
    let text = format!("{name} is no longer part of the cluster");
    node.events.record(None, NewEvent::new("node_removed", text.clone()));
    let state = node.state();
    let sentences: Vec<String> =
        [Some(text), single_copies(&state), meaning(&state)].into_iter().flatten().collect();
    Ok(Done::of_cluster(sentences.join(". ")))
}

/// Names the volumes that the loss of one disk would end.
fn single_copies(state: &ClusterState) -> Option<String> {
    let single = state.volumes.values().filter(|v| v.replicas.len() == 1);
    let mut names: Vec<&str> = single.map(|v| v.name.as_str()).collect();
    names.sort_unstable();
    let text =
        format!("There is only one copy of {}; `blkrepl volume add-replica` makes another", names.join(", "));
    (!names.is_empty()).then_some(text)
}

/// Copies a node's replicas to another one, then takes it out.
pub(super) async fn replace(
    node: &Arc<Node>,
    old: &str,
    by: &str,
    terms: Terms,
    as_file: bool,
) -> Result<Done, Refusal> {
    let (state, lost) = (node.state(), terms.lost);
    let new = state.node_by_name(by).ok_or_else(|| {
        RefusalKind::NotFound.with(format!(
            "no node is named {by}; let it join first: `blkrepl node add {by}` here, then `blkrepl join TOKEN \
             --listen ADDRESS` there"
        ))
    })?;
    let id = find_node(&state, old)?;
    if id == new.id {
        return Err(RefusalKind::Invalid.with(format!("{old} cannot replace itself")));
    }
    check_removal(node, &state, id, old, lost).await?;
    if new.incarnation.is_none() {
        let text = format!("{by} has not run yet; start it (`systemctl enable --now blkrepl` there)");
        return Err(RefusalKind::Unreachable.with(text));
    }
    giving_up::check_equal(node, &volumes_on(&state, id), old, terms).await?;
    if let Some(step) = replicas::pass_on(node, &state, id, new.id, lost, as_file).await? {
        return Ok(step.going());
    }
    super::services::pass_on(node, old, by).await?;
    leave(node, &state, id, old).await
}

/// Moves what a node serves to others, and lets it take over nothing while they can.
pub(super) async fn drain(node: &Arc<Node>, name: &str) -> Result<Done, Refusal> {
    let state = node.state();
    let id = find_node(&state, name)?;
    if state.does_full_part(id) {
        submit(node, ClusterOp::SetDuty { node: id, duty: Some(Duty::Drained) }).await?;
        node.events.record(None, NewEvent::new("node_drained", format!("{name} is drained")));
        return Ok(Done::of_cluster(format!("{name} moves its volumes to other nodes")).going());
    }
    if let Some(step) = super::services::move_off(node, id).await? {
        return Ok(step);
    }
    let here = || state.volumes.values().filter(|v| v.primary.is_some_and(|primary| primary.node == id));
    // The replica of an idle volume counts as in sync for some seconds after its node has died.
    let nodes = gather::status(node).await.nodes;
    let is_silent = |other: NodeId| nodes.iter().any(|n| n.id == other.0 && !n.reachable);
    for record in here() {
        // Never to a node that is drained, too: they would pass it to and fro.
        let mut successors = replicas::successors(&state, record, id).into_iter();
        let successor = successors.find(|m| state.does_full_part(m.node) && !is_silent(m.node));
        if let (Some(successor), Some(primary)) = (successor, record.primary) {
            return Ok(replicas::hand_over(node, record, primary, successor.node).await?.going());
        }
    }
    let names = |of: &dyn Fn(&VolumeRecord) -> bool| {
        here().filter(|v| of(v)).map(|v| v.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let others = |v: &VolumeRecord| v.replicas.iter().any(|r| r.node != id && state.does_full_part(r.node));
    let (waiting, stuck) = (names(&others), names(&|v| !others(v)));
    if !waiting.is_empty() {
        let mut text = format!("{name} still serves {waiting}: no other replica is in sync yet");
        for other in
            state.nodes.values().filter(|n| is_silent(n.id) && here().any(|v| v.replica(n.id).is_some()))
        {
            text += &format!("; {} does not answer, start it", other.name);
        }
        return Ok(Done::of_cluster(text).going());
    }
    if !stuck.is_empty() {
        return Err(format!(
            "no other node can serve {stuck}, so {name} still does. All other volumes have moved. Add a replica \
             (`blkrepl volume add-replica`) or undrain another node, and repeat the command"
        )
        .into());
    }
    Ok(Done::of_cluster(format!("{name} serves nothing; `blkrepl node undrain {name}` ends that")))
}

/// Lets a node do its full part again. What it served stays where it is.
pub(super) async fn undrain(node: &Arc<Node>, name: &str) -> Result<Done, Refusal> {
    let state = node.state();
    let id = find_node(&state, name)?;
    if !state.does_full_part(id) {
        submit(node, ClusterOp::SetDuty { node: id, duty: None }).await?;
        node.events.record(None, NewEvent::new("node_undrained", format!("{name} may serve volumes again")));
    }
    Ok(Done::of_cluster(format!("{name} may serve volumes again; `blkrepl move` gives it one")))
}
