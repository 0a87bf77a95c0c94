//! The rules about pools and the locations of replicas.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{LogIndex, NodeId, REPLICAS_MAX, VolumeId};

use super::nodes::check_name;
use super::{Effect, volumes};
use crate::command::ClusterOp;
use crate::level::Level;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::pools::{
    Backing, FIRST_LEFTOVERS_MAX, LEFTOVERS_MAX, Leftover, Location, Placement, PoolOp, Pools,
    RESERVATIONS_MAX, RESTORE_AFTER_S, Rebuild, check_new_pool,
};

/// `origin` is the node that requested the change.
pub(super) fn apply(state: &mut ClusterState, index: LogIndex, origin: NodeId, op: PoolOp) -> Effect {
    if state.level < Level::HEALTH {
        return Err(Refused::NeedsLevel);
    }
    match op {
        PoolOp::Add { name, nodes, backing } => add(state, &name, &nodes, &backing)?,
        PoolOp::Remove { name, nodes } => remove(state, &name, &nodes)?,
        PoolOp::Reserve { volume, home, locations } => reserve(state, origin, volume, home, locations)?,
        PoolOp::Abandon { volume } => abandon(state, volume),
        PoolOp::AddReplica { volume, expected_epoch, node, location, instead_of } => {
            location.iter().try_for_each(|location| check_location(state, node, location))?;
            state.check_open_at(node, location.as_ref())?;
            let epoch = volumes::apply(state, index, ClusterOp::AddReplica { volume, expected_epoch, node })?;
            if let (Some(location), Some(record)) = (location, state.volumes.get(&volume)) {
                let new = || Placement {
                    home: record.file_stem().into(),
                    locations: BTreeMap::new(),
                    reserved_by: None,
                };
                state.pools.placed.get_or_insert_with(volume, new).locations.insert(node, location);
            }
            if let (Some(away), Some(rebuild)) = (instead_of, state.pools.rebuilds.get_mut(&volume)) {
                rebuild.under_way = Some((away, node));
            }
            return Ok(epoch);
        }
        PoolOp::Cleared { volume } => {
            state.pools.leftovers.retain(|left| (left.volume, left.node) != (volume, origin));
        }
        PoolOp::RestoreAfter { volume, seconds } => restore_after(state, volume, seconds)?,
        PoolOp::Limit { name, limits } => {
            limits.check()?;
            if !state.pools.by_node.values().any(|pools| pools.contains_key(&name)) {
                return Err(Refused::NotFound(format!(
                    "there is no such pool {name}; see `blkrepl pool list`"
                )));
            }
            state.pools.limits.insert(name, limits);
        }
    }
    Ok(None)
}

fn add(state: &mut ClusterState, name: &str, nodes: &[NodeId], backing: &Backing) -> Result<(), Refused> {
    check_name("pool", name)?;
    backing.check()?;
    for &node in nodes {
        volumes::check_data_node(state, node)?;
        check_new_pool(&state.node_label(node), state.pools.of(node), name, backing)?;
    }
    for node in nodes {
        state.pools.by_node.entry(*node).or_default().insert(name.into(), backing.clone());
        state.pools.given_up.remove(node);
        state.jobs.emptied_pools.remove(&(*node, name.into()));
    }
    super::wishes::follow_new_pool(state, name, nodes);
    Ok(())
}

fn remove(state: &mut ClusterState, name: &str, nodes: &[NodeId]) -> Result<(), Refused> {
    let is_in = |node: &NodeId, location: &Location| nodes.contains(node) && location.pool() == Some(name);
    for (volume, placement) in &state.pools.placed {
        if let Some((node, _)) = placement.locations.iter().find(|(node, location)| is_in(node, location)) {
            let volume = state.volumes.get(volume).map_or(&placement.home, |record| &record.name);
            let node = state.node_label(*node);
            // A refusal is part of the state, so its text is the same on the nodes of all releases.
            let other = if state.level < Level::JOBS {
                String::new()
            } else {
                format!(", or move it with `blkrepl pool empty {name} --on {node}`")
            };
            return Err(Refused::Busy(format!(
                "pool {name} of {node} holds a replica of {volume}; remove that first: `blkrepl volume remove-replica \
                 {volume} --on {node}`{other}"
            )));
        }
    }
    state
        .pools
        .leftovers
        .retain(|left| !left.location.as_ref().is_some_and(|location| is_in(&left.node, location)));
    state.jobs.emptied_pools.retain(|(node, pool)| pool != name || !nodes.contains(node));
    let Pools { by_node, given_up, .. } = &mut state.pools;
    by_node.retain(|node, pools| {
        pools.retain(|pool, _| pool != name || !nodes.contains(node));
        if pools.is_empty() && state.level >= Level::JOBS {
            given_up.insert(*node);
        }
        !pools.is_empty()
    });
    super::wishes::follow_removed_pool(state, name);
    Ok(())
}

