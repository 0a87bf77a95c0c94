//! Keeps the wish of a volume in step with what operators do to its replicas.
//!
//! Outside a replacement, the cluster by itself only adds a missing copy, removes a surplus one that is lost, and
//! empties a node that a job removes. So any other change is an operator's, and needs no command of its own. That also
//! holds for the proposals of primaries.

use blkrepl_core::types::{NodeId, VolumeId};

use crate::state::wish::{Replacement, Wish};
use crate::state::{ClusterState, VolumeRecord};

/// Runs after each command that has changed a volume. `before` is the volume's record and replacement before it.
pub(super) fn follow(
    state: &mut ClusterState,
    id: VolumeId,
    before: Option<(&VolumeRecord, Option<Replacement>)>,
) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let mut wish = state.wish(volume).into_owned();
    let mut joined = Vec::new();
    if let Some((old, replacement)) = before {
        joined.extend(volume.in_sync.iter().map(|it| it.node).filter(|node| old.member(*node).is_none()));
        follow_additions(state, &mut wish, old, volume);
        for gone in old.nodes().filter(|node| volume.replica(*node).is_none()) {
            follow_removal(state, &mut wish, (old, volume), gone, replacement);
        }
    }
    // A replica that an operator has added counts once it is in sync. If it stands in for a lost one, the number stays.
    if state.replacement(volume).is_none() {
        let more = volume.in_sync.len().saturating_sub(wish.copies);
        wish.copies += more;
        wish.added += more;
    }
    state.jobs.outages.retain(|(node, _)| !joined.contains(node));
    set(state, id, wish);
}

fn set(state: &mut ClusterState, id: VolumeId, wish: Wish) {
    if state.volumes.get(&id).is_some_and(|volume| volume.wish.as_ref() != Some(&wish))
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        volume.wish = Some(wish);
    }
}

fn follow_additions(state: &ClusterState, wish: &mut Wish, old: &VolumeRecord, volume: &VolumeRecord) {
    let by_the_cluster = state.replacement(volume).map(|replacement| replacement.to);
    for node in volume.nodes().filter(|node| old.replica(*node).is_none()) {
        let withdrawn = wish.withdrawn.take();
        wish.discarded = None;
        let is_put_back = withdrawn == Some(node);
        if Some(node) == by_the_cluster || old.replicas.len() < wish.copies && !is_put_back {
            continue;
        }
        // A replica that only changes its disk keeps a node that the cluster has chosen.
        if !is_put_back || wish.nodes.len() == wish.copies {
            wish.nodes.insert(node);
        }
        // Otherwise the new replica may stand in for a lost one.
        if withdrawn.is_some() && old.in_sync.len() == old.replicas.len() {
            wish.copies += 1;
        }
    }
}

fn follow_removal(
    state: &ClusterState,
    wish: &mut Wish,
    (old, volume): (&VolumeRecord, &VolumeRecord),
    gone: NodeId,
    replacement: Option<Replacement>,
) {
    wish.withdrawn = None;
    wish.discarded = None;
    let removal = state.jobs.removals().map(|(_, removal)| removal).find(|it| it.node == gone);
    match replacement {
        // An operator has removed a third replica. That ends the replacement, and the new replica stands in.
        Some(Replacement { from, to, .. })
            if ![from, to].contains(&gone) && removal.is_none() && old.member(gone).is_some() =>
        {
            wish.discarded = Some(gone);
            if wish.nodes.remove(&gone) {
                wish.nodes.insert(to);
            }
        }
        None => {
            if removal.is_none() && state.would_rebuild(old, gone) {
                wish.discarded = Some(gone);
                return;
            }
            let keeps_copies = removal.is_some_and(|removal| state.keeps_copies_without(volume, removal));
            if !keeps_copies && wish.copies > volume.replicas.len() {
                wish.copies -= 1;
                wish.withdrawn = (removal.is_none() && wish.added == 0).then_some(gone);
                wish.added = wish.added.saturating_sub(1);
            }
            wish.nodes.remove(&gone);
        }
        Some(Replacement { from, to, is_rebuild: false }) if from == gone => {
            if wish.nodes.remove(&from) {
                wish.nodes.insert(to);
            }
        }
        Some(_) => return,
    }
    if wish.nodes.len() > wish.copies {
        wish.nodes.retain(|node| volume.replica(*node).is_some());
    }
    if wish.pool.is_some() && volume.nodes().all(|node| state.pool_of(volume, node) != wish.pool.as_deref()) {
        wish.pool = state.shared_pool(volume).map(Into::into);
    }
}

/// Runs after a node has left the cluster. The replicas that stand in for it take its place in the wishes.
pub(super) fn follow_nodes(state: &mut ClusterState) {
    let names_gone = |volume: &&VolumeRecord| {
        volume.wish.iter().flat_map(|wish| &wish.nodes).any(|node| !state.nodes.contains_key(node))
    };
    let changed = state.volumes.values().filter(names_gone).map(|volume| {
        (volume.id, Wish { nodes: state.wish_of_layout(volume).nodes, ..state.wish(volume).into_owned() })
    });
    for (id, wish) in Vec::from_iter(changed) {
        set(state, id, wish);
    }
}

/// Runs after these nodes have got a pool. A volume that was put into the only pool of its nodes stays in that pool.
/// Otherwise neither an export nor a backup could tell where it belongs.
pub(super) fn follow_new_pool(state: &mut ClusterState, name: &str, nodes: &[NodeId]) {
    let bound = state.volumes.values().filter_map(|volume| {
        let wish = volume.wish.as_ref().filter(|it| it.pool.is_none() && it.nodes.len() < it.copies)?;
        let pool = state.shared_pool(volume).filter(|pool| *pool != name)?;
        let has_choice = volume.nodes().any(|node| nodes.contains(&node));
        has_choice.then(|| (volume.id, Wish { pool: Some(pool.into()), ..wish.clone() }))
    });
    for (id, wish) in Vec::from_iter(bound) {
        set(state, id, wish);
    }
}

/// Runs after some nodes have lost a pool. No volume stays bound to a pool that no node has.
pub(super) fn follow_removed_pool(state: &mut ClusterState, name: &str) {
    if state.pools.by_node.values().any(|pools| pools.contains_key(name)) {
        return;
    }
    let freed = state.volumes.values().filter_map(|volume| {
        let wish = volume.wish.as_ref().filter(|wish| wish.pool.as_deref() == Some(name))?;
        Some((volume.id, Wish { pool: state.shared_pool(volume).map(Into::into), ..wish.clone() }))
    });
    for (id, wish) in Vec::from_iter(freed) {
        set(state, id, wish);
    }
}

/// Gives each volume the wish that its replicas meet.
pub(super) fn begin(state: &mut ClusterState) {
    for id in Vec::from_iter(state.volumes.keys().copied()) {
        follow(state, id, None);
    }
}
