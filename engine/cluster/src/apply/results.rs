//! Remembers the results of requests, so that a retried request has no second effect.
//!
//! A node's own requests and the proposals of each of its replicas have separate limits, so that other requests cannot
//! push out a result while a replica still retries its proposal. Such a retry would find a changed epoch, and be
//! refused although the change took effect [R18]. From [`Level::MANY_VOLUMES`] on, the results of proposals and of
//! failovers are kept under their volume, so that their number does not slow down other commands.

use blkrepl_core::types::VolumeId;

use crate::command::{Applied, ClusterOp, Command, RequestId};
use crate::level::Level;
use crate::state::{ClusterState, PROPOSALS_REMEMBERED_MAX, VolumeRecord};

/// The volume whose replica proposes the command, or whose failover the command is.
pub(super) fn volume_of(command: &Command) -> Option<VolumeId> {
    match command.op {
        ClusterOp::Promote { volume, operator: false, .. }
        | ClusterOp::PromoteRestarted { volume, operator: false, .. } => {
            command.request.volume.or(Some(volume))
        }
        _ => command.request.volume,
    }
}

/// The result of the request, if it was applied before. `volume` is that of [`volume_of`].
pub(super) fn known(state: &ClusterState, request: RequestId, volume: Option<VolumeId>) -> Option<&Applied> {
    let of_volume = volume.and_then(|volume| state.proposed.get(&volume)).into_iter().flatten();
    let mut all = of_volume.chain(state.recent.get(&request.node).into_iter().flatten());
    all.find(|(id, _)| *id == request).map(|(_, applied)| applied)
}

fn belongs_to(volume: &VolumeRecord, request: &RequestId) -> bool {
    request.volume.is_none() || volume.replica(request.node).is_some()
}

pub(super) fn remember(
    state: &mut ClusterState,
    request: RequestId,
    volume: Option<VolumeId>,
    applied: Applied,
) {
    // Remember results only for nodes of the cluster, so that memory stays bounded. `InitCluster` is no exception: it
    // has already added the requesting node by this point.
    if !state.nodes.contains_key(&request.node) {
        state.recent.remove(&request.node);
        return;
    }
    let is_apart = state.level >= Level::MANY_VOLUMES;
    let record = volume.and_then(|volume| state.volumes.get(&volume));
    if let Some(record) = record.filter(|record| is_apart && belongs_to(record, &request)) {
        let results = state.proposed.get_or_insert_with(record.id, Vec::new);
        // Each replica has its limit, and the failovers have one together.
        let is_alike = |(id, _): &(RequestId, Applied)| {
            id.volume.map(|_| id.node) == request.volume.map(|_| request.node)
        };
        if results.iter().filter(|result| is_alike(result)).count() >= PROPOSALS_REMEMBERED_MAX {
            results.iter().position(is_alike).map(|oldest| results.remove(oldest));
        }
        return results.push((request, applied));
    }
    let volumes = &state.volumes;
    let prunes = state.level >= Level::REPLACING;
    // If the node no longer has a replica of the volume, that replica's proposals count as the node's own requests.
    // Otherwise the number of remembered results would be unbounded.
    let is_here = |volume: &VolumeRecord| !is_apart && (!prunes || volume.replica(request.node).is_some());
    let origin = |id: &RequestId| id.volume.filter(|volume| volumes.get(volume).is_some_and(is_here));
    let mine = origin(&request);
    let max = if mine.is_some() { PROPOSALS_REMEMBERED_MAX } else { state.requests_remembered() };
    let results = state.recent.entry(request.node).or_default();
    // More than one result may have to be dropped: the results of a deleted volume's proposals count as the node's own
    // requests, and may exceed the limit.
    while results.iter().filter(|(id, _)| origin(id) == mine).count() >= max {
        let oldest = results.iter().position(|(id, _)| origin(id) == mine);
        oldest.and_then(|at| results.remove(at));
    }
    results.push_back((request, applied));
}

/// Moves the results of proposals under their volumes, when the level has risen to [`Level::MANY_VOLUMES`].
pub(super) fn set_apart(state: &mut ClusterState) {
    for (request, applied) in std::mem::take(&mut state.recent).into_values().flatten() {
        remember(state, request, request.volume, applied);
    }
}

/// Forgets the results that belong to a volume or to replicas that are gone.
pub(super) fn follow(state: &mut ClusterState, volume: VolumeId) {
    let record = state.volumes.get(&volume);
    let stays = |(id, _): &(RequestId, Applied)| record.is_some_and(|record| belongs_to(record, id));
    if state.proposed.get(&volume).is_some_and(|results| !results.iter().all(stays)) {
        let mut results = state.proposed.remove(&volume).unwrap_or_default();
        results.retain(stays);
        state.proposed.extend((!results.is_empty()).then_some((volume, results)));
    }
}
