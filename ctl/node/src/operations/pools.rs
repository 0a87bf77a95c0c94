//! `pool add` and `pool remove`, and the calls about a node's storage.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::capacity::CapacityView;
use blkrepl_api::events::EventKind;
use blkrepl_api::request::{PoolAdd, PoolRemove, PoolRoom, PoolSet};
use blkrepl_api::size::bytes;
use blkrepl_api::storage::{Room, StorageView, limits_text};
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::planner::{self, Ledger, Rooms};
use blkrepl_cluster::pools::{Backing, Location, PoolOp};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_core::types::{LogIndex, NodeId};
use blkrepl_disks::pool;
use blkrepl_host::config::check_name;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::volumes::OldCopy;

use super::Operations;
use super::status::partial_status;

/// How long a node may take for a call that runs commands of LVM.
pub(crate) const POOL_CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// How long to wait for this node's state to reach a log index that it has heard of.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits a change of pools, waits until this node's state shows it, and returns its log index.
pub(crate) async fn submit(cluster: &Cluster, op: PoolOp) -> Result<LogIndex, Refusal> {
    cluster.submit(ClusterOp::Pool(op)).await
}

/// Waits until this node's state is as new as that of the node that calls it.
pub(crate) async fn catch_up(cluster: &Cluster, known: Option<LogIndex>) -> Result<(), Refusal> {
    match known {
        Some(index) if !cluster.applied(index, STATE_TIMEOUT).await => {
            Err(Refusal::failed("it does not have the latest cluster state yet; try again"))
        }
        _ => Ok(()),
    }
}

fn find_nodes(state: &ClusterState, names: &[String]) -> Result<Vec<NodeId>, Refusal> {
    let mut nodes = names.iter().map(|name| find_node(state, name.trim())).collect::<Result<Vec<_>, _>>()?;
    nodes.sort_unstable();
    nodes.dedup();
    Ok(nodes)
}

/// Gives nodes a pool, after each of them has found its storage.
pub(crate) async fn add(ops: &Arc<Operations>, request: &PoolAdd) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.pool;
    check_name(name).map_err(Refusal::invalid)?;
    let backing = request.backing()?;
    check_level(&state, Level::HEALTH, "use pools")?;
    let nodes = find_nodes(&state, &request.nodes)?;
    if nodes.is_empty() {
        return Err(Refusal::invalid("name the nodes that get the pool with --on"));
    }
    let op = PoolOp::Add { name: name.clone(), nodes: nodes.clone(), backing: backing.clone() };
    // Programs for release 0.4.0 know a conflict and the maximum of pools by this kind.
    ops.cluster.judge(ClusterOp::Pool(op.clone())).map_err(Refusal::invalid)?;
    ops.cluster.check_quorum().await?;
    // A repeated command must not mark the empty mount point of a pool whose file system is not mounted.
    let is_marked = |id: &NodeId| {
        request.dir.is_some() && !request.replaced && state.pools.of(*id).any(|(pool, _)| pool == name)
    };
    let (marked, new): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().copied().partition(is_marked);
    let asked = new.iter().map(|&id| (id, id, calls::AcceptPool { backing: backing.clone() })).collect();
    let mut answers = ops.cluster.call_all(asked, POOL_CALL_TIMEOUT).await;
    let asked = marked.iter().map(|&id| (id, id, calls::Measure { known: state.applied })).collect();
    let room_in = |all: Vec<StorageView>| {
        let pool = all.into_iter().find(|storage| storage.pool.as_ref() == Some(name));
        let (room, error) = pool.map_or((None, None), |pool| (pool.room, pool.error));
        room.ok_or_else(|| {
            CallError::Refused(Refusal::failed(
                error.unwrap_or_else(|| "it has not measured the pool".into()),
            ))
        })
    };
    let measured = ops.cluster.call_all(asked, POOL_CALL_TIMEOUT).await;
    answers.extend(measured.into_iter().map(|(id, all)| (id, all.and_then(room_in))));
    answers.sort_by_key(|(id, _)| *id);
    let mut rooms = Vec::new();
    let mut reasons = Vec::new();
    for (id, answer) in answers {
        let node = state.node_label(id);
        match answer {
            Ok(room) => rooms.push(format!("{} free on {node}", bytes(room.free_bytes))),
            Err(error) => reasons.push(error.naming(&node, "use pools")),
        }
    }
    if let Some(refusal) = Refusal::of_all(&reasons) {
        return Err(refusal.reworded(|why| format!("{why}. No node got the pool")));
    }
    let known = submit(&ops.cluster, op).await?;
    // So that the next command finds the pool and its room on these nodes.
    measure(ops, &nodes, known).await;
    let text = format!("pool {name} is {backing}, with {}", rooms.join(" and "));
    ops.events.record(None, NewEvent::new(EventKind::PoolChanged, text.clone()));
    Ok(Done::of_cluster(text))
}

/// Changes the limits of a pool. Volumes that exceed them stay.
pub(crate) async fn set(ops: &Arc<Operations>, request: &PoolSet) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.pool;
    check_level(&state, Level::SPECS, "keep the limits of a pool")?;
    let mut limits = state.pools.limits_of(name);
    limits.overbook_percent = request.overbook_percent.unwrap_or(limits.overbook_percent);
    limits.warn_percent = request.warn_percent.unwrap_or(limits.warn_percent);
    submit(&ops.cluster, PoolOp::Limit { name: name.clone(), limits }).await?;
    let text = format!("pool {name}: on each node, {}", limits_text(limits));
    ops.events.record(None, NewEvent::new(EventKind::PoolChanged, text.clone()));
    Ok(Done::of_cluster(text))
}

