//! Asks the planner for the nodes of a new volume.

use std::sync::Arc;

use blkrepl_api::health::listed;
use blkrepl_api::request::VolumeCreate;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::planner::{Demand, Ledger, PoolChoice, Rooms, Size, place};
use blkrepl_cluster::{ClusterState, Level, NodeKind};
use blkrepl_core::types::{NodeId, REPLICAS_MAX};
use blkrepl_disks::files::NewVolume;
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_replicas::exports::client_host::named_host;

use crate::operations::{Operations, pools};

/// More copies than this are seldom meant, unless a flag asks for them.
const USUAL_COPIES_MAX: usize = 3;

/// A volume that is being created, and that the state does not have yet.
pub(super) struct Pending {
    /// Its nodes, with that of its primary first.
    nodes: Vec<NodeId>,
    pool: Option<String>,
    size: Size,
}

impl Pending {
    pub(super) fn new(wanted: &VolumeCreate, nodes: Vec<NodeId>) -> Self {
        let size = Size { volume: wanted.size, whole: wanted.size, data: wanted.fill_bytes.unwrap_or(0) };
        Self { nodes, pool: wanted.pool.clone(), size }
    }

    fn book(&self, state: &ClusterState, ledger: &mut Ledger<'_>) {
        self.nodes.first().into_iter().for_each(|first| ledger.count_primary(*first));
        for &node in &self.nodes {
            if let Ok(pool) = state.choose_pool((node, ""), self.pool.as_deref(), &[]) {
                ledger.book(node, pool.map(|(name, _)| name.as_str()), self.size);
            }
        }
    }
}

/// The room of the data nodes at one time.
pub(super) struct Measured {
    /// The nodes have counted at least the volumes of this state.
    pub(super) state: Arc<ClusterState>,
    rooms: Rooms,
}

impl Measured {
    pub(super) async fn now(ops: &Arc<Operations>) -> Self {
        let state = ops.state();
        let data = state.nodes.values().filter(|node| node.kind == NodeKind::Data);
        let rooms = pools::rooms(ops, &Vec::from_iter(data.map(|node| node.id)), state.applied).await;
        Self { state, rooms }
    }

    /// The names of the nodes for `volume create --copies`, with that of the primary first.
    pub(super) fn for_copies<'a>(
        &self,
        state: &ClusterState,
        wanted: &VolumeCreate,
        copies: usize,
        pending: impl Iterator<Item = &'a Pending>,
    ) -> Result<Vec<String>, Refusal> {
        if !wanted.replicas.is_empty() || !(wanted.disks.len().max(1)..=REPLICAS_MAX).contains(&copies) {
            return Err(Refusal::invalid(format!(
                "--copies takes 1 to {REPLICAS_MAX}, at least one for each --disk, and does not go with --replicas"
            )));
        }
        check_level(state, Level::HEALTH, "choose nodes by their room")?;
        let mut ledger = Ledger::new(state, &self.rooms);
        for (_, old, new) in state.volumes.differences(&self.state.volumes) {
            let Some(new) = new else { continue };
            let added = new.nodes().filter(|node| old.is_none_or(|old| old.replica(*node).is_none()));
            added.for_each(|node| ledger.book_late(new, node));
        }
        pending.for_each(|volume| volume.book(state, &mut ledger));
        let mut nodes =
            wanted.disks.iter().map(|disk| find_node(state, &disk.node)).collect::<Result<Vec<_>, _>>()?;
        let size = Pending::new(wanted, Vec::new()).size;
        let pool = PoolChoice::named_or_any(wanted.pool.as_deref());
        let demand = Demand {
            staying: nodes.clone(),
            near: wanted.near.as_deref().map(|host| node_near(state, host)).transpose()?.flatten(),
            ..Demand::of_new_volume(copies - nodes.len(), size, pool)
        };
        let choice = place(&ledger, &demand);
        for (at, (node, _)) in choice.places.into_iter().enumerate() {
            nodes.insert(if at == 0 && demand.near == Some(node) { 0 } else { nodes.len() }, node);
        }
        let names = Vec::from_iter(nodes.into_iter().map(|node| state.node_label(node)));
        let least = wanted.min_copies.map_or(copies, usize::from);
        if names.len() >= least {
            return Ok(names);
        }
        let can = if names.is_empty() { "no node".into() } else { format!("only {}", names.join(" and ")) };
        let mut text = format!("{copies} copies need {copies} data nodes, and {can} can take one");
        text.extend(choice.unfit.iter().map(|why| format!("; {why}")));
        let count = |kind| choice.unfit.iter().filter(|why| why.kind == kind).count();
        let kind = if count(RefusalKind::NoRoom) > 0 {
            RefusalKind::NoRoom
        } else if names.len() + count(RefusalKind::Unreachable) >= least {
            RefusalKind::Unreachable
        } else {
            RefusalKind::Failed
        };
        Err(kind.with(text))
    }
}

/// What an operator may not expect of the places of a new volume. Each sentence has a full stop before it.
pub(super) fn surprises(state: &ClusterState, wanted: &VolumeCreate, new: &NewVolume) -> String {
    let mut text = String::new();
    if wanted.copies.is_none() && wanted.replicas.is_empty() && new.replicas.len() > USUAL_COPIES_MAX {
        text += &format!(
            ". It has a copy on each of the {} data nodes; --copies asks for fewer",
            new.replicas.len()
        );
    }
    let bare = new.replicas.iter().filter(|node| !new.locations.contains_key(node));
    let bare = Vec::from_iter(bare.map(|node| state.node_label(*node)));
    if !bare.is_empty() && new.locations.values().any(|location| location.pool().is_some()) {
        text += &format!(
            ". On {} it lies in no pool; --pool keeps all copies of a volume in pools",
            listed(&bare)
        );
    }
    let mut pools = new.locations.iter().filter_map(|(node, location)| Some((*node, location.pool()?)));
    if let Some((_, pool)) = pools.find(|(node, pool)| state.jobs.has_emptied(*node, pool)) {
        text += &format!(
            ". Pool {pool} was emptied, so no copy is rebuilt there until you repeat its `pool add`"
        );
    }
    if let [first, _, ..] = new.replicas[..]
        && !state.nodes_by_zone().is_empty()
        && state.zone_mates(first, new.replicas.iter().copied()) == new.replicas.len()
    {
        text += ". All its copies are in one zone";
    }
    text
}

/// A warning if a new replica of this `size` takes room that the other volumes in a pool of this node were promised.
pub(super) fn overbooking(ops: &Operations, state: &ClusterState, pool: &str, size: u64) -> Option<String> {
    let room =
        ops.volumes.storage().into_iter().find(|storage| storage.pool.as_deref() == Some(pool))?.room?;
    let is_allowed =
        state.pools.limits_of(pool).most_booked(room.size_bytes).is_some_and(|most| most > room.size_bytes);
    (!is_allowed && room.promised_bytes > 0 && room.promised_bytes.saturating_add(size) > room.free_bytes)
        .then(|| format!("pool {pool} cannot hold all its volumes in full, so their writes may fail"))
}

/// The node on the machine of a client host, if there is one.
fn node_near(state: &ClusterState, host: &str) -> Result<Option<NodeId>, Refusal> {
    check_level(state, Level::FLEET, "place a volume with --near")?;
    let node = state.node_of_host(host).or_else(|| state.node_of_host(&named_host(state, host)));
    state.check_host(host).map(|()| node).map_err(Into::into)
}
