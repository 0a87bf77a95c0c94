//! `node drain` and `node undrain`. Each request takes one step, and the caller repeats it until all is done.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::health::what_stops;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Duty, NodeKind, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::events::NewEvent;

use crate::operations::status::{status, status_within};
use crate::operations::volume::{batch, replicas};
use crate::operations::{Operations, services};

/// How long a node may take to answer before a drain counts it as dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How many of the volumes that cannot move are named.
const NAMED_MAX: usize = 10;

/// What would stop with a node, and whether that is because the quorum would be lost; `None` if nothing would stop.
async fn stops_with(ops: &Arc<Operations>, name: &str) -> Option<(String, bool)> {
    let (view, _) = status_within(ops, ANSWER_TIMEOUT).await;
    let loses_quorum = view.health.as_ref()?.if_it_dies.as_ref()?.get(name)?.quorum;
    Some((what_stops(&view, name)?, loses_quorum))
}

/// Takes one step of a drain: marks the node as drained, and then moves its services and primaries to other nodes.
///
/// Without `force`, the drain succeeds only if the node can then be stopped without harm.
pub(crate) async fn drain(ops: &Arc<Operations>, name: &str, force: bool) -> Result<Done, Refusal> {
    let state = ops.state();
    let id = find_node(&state, name)?;
    services::check_may_leave(&state, id)?;
    if state.does_full_part(id) {
        let warning = match stops_with(ops, name).await {
            // No move can save the quorum, so do not interrupt services in vain.
            Some((what, true)) if !force => {
                return Err(RefusalKind::NoQuorum.with(format!(
                    "stopping {name} would stop {what}. Nothing was changed. First start or add a voter (see \
                     `blkrepl health`), or drain {name} all the same with --force"
                )));
            }
            Some((what, _)) => format!("; stopping it now would stop {what}"),
            None => String::new(),
        };
        ops.cluster.submit(ClusterOp::SetDuty { node: id, duty: Some(Duty::Drained) }).await?;
        ops.events.record(None, NewEvent::new(EventKind::NodeDrained, format!("{name} is drained")));
        let is_witness = state.nodes.get(&id).is_some_and(|node| node.kind == NodeKind::Witness);
        let what = if is_witness { "is drained" } else { "moves its volumes to other nodes" };
        return Ok(Done::of_cluster(format!("{name} {what}{warning}")).going());
    }
    if let Some(step) = services::move_off(ops, id).await? {
        return Ok(step);
    }
    let here = || state.volumes.values().filter(|v| v.primary.is_some_and(|primary| primary.node == id));
    // Ask which nodes answer: the replica of an idle volume counts as in sync for some seconds after its node has died.
    let view = status(ops).await;
    let is_silent = |other: NodeId| view.nodes.iter().any(|n| n.id == other.0 && !n.reachable);
    let moves = here().filter_map(|record| {
        // Never move to another drained node: the two would pass the volume back and forth.
        let mut successors = replicas::successors(&state, record, id).into_iter();
        let successor = successors.find(|m| state.does_full_part(m.node) && !is_silent(m.node))?;
        let ops = Arc::clone(ops);
        let primary = record.primary?;
        let record = record.clone();
        Some(async move { replicas::hand_over(&ops, &record, primary, successor.node).await })
    });
    let moves = moves.take(batch::size(&state)).collect();
    if let Some(step) = batch::sum_up(batch::run(tokio::time::Instant::now(), moves).await)? {
        return Ok(step.going());
    }
    let names = |of: &dyn Fn(&VolumeRecord) -> bool| {
        let mut names: Vec<_> = here().filter(|v| of(v)).map(|v| v.name.as_str()).collect();
        let more = names.split_off(names.len().min(NAMED_MAX)).len();
        names.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
    };
    let others = |v: &VolumeRecord| v.replicas.iter().any(|r| r.node != id && state.does_full_part(r.node));
    let waiting = names(&others);
    let stuck = names(&|v| !others(v));
    if !waiting.is_empty() {
        let mut text = format!("{name} still serves {waiting}: no other replica is in sync yet");
        let is_away = |name: &str| view.nodes.iter().any(|n| n.name == name && !n.reachable);
        for volume in
            view.volumes.iter().filter(|volume| volume.primary.as_deref() == Some(name)).take(NAMED_MAX)
        {
            let awaited =
                volume.replicas.iter().filter(|r| !volume.in_sync.contains(&r.node) || is_away(&r.node));
            for replica in awaited {
                let how_far = replicas::how_far(&view, replica);
                text += &format!("; {} is copied to {}{how_far}", volume.name, replica.node);
            }
        }
        return Ok(Done::of_cluster(text).going());
    }
    if !stuck.is_empty() {
        return Err(Refusal::failed(format!(
            "no other node can serve {stuck}, so {name} still does. All other volumes have moved. Add a replica \
             (`blkrepl volume add-replica`) or undrain another node, and repeat the command"
        )));
    }
    let forced = services::forced_on(&state, name);
    let text = format!("{name} serves nothing; `blkrepl node undrain {name}` ends that{forced}");
    let Some((what, loses_quorum)) = stops_with(ops, name).await else { return Ok(Done::of_cluster(text)) };
    let text = format!("{text}. But do not stop {name}: that would stop {what}. See `blkrepl health`");
    let kind = if loses_quorum { RefusalKind::NoQuorum } else { RefusalKind::InUse };
    if force { Ok(Done::of_cluster(text)) } else { Err(kind.with(text)) }
}

/// Makes a drained node fully available again. The volumes that it served stay where they are.
pub(crate) async fn undrain(ops: &Arc<Operations>, name: &str) -> Result<Done, Refusal> {
    let state = ops.state();
    let id = find_node(&state, name)?;
    if !state.does_full_part(id) {
        ops.cluster.submit(ClusterOp::SetDuty { node: id, duty: None }).await?;
        ops.events
            .record(None, NewEvent::new(EventKind::NodeUndrained, format!("{name} may serve volumes again")));
    }
    ops.cluster.check_current().await?;
    if state.nodes.get(&id).is_some_and(|node| node.kind == NodeKind::Witness) {
        return Ok(Done::of_cluster(format!("{name} is not drained; as a witness, it serves no volumes")));
    }
    Ok(Done::of_cluster(format!("{name} may serve volumes again; `blkrepl move` gives it one")))
}