fn check_location(state: &ClusterState, node: NodeId, location: &Location) -> Result<(), Refused> {
    volumes::check_data_node(state, node)?;
    match location {
        Location::Pool { name, backing } if !state.pools.of(node).any(|pool| pool == (name, backing)) => Err(
            Refused::NotFound(format!("{} has no pool {name} on {backing} any more", state.node_label(node))),
        ),
        _ => location.check(),
    }
}

fn reserve(
    state: &mut ClusterState,
    by: NodeId,
    volume: VolumeId,
    home: String,
    locations: BTreeMap<NodeId, Location>,
) -> Result<(), Refused> {
    check_name("volume", &home)?;
    if state.pools.placed.contains_key(&volume)
        || state.volumes.contains_key(&volume)
        || state.volume_by_stem(&home).is_some()
    {
        return Err(Refused::name_taken("volume", &home));
    }
    if locations.len() > REPLICAS_MAX {
        return Err(Refused::Invalid(format!("a volume has at most {REPLICAS_MAX} replicas")));
    }
    locations.iter().try_for_each(|(node, location)| check_location(state, *node, location))?;
    let reserved = state.pools.placed.iter().filter(|(_, placement)| placement.reserved_by.is_some());
    let (earlier, others): (Vec<_>, Vec<_>) = reserved.partition(|(_, placement)| placement.home == home);
    if others.len() >= RESERVATIONS_MAX {
        return Err(Refused::NoRoom(format!(
            "{RESERVATIONS_MAX} volumes are being created; wait for one of them"
        )));
    }
    if let Some(earlier) = earlier.first().map(|(id, _)| **id) {
        abandon(state, earlier);
    }
    state.pools.placed.insert(volume, Placement { home, locations, reserved_by: Some(by) });
    Ok(())
}

/// Ends a creation. [`follow`] then turns the locations that it has reserved into leftovers.
fn abandon(state: &mut ClusterState, volume: VolumeId) {
    let pools = &mut state.pools;
    let was_reserved =
        pools.placed.get_mut(&volume).and_then(|placement| placement.reserved_by.take()).is_some();
    let may_come = !state.volumes.contains_key(&volume) && !pools.abandoned.contains(&volume);
    if was_reserved || (may_come && state.level >= Level::SPECS) {
        if pools.abandoned.len() >= RESERVATIONS_MAX {
            pools.abandoned.pop_front();
        }
        pools.abandoned.push_back(volume);
    }
}

fn restore_after(state: &mut ClusterState, volume: VolumeId, seconds: Option<u64>) -> Result<(), Refused> {
    if !state.volumes.contains_key(&volume) {
        return Err(Refused::NoSuchVolume(volume.to_string()));
    }
    match seconds {
        None => drop(state.pools.rebuilds.remove(&volume)),
        Some(after_s) if RESTORE_AFTER_S.contains(&after_s) => {
            state
                .pools
                .rebuilds
                .get_or_insert_with(volume, || Rebuild { after_s, under_way: None })
                .after_s = after_s;
        }
        Some(_) => {
            let (min, max) = RESTORE_AFTER_S.into_inner();
            return Err(Refused::Invalid(format!("copies can be restored after {min} to {max} seconds")));
        }
    }
    Ok(())
}

