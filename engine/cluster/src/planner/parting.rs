//! What the removal of a node will do to its volumes and services: for the checks before it, and for its dry run.

use std::collections::BTreeMap;

use blkrepl_core::types::NodeId;

use super::facts::{Facts, Rooms};
use super::ledger::{Ledger, Origin, Size, Unfit, inheritance};
use super::place::{Demand, place, reasons};
use super::repair::pool_for;
use super::step::Purpose;
use crate::listing::listed;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::jobs::Heir;
use crate::state::{ClusterState, VolumeRecord};

/// Why a volume keeps its second copy, although no node can take another.
pub(super) fn awaited_spare(ledger: &Ledger<'_>, volume: &VolumeRecord) -> Option<Refusal> {
    let spare = ledger.state.node_label(ledger.spare_out_of_order(volume)?);
    let name = &volume.name;
    Some(RefusalKind::Unreachable.with(format!(
        "volume {name} would keep only one copy, because {spare} does not answer or cannot use its pool; mend or \
         remove {spare}, or type `blkrepl volume set {name} --copies 1`"
    )))
}

/// For each of the `volumes`, the node that would get a copy in place of the one on `node`, or why none would.
///
/// # Errors
/// The removal would wait for a spare node.
pub fn successors(
    state: &ClusterState,
    node: NodeId,
    volumes: &[&VolumeRecord],
    facts: &Facts,
    rooms: &Rooms,
) -> Result<Vec<Result<NodeId, Refusal>>, Refusal> {
    let mut ledger = Ledger::with_copies(state, rooms, facts);
    let mut found = Vec::new();
    for volume in volumes {
        let size = Size::of(volume, facts);
        let pool = pool_for(state, volume, Purpose::Move(node));
        let mut choice =
            place(&ledger, &Demand::of_cluster(size, pool, volume.nodes(), Some(node), BTreeMap::new()));
        if let Some((to, pool)) = choice.places.pop() {
            ledger.book(to, pool.as_deref(), size);
            found.push(Ok(to));
            continue;
        }
        if volume.replicas.len() == 2 && !volume.is_first_copy(node) {
            awaited_spare(&ledger, volume).map_or(Ok(()), Err)?;
        }
        found.push(Err(Refusal::failed(format!(
            "no node can take another copy now{}",
            reasons(&choice.unfit)
        ))));
    }
    Ok(found)
}

/// Warns if the `heir` could not hold the replicas of `node` in full.
///
/// # Errors
/// Their data does not fit, or they would take room that the heir's own volumes were promised.
pub fn check_heir_room(
    state: &ClusterState,
    node: NodeId,
    heir: &Heir,
    facts: &Facts,
    rooms: &Rooms,
) -> Result<Option<String>, Refusal> {
    let before = Ledger::with_copies(state, rooms, facts);
    let mut ledger = before.clone();
    // The job has begun, and its room is counted.
    if before.heirs.contains(&(node, heir.node)) {
        return Ok(None);
    }
    let mut warning = None;
    for (volume, pool) in inheritance(state, node, heir) {
        let size = Size::of(volume, facts);
        let has_data = facts.volumes.get(&volume.id).is_some_and(|facts| facts.data.is_some());
        let size = Size { data: if has_data { size.data } else { 0 }, ..size };
        let has_own = state
            .volumes
            .values()
            .any(|it| it.replica(heir.node).is_some() && state.pool_of(it, heir.node) == pool);
        let was_sound = before.usable(heir.node, pool).is_ok_and(|account| account.unpromised >= 0);
        match ledger.check(heir.node, pool, size, Origin::Cluster) {
            // A replica that lies in no pool may have its path in node.toml, on a disk of which nothing is known here.
            Err(unfit @ (Unfit::Full | Unfit::Promised)) if pool.is_none() => {
                let why = ledger.explain(heir.node, pool, unfit).text;
                warning = Some(format!("unless its node.toml names other disks, {why}"));
            }
            Err(unfit @ Unfit::Promised) if !(has_own && was_sound) => {
                warning = Some(ledger.explain(heir.node, pool, unfit).text);
            }
            Err(unfit @ (Unfit::Full | Unfit::Promised)) => {
                let why = ledger.explain(heir.node, pool, unfit).text;
                return Err(
                    RefusalKind::NoRoom.with(format!("{why}. Nothing was changed; --no-room-check risks it"))
                );
            }
            Err(unfit @ Unfit::Unusable(_)) if pool.is_some() => {
                return Err(ledger.explain(heir.node, pool, unfit));
            }
            _ => {}
        }
        ledger.book(heir.node, pool, size);
    }
    Ok(warning)
}

/// Warns if services could run on `node`, and cannot on its `heir`.
#[must_use]
pub fn check_heir_services(state: &ClusterState, node: NodeId, heir: NodeId) -> Option<String> {
    let hosts = &state.services.hosts;
    let meant = state.services.described().filter(|(_, service)| state.is_meant_for(service, node));
    let names = Vec::from_iter(meant.map(|(name, _)| name));
    (hosts.contains(&node) && !hosts.contains(&heir) && !names.is_empty()).then(|| {
        format!(
            "{} has no [services] in its node.toml, so {} cannot run there; add that section, and restart it",
            state.node_label(heir),
            listed(&names)
        )
    })
}