/// Takes a pool from nodes, unless it holds a replica there.
pub(crate) async fn remove(ops: &Arc<Operations>, request: &PoolRemove) -> Result<Done, Refusal> {
    let state = ops.state();
    let name = &request.pool;
    let named = find_nodes(&state, &request.nodes)?;
    let holders = state.pools.by_node.iter().filter(|(_, pools)| pools.contains_key(name)).map(|(id, _)| *id);
    let nodes: Vec<NodeId> = holders.filter(|id| named.is_empty() || named.contains(id)).collect();
    if nodes.is_empty() {
        return Err(
            RefusalKind::NotFound.with(format!("there is no such pool {name}; see `blkrepl pool list`"))
        );
    }
    let op = PoolOp::Remove { name: name.clone(), nodes: nodes.clone() };
    ops.cluster.judge(ClusterOp::Pool(op.clone()))?;
    ops.cluster.check_quorum().await?;
    submit(&ops.cluster, op).await?;
    let on: Vec<String> = nodes.iter().map(|id| state.node_label(*id)).collect();
    let mut text = format!("pool {name} is no longer used on {}", on.join(", "));
    for left in &state.pools.leftovers {
        if let Some(location) = left.location.as_ref().filter(|location| location.pool() == Some(name))
            && nodes.contains(&left.node)
        {
            let volume = left.volume;
            let node = left.node;
            let home = left.home.clone();
            let location = location.clone();
            let path = pool::LocatedReplica { volume, node, home, location }.path();
            text +=
                &format!("; {} may be left on {}: remove it by hand", path.display(), state.node_label(node));
        }
    }
    ops.events.record(None, NewEvent::new(EventKind::PoolChanged, text.clone()));
    Ok(Done::of_cluster(text))
}

/// Has nodes measure their storage now, with a state as new as `known`. Leaves out the nodes that do not answer.
pub(crate) async fn measure(
    ops: &Arc<Operations>,
    nodes: &[NodeId],
    known: LogIndex,
) -> Vec<(NodeId, Vec<StorageView>)> {
    let asked = nodes.iter().map(|&id| (id, id, calls::Measure { known })).collect();
    let answers = ops.cluster.call_all(asked, CALL_TIMEOUT).await;
    answers.into_iter().filter_map(|(id, answer)| Some((id, answer.ok()?))).collect()
}

/// As [`measure`], in the form that the planner takes.
pub(crate) async fn rooms(ops: &Arc<Operations>, nodes: &[NodeId], known: LogIndex) -> Rooms {
    as_rooms(measure(ops, nodes, known).await.into_iter())
}

fn as_rooms(measured: impl Iterator<Item = (NodeId, Vec<StorageView>)>) -> Rooms {
    let place = |storage: StorageView| {
        let room = storage.room.map(|room| planner::Room {
            size: room.size_bytes,
            free: room.free_bytes,
            promised: room.promised_bytes,
            file_system: storage.file_system,
        });
        (storage.pool, room.ok_or_else(|| Refusal::failed(storage.error.unwrap_or_default())))
    };
    measured.map(|(node, storage)| (node, storage.into_iter().map(place).collect())).collect()
}

/// The room for new volumes, by the nodes' last measurements. A platform asks often, and must not wait for a dead node.
pub(crate) async fn capacity(ops: &Arc<Operations>, request: &PoolRoom) -> CapacityView {
    let nodes = partial_status(ops, &[]).await.nodes.into_iter().filter(|node| node.reachable);
    let rooms = as_rooms(nodes.map(|node| (NodeId(node.id), node.storage)));
    let state = ops.state();
    planner::capacity(&Ledger::new(&state, &rooms), request.pool.as_deref(), request.copies.into()).into()
}

impl Handler<calls::AcceptPool> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AcceptPool) -> Result<Room, Refusal> {
        call.backing.check()?;
        let backing = call.backing.clone();
        let room = self.blocking(move |_| Ok(pool::accept(&call.backing)?)).await?;
        task::spawn(refill(Arc::clone(self), backing));
        Ok(room)
    }
}

/// Recreates the replicas whose files are gone with a pool's former disk. A resync then fills them.
async fn refill(ops: Arc<Operations>, backing: Backing) {
    let state = ops.state();
    for volume in state.volumes.values() {
        let location = state.pools.location(volume.id, ops.config.id);
        if !matches!(location, Some(Location::Pool { backing: its, .. }) if *its == backing) {
            continue;
        }
        // The metadata lies in the node's directory, and has outlived the disk.
        let data = ops.volumes.place(volume).paths().data.clone();
        let is_gone = task::spawn_blocking(move || data.try_exists().is_ok_and(|exists| !exists))
            .await
            .unwrap_or(false);
        // A replica that runs may still have the former disk open.
        let is_due =
            ops.volumes.failure(volume.id).is_some() || is_gone && ops.volumes.handle(volume.id).is_some();
        if !is_due {
            continue;
        }
        let old_copy = if is_gone { OldCopy::Discarded } else { OldCopy::Lost };
        if let Err(why) = ops.volumes.recreate(volume.id, old_copy).await {
            tracing::warn!("the replica of {} in the replaced pool stays failed: {why}", volume.name);
        }
    }
}

impl Handler<calls::Measure> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Measure) -> Result<Vec<StorageView>, Refusal> {
        catch_up(&self.cluster, Some(call.known)).await?;
        let measuring = async {
            let storage = self.volumes.measure().await.storage;
            self.blocking(|_| Ok(storage.into_iter().map(pool::capacity::probed).collect())).await
        };
        tokio::time::timeout(CALL_TIMEOUT, measuring)
            .await
            .map_err(|_| Refusal::failed("its disks do not answer"))?
    }
}
