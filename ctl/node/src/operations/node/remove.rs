//! Removes and replaces nodes. As with replicas, each request takes one step, and the caller repeats it until
//! all is done.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::{NodeRemove, NodeReplace};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, ClusterState, Duty, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;

use crate::operations::status::partial_status;
use crate::operations::volume::batch;
use crate::operations::volume::removal::{self, RemovalOptions};
use crate::operations::volume::replicas;
use crate::operations::{Operations, services};

/// A warning about the limits of a cluster with only one or two nodes.
pub(crate) fn meaning(state: &ClusterState) -> Option<String> {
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

/// Fails if the node answers although it is declared `lost`, or is silent although it is not.
async fn check_presence(cluster: &Cluster, id: NodeId, name: &str, lost: bool) -> Result<(), Refusal> {
    let answers = cluster.probe(id, STATUS_CALL_TIMEOUT * 2).await.is_ok();
    match (answers, lost) {
        (true, true) => {
            Err(Refusal::invalid(format!("{name} answers, so it is not lost; leave --lost out")))
        }
        (false, false) => Err(RefusalKind::Unreachable.with(format!(
            "{name} does not answer. Start it, so that it can hand its volumes over. If it is gone for good, add \
             --lost"
        ))),
        _ => Ok(()),
    }
}

/// Takes one step of removing a node, with its replicas, from the cluster.
pub(crate) async fn remove(ops: &Arc<Operations>, request: &NodeRemove) -> Result<Done, Refusal> {
    let NodeRemove { node: ref name, lost, discard_differing, dry_run } = *request;
    let terms = RemovalOptions { lost, discard_differing, dry_run };
    let state = ops.state();
    let id = find_node(&state, name)?;
    check_removal(&ops.cluster, &state, id, name, terms.lost).await?;
    // Check everything before the first change, so that a node that cannot leave because of one volume or service loses
    // none of its replicas.
    let here = volumes_on(&state, id);
    let held = here.iter().filter_map(|v| Some((*v, replicas::check_removable(&state, v, id).err()?)));
    replicas::none_held_up(held)?;
    removal::check_equal(ops, &here, name, terms).await?;
    let services = if terms.lost { Vec::new() } else { services::plan_move_off(&state, id)? };
    if terms.dry_run {
        let mut lines = Vec::new();
        for record in here {
            lines.push(replicas::plan(&ops.cluster, &state, record, id).await?);
        }
        lines.extend(services.into_iter().chain([format!("{name} would leave the cluster")]));
        return Ok(Done::of_cluster(lines.join("\n")));
    }
    let remove = |record: &&VolumeRecord| {
        let ops = Arc::clone(ops);
        let record = (*record).clone();
        async move { replicas::remove_from(&ops, &record, id).await }
    };
    let removals = here.iter().take(batch::size(&state)).map(remove).collect();
    if let Some(step) = batch::sum_up(batch::run(tokio::time::Instant::now(), removals).await)? {
        return Ok(step.going());
    }
    leave(ops, &state, id, name, terms.lost).await
}

/// The volumes that have a replica on a node, sorted by name.
fn volumes_on(state: &ClusterState, id: NodeId) -> Vec<&VolumeRecord> {
    let mut here: Vec<_> = state.volumes.values().filter(|v| v.replica(id).is_some()).collect();
    here.sort_by_key(|record| &record.name);
    here
}

async fn check_removal(
    cluster: &Cluster,
    state: &ClusterState,
    id: NodeId,
    name: &str,
    lost: bool,
) -> Result<(), Refusal> {
    if state.nodes.len() == 1 {
        let text = format!("{name} is the only node; to end the cluster, stop it and remove its files");
        return Err(Refusal::invalid(text));
    }
    if id == cluster.config.id {
        let text = format!("{name} cannot remove itself; run the command on another node");
        return Err(Refusal::invalid(text));
    }
    cluster.judge(ClusterOp::SetDuty { node: id, duty: Some(Duty::Leaving) })?;
    cluster.check_quorum().await?;
    // Do not probe a node that is already leaving: it may have stopped, and its removal must still finish.
    if state.duties.get(&id) == Some(&Duty::Leaving) {
        return Ok(());
    }
    check_presence(cluster, id, name, lost).await
}

/// Takes one of the last steps in removing a node that has no replicas: its services move away, another node takes over
/// its vote, and then the cluster forgets the node.
async fn leave(
    ops: &Arc<Operations>,
    state: &ClusterState,
    id: NodeId,
    name: &str,
    lost: bool,
) -> Result<Done, Refusal> {
    if state.duties.get(&id) != Some(&Duty::Leaving) {
        ops.cluster.submit(ClusterOp::SetDuty { node: id, duty: Some(Duty::Leaving) }).await?;
        return Ok(Done::of_cluster(format!("{name} is being taken out")).going());
    }
    if let Some(step) = services::move_off(ops, id).await? {
        return Ok(step);
    }
    if ops.cluster.control.voters().contains(&id) {
        let mut text =
            format!("{name} hands its vote over, as soon as the new voters answer and hold the Raft log");
        for other in partial_status(ops, &[]).await.nodes.iter().filter(|n| !n.reachable && n.id != id.0) {
            text += &format!("; {} does not answer", other.name);
        }
        return Ok(Done::of_cluster(text).going());
    }
    ops.cluster.submit(ClusterOp::RemoveNode { node: id }).await?;
    let text = format!("{name} is no longer part of the cluster");
    ops.events.record(None, NewEvent::new(EventKind::NodeRemoved, text.clone()));
    // A node that runs deletes its keys when it learns of its removal.
    let keeps_authority = lost && state.security.is_some() && !state.only_votes(id);
    let warning = keeps_authority.then(|| {
        "It has the key of the certificate authority; if its disk may be in the wrong hands, type `blkrepl secure \
         --rotate`"
            .into()
    });
    let state = ops.state();
    let sentences: Vec<String> =
        [Some(text), warning, single_copies(&state), meaning(&state)].into_iter().flatten().collect();
    Ok(Done::of_cluster(sentences.join(". ")))
}

/// Names the volumes that have only one replica.
fn single_copies(state: &ClusterState) -> Option<String> {
    let single = state.volumes.values().filter(|v| v.replicas.len() == 1);
    let mut names: Vec<&str> = single.map(|v| v.name.as_str()).collect();
    names.sort_unstable();
    let text =
        format!("There is only one copy of {}; `blkrepl volume add-replica` makes another", names.join(", "));
    (!names.is_empty()).then_some(text)
}

/// Takes one step of replacing a node: its replicas are copied to the node `by`, and then the node is removed.
pub(crate) async fn replace(ops: &Arc<Operations>, request: &NodeReplace) -> Result<Done, Refusal> {
    let NodeReplace { node: ref old, ref by, lost, discard_differing, .. } = *request;
    let terms = RemovalOptions { lost, discard_differing, dry_run: false };
    let state = ops.state();
    let new = state.node_by_name(by).ok_or_else(|| {
        RefusalKind::NotFound.with(format!(
            "no node is named {by}; let it join first: `blkrepl node add {by}` here, then `blkrepl join TOKEN \
             --listen ADDRESS` there"
        ))
    })?;
    let id = find_node(&state, old)?;
    if id == new.id {
        return Err(Refusal::invalid(format!("{old} cannot replace itself")));
    }
    check_removal(&ops.cluster, &state, id, old, lost).await?;
    if new.incarnation.is_none() {
        let text = format!("{by} has not run yet; start it (`systemctl enable --now blkrepl` there)");
        return Err(RefusalKind::Unreachable.with(text));
    }
    removal::check_equal(ops, &volumes_on(&state, id), old, terms).await?;
    if let Some(step) = replicas::pass_on(ops, &state, id, new.id, request).await? {
        return Ok(step.going());
    }
    services::pass_on(&ops.cluster, old, by).await?;
    leave(ops, &state, id, old, terms.lost).await
}