/// Turns the replicas without a location into leftovers, because their volume is about to be deleted.
pub(super) fn leave_all_unplaced(state: &mut ClusterState, volume: VolumeId) -> Result<(), Refused> {
    if state.level < Level::LEFTOVERS {
        return Err(Refused::NeedsLevel);
    }
    leave_unplaced(state, volume, |_| false);
    Ok(())
}

/// Keeps the files of a volume's former replicas without a location, because they may be the last copy.
pub(super) fn spare_unplaced(state: &mut ClusterState, volume: VolumeId) {
    let is_spared = |left: &Leftover| left.volume == volume && left.location.is_none();
    if state.pools.leftovers.iter().any(is_spared) {
        state.pools.leftovers.retain(|left| !is_spared(left));
    }
}

/// Turns the replicas without a location into leftovers, except on the nodes where a replica `stays`.
pub(super) fn leave_unplaced(state: &mut ClusterState, volume: VolumeId, stays: impl Fn(NodeId) -> bool) {
    let Some(record) = state.volumes.get(&volume) else { return };
    if state.level < Level::LEFTOVERS {
        return;
    }
    for node in record.replicas.iter().map(|replica| replica.node).filter(|node| !stays(*node)) {
        let has_files = volumes::check_data_node(state, node).is_ok();
        if has_files
            && state.pools.location(volume, node).is_none()
            && state.pools.leftovers.len() < LEFTOVERS_MAX
        {
            let home = record.file_stem().into();
            state.pools.leftovers.push(Leftover { node, volume, home, location: None });
        }
    }
}

