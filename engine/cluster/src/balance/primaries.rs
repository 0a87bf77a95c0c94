//! Evens out the number of primaries on each node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use blkrepl_core::types::{NodeId, VolumeId};

use super::Layout;

/// For each node, the volumes whose primary may leave it, each with the nodes that may take it.
type Movable = BTreeMap<NodeId, BTreeMap<VolumeId, Vec<NodeId>>>;

/// The volumes that get another primary, with its node. Afterwards no chain of moves can make two nodes more equal.
#[must_use]
pub fn even_primaries(layout: &Layout<'_>) -> Vec<(VolumeId, NodeId)> {
    let state = layout.state;
    let of_services = layout.state.volumes_of_services();
    let mut counts = BTreeMap::<NodeId, usize>::new();
    let mut movable = Movable::new();
    for volume in state.volumes.values() {
        let nodes = Vec::from_iter(layout.nodes_of(volume.id));
        let Some(primary) = volume.primary.map(|primary| primary.node) else { continue };
        let successor = || nodes.iter().copied().min_by_key(|node| state.successor_rank(volume, *node));
        let Some(primary) = Some(primary).filter(|node| nodes.contains(node)).or_else(successor) else {
            continue;
        };
        *counts.entry(primary).or_default() += 1;
        // A client on the primary's machine may know no other address.
        let is_bound = of_services.contains(&volume.id) || state.node_of_writer(volume) == Some(primary);
        if state.is_settled(volume) && !is_bound && !volume.follows_writer {
            let others = nodes.into_iter().filter(|node| state.does_full_part(*node));
            movable.entry(primary).or_default().insert(volume.id, others.collect());
        }
    }
    let mut moved = BTreeMap::new();
    let mut finished = BTreeSet::new();
    while let Some(most) =
        counts.keys().copied().filter(|it| !finished.contains(it)).max_by_key(|it| counts[it])
    {
        let chain = chain_from(most, &movable, |node| counts.get(&node).unwrap_or(&0) + 1 < counts[&most]);
        finished.extend(chain.is_empty().then_some(most));
        for (volume, from, to) in chain {
            let choices = movable.entry(from).or_default().remove(&volume).unwrap_or_default();
            movable.entry(to).or_default().insert(volume, choices);
            *counts.entry(from).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            moved.insert(volume, to);
        }
    }
    moved.retain(|volume, to| state.volumes[volume].primary.is_some_and(|primary| primary.node != *to));
    moved.into_iter().collect()
}

/// The shortest chain of moves that takes one primary from `start`, and gives one to a node that `has_few`.
fn chain_from(
    start: NodeId,
    movable: &Movable,
    has_few: impl Fn(NodeId) -> bool,
) -> Vec<(VolumeId, NodeId, NodeId)> {
    let mut reached = BTreeMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(from) = queue.pop_front() {
        if has_few(from) {
            return std::iter::successors(reached.get(&from), |(_, before, _)| reached.get(before))
                .copied()
                .collect();
        }
        for (volume, choices) in movable.get(&from).into_iter().flatten() {
            for to in choices.iter().copied().filter(|to| *to != start) {
                reached.entry(to).or_insert_with(|| {
                    queue.push_back(to);
                    (*volume, from, to)
                });
            }
        }
    }
    Vec::new()
}
