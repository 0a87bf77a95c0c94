//! Evens out the number of primaries on each node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use blkrepl_core::types::{NodeId, VolumeId};

use super::layout::Layout;

/// For each node and each other node, the volumes whose primary may move from the one to the other.
type Movable = BTreeMap<NodeId, BTreeMap<NodeId, BTreeSet<VolumeId>>>;

/// The volumes that get another primary, with its node. Afterwards no chain of moves can make two nodes more equal.
pub(super) fn even_primaries(layout: &Layout<'_>) -> Vec<(VolumeId, NodeId)> {
    let state = layout.state;
    let of_services = layout.state.volumes_of_services();
    let mut counts = BTreeMap::<NodeId, usize>::new();
    let mut movable = Movable::new();
    let choices = |volume| layout.hosts_of(&state.volumes[&volume]).into_iter();
    let offer = |movable: &mut Movable, volume, from| {
        for to in choices(volume).filter(|to| *to != from) {
            movable.entry(from).or_default().entry(to).or_default().insert(volume);
        }
    };
    for volume in state.volumes.values() {
        let Some(&primary) = layout.primaries.get(&volume.id) else { continue };
        *counts.entry(primary).or_default() += 1;
        // A client on the primary's machine may know no other address.
        let is_bound = of_services.contains(&volume.id) || state.node_of_writer(volume) == Some(primary);
        if !layout.spared.contains(&volume.id) && !is_bound && !volume.follows_writer {
            offer(&mut movable, volume.id, primary);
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
            for other in choices(volume) {
                movable.entry(from).or_default().entry(other).or_default().remove(&volume);
            }
            offer(&mut movable, volume, to);
            *counts.entry(from).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            moved.insert(volume, to);
        }
    }
    moved.retain(|volume, to| layout.primaries.get(volume) != Some(to));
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
        for (&to, volumes) in movable.get(&from).into_iter().flatten().filter(|(to, _)| **to != start) {
            let Some(&volume) = volumes.first() else { continue };
            reached.entry(to).or_insert_with(|| {
                queue.push_back(to);
                (volume, from, to)
            });
        }
    }
    Vec::new()
}