/// Runs after each command. Turns the locations of replicas that are gone into leftovers, and forgets what concerns
/// nodes and volumes that are gone. Looks only at the volumes in `touched`.
pub(super) fn follow(state: &mut ClusterState, touched: &BTreeSet<VolumeId>, lost_node: bool) {
    let before = state.pools.leftovers.len();
    for &volume in touched {
        let is_gone = |node: &NodeId| !state.nodes.contains_key(node);
        let is_void = |placement: &Placement| {
            placement.reserved_by.is_some_and(|by| is_gone(&by) || placement.locations.keys().any(is_gone))
        };
        if state.pools.placed.get(&volume).is_some_and(is_void) {
            abandon(state, volume);
        }
        let pools = &mut state.pools;
        let record = state.volumes.get(&volume);
        let has = |node: NodeId| record.is_some_and(|v| v.replica(node).is_some());
        if let Some(Placement { home, locations, reserved_by }) = pools.placed.get_mut(&volume)
            && (reserved_by.is_none() || record.is_some())
        {
            *reserved_by = None;
            for (node, location) in locations.extract_if(.., |node, _| !has(*node)) {
                pools.leftovers.push(Leftover { node, volume, home: home.clone(), location: Some(location) });
            }
            if locations.is_empty() {
                pools.placed.remove(&volume);
            }
        }
        if record.is_none() {
            pools.rebuilds.remove(&volume);
        } else if let Some(rebuild) = pools.rebuilds.get_mut(&volume) {
            rebuild.under_way = rebuild.under_way.filter(|(away, new)| has(*away) && has(*new));
        }
    }
    let max = state.limit(FIRST_LEFTOVERS_MAX, LEFTOVERS_MAX);
    let ClusterState { pools, nodes, .. } = state;
    if lost_node || pools.leftovers.len() != before {
        pools.leftovers.retain(|left| nodes.contains_key(&left.node));
        pools.leftovers.truncate(max);
    }
    pools.by_node.retain(|node, _| nodes.contains_key(node));
    let by_node = &pools.by_node;
    pools.given_up.retain(|node| nodes.contains_key(node) && !by_node.is_empty());
    pools
        .limits
        .retain(|name, limits| !limits.is_default() && by_node.values().any(|own| own.contains_key(name)));
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{Incarnation, LineageId, ProposalKind};

    use super::*;
    use crate::command::RequestId;
    use crate::fixture::{Cluster, VOL, member, record};
    use crate::state::NodeKind;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(4)];

    fn location() -> Location {
        Location::Pool { name: "fast".into(), backing: group("vg0") }
    }

    fn group(name: &str) -> Backing {
        Backing::Lvm { group: name.into(), thin: None }
    }

    fn add(name: &str, nodes: &[NodeId], backing: Backing) -> ClusterOp {
        ClusterOp::Pool(PoolOp::Add { name: name.into(), nodes: nodes.into(), backing })
    }

    /// The usual pair, and the node 4 without a replica. All three have the pool `fast`.
    fn pooled() -> Cluster {
        let mut c = Cluster::pair();
        assert!(c.refused(add("fast", &NODES[..2], group("vg0"))).contains("every node"));
        c.must(ClusterOp::RaiseLevel(Level::HEALTH));
        c.must(ClusterOp::AddNode(record(4, NodeKind::Data)));
        c.must(add("fast", &NODES, group("vg0")));
        c
    }

    fn reserve(id: u128) -> ClusterOp {
        let locations = [(NODES[0], location()), (NODES[1], location())].into();
        ClusterOp::Pool(PoolOp::Reserve { volume: VolumeId(id), home: "db".into(), locations })
    }

    fn create(c: &Cluster, id: u128) -> ClusterOp {
        let geometry = c.vol().geometry;
        let settings = c.vol().settings;
        let replicas = NODES[..2].into();
        let id = VolumeId(id);
        let name = "db".into();
        let first = member(1, 1);
        let lineage = LineageId(2);
        ClusterOp::CreateVolume { id, name, geometry, settings, replicas, first, lineage, home: None }
    }

    fn add_replica(c: &Cluster, instead_of: Option<NodeId>) -> ClusterOp {
        let expected_epoch = c.epoch();
        let location = Some(location());
        ClusterOp::Pool(PoolOp::AddReplica {
            volume: VOL,
            expected_epoch,
            node: NODES[2],
            location,
            instead_of,
        })
    }

    fn left(c: &Cluster) -> Vec<(u128, u64)> {
        c.state.pools.leftovers.iter().map(|left| (left.volume.0, left.node.0)).collect()
    }

    #[test]
    fn a_pool_is_added_to_all_its_nodes_or_to_none() {
        let mut c = pooled();
        c.must(add("fast", &NODES, group("vg0")));
        let before = c.state.pools.clone();
        assert!(c.refused(add("fast", &NODES, group("vg1"))).contains("has the pool fast on vg0"));
        assert!(c.refused(add("twin", &NODES, group("vg0"))).contains("has the pool fast on vg0"));
        assert!(c.refused(add("slow", &[NodeId(1), NodeId(3)], group("vg1"))).contains("witness"));
        for wrong in [group("--all"), group("../x"), group(""), Backing::Dir("srv".into())] {
            c.refused(add("slow", &NODES, wrong));
        }
        assert_eq!(c.state.pools, before);
        (1..crate::pools::POOLS_MAX)
            .for_each(|n| c.must(add(&format!("p{n}"), &NODES, group(&format!("vg{n}")))));
        assert!(c.refused(add("more", &NODES, group("more"))).contains("maximum"));
    }

    #[test]
    fn a_creation_that_was_given_up_never_takes_effect_and_one_that_has_is_never_given_up() {
        let mut c = pooled();
        c.must(reserve(20));
        c.must(reserve(21));
        assert_eq!(left(&c), [(20, 1), (20, 2)]);
        assert!(c.refused(create(&c, 20)).contains("given up"));
        c.must(create(&c, 21));
        c.must(ClusterOp::Pool(PoolOp::Abandon { volume: VolumeId(21) }));
        c.refused(reserve(22));
        assert_eq!((left(&c).len(), c.state.pools.location(VolumeId(21), NODES[1])), (2, Some(&location())));
        let remove = || ClusterOp::Pool(PoolOp::Remove { name: "fast".into(), nodes: vec![NODES[1]] });
        assert!(c.refused(remove()).contains("holds a replica of db"));
        let expected_epoch = c.state.volumes[&VolumeId(21)].epoch;
        c.must(ClusterOp::DeleteVolume { volume: VolumeId(21), expected_epoch, clears: false });
        c.must(ClusterOp::Pool(PoolOp::Cleared { volume: VolumeId(20) }));
        assert_eq!(left(&c), [(20, 2), (21, 1), (21, 2)], "a node clears only its own");
        c.must(remove());
        assert_eq!(left(&c), [(21, 1)]);
        assert!(c.refused(reserve(23)).contains("n2 has no pool fast"));
    }

    #[test]
    fn a_creation_without_a_reservation_can_be_given_up_from_level_12() {
        for (level, given_up) in [(Level::HEALTH, 0), (Level::SPECS, 1)] {
            let mut c = pooled();
            c.must(create(&c, 20));
            c.state.level = level;
            for volume in [20, 21, 21] {
                c.must(ClusterOp::Pool(PoolOp::Abandon { volume: VolumeId(volume) }));
            }
            assert_eq!(c.state.pools.abandoned, vec![VolumeId(21); given_up]);
        }
    }

    #[test]
    fn a_node_gets_a_replica_again_only_after_it_has_cleared_the_last_one() {
        let mut c = pooled();
        c.must(ClusterOp::Pool(PoolOp::RestoreAfter { volume: VOL, seconds: Some(60) }));
        c.must(add_replica(&c, Some(NODES[1])));
        assert_eq!(c.state.pools.rebuilds[&VOL].under_way, Some((NODES[1], NODES[2])));
        let remove =
            |c: &Cluster| ClusterOp::RemoveReplica { volume: VOL, expected_epoch: c.epoch(), node: NODES[2] };
        c.must(remove(&c));
        assert_eq!((left(&c), c.state.pools.rebuilds[&VOL].under_way), (vec![(VOL.0, 4)], None));
        assert!(c.refused(add_replica(&c, None)).contains("still"));
        let request =
            RequestId { node: NODES[2], incarnation: Incarnation::default(), volume: None, number: 1 };
        assert!(c.apply_as(request, ClusterOp::Pool(PoolOp::Cleared { volume: VOL })).is_done());
        c.must(add_replica(&c, None));
        c.must(remove(&c));
        c.must(ClusterOp::RemoveNode { node: NODES[2] });
        assert_eq!((left(&c), c.state.pools.of(NODES[2]).count()), (vec![], 0));
    }

    #[test]
    fn a_deletion_leaves_each_replica_once_and_those_without_a_location_only_if_it_says_so() {
        for (clears, nodes) in [(false, &[4][..]), (true, &[1, 2, 4])] {
            let mut c = pooled();
            c.must(add_replica(&c, None));
            let delete = |clears| ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears };
            let too_early = delete(true);
            let delete = delete(clears);
            assert!(c.refused(too_early).contains("every node"));
            c.must(ClusterOp::RaiseLevel(Level::LEFTOVERS));
            c.must(delete);
            assert_eq!(left(&c), Vec::from_iter(nodes.iter().map(|node| (VOL.0, *node))));
        }
    }

    #[test]
    fn a_removed_replica_is_a_leftover_until_its_volume_is_deleted_as_lost() {
        let mut c = pooled();
        c.must(ClusterOp::RaiseLevel(Level::LEFTOVERS));
        c.must(ClusterOp::AddReplica { volume: VOL, expected_epoch: c.epoch(), node: NODES[2] });
        c.must(ClusterOp::RemoveReplica { volume: VOL, expected_epoch: c.epoch(), node: NODES[2] });
        c.propose_ok(member(1, 1), ProposalKind::Drop(member(2, 1)));
        assert_eq!(left(&c), [(VOL.0, 4), (VOL.0, 2)]);
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
        assert_eq!(left(&c), []);
    }

    #[test]
    fn the_state_stays_bounded_and_a_recovery_dooms_nothing() {
        let mut c = pooled();
        (100..300).for_each(|id| c.must(reserve(id)));
        let pools = &mut c.state.pools;
        assert_eq!([pools.leftovers.len(), pools.abandoned.len()], [FIRST_LEFTOVERS_MAX, RESERVATIONS_MAX]);
        pools.leftovers.clear();
        pools.keep_only(NODES[0], |volume| *volume == VOL);
        assert_eq!((pools.placed.len(), pools.leftovers.len(), pools.by_node.len()), (0, 0, 1));
    }
}
