//! Asks the planner for the nodes of a new volume.

use std::sync::Arc;

use blkrepl_api::request::VolumeCreate;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::planner::{Demand, Ledger, PoolChoice, Rooms, Size, place};
use blkrepl_cluster::{ClusterState, Level, NodeKind};
use blkrepl_core::types::{NodeId, REPLICAS_MAX};
use blkrepl_membership::cluster::lookup::{check_level, find_node};
use blkrepl_replicas::exports::client_host::named_host;

use crate::operations::{Operations, pools};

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
            if let Ok(pool) = state.pools.choose((node, ""), self.pool.as_deref(), &[]) {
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
        if names.len() >= wanted.min_copies.map_or(copies, usize::from) {
            return Ok(names);
        }
        let can = if names.is_empty() { "no node".into() } else { format!("only {}", names.join(" and ")) };
        let mut text = format!("{copies} copies need {copies} data nodes, and {can} can take one");
        text.extend(choice.unfit.iter().map(|why| format!("; {why}")));
        let lacks_room = choice.unfit.iter().any(|why| why.kind == RefusalKind::NoRoom);
        Err(if lacks_room { RefusalKind::NoRoom } else { RefusalKind::Failed }.with(text))
    }
}

/// The node on the machine of a client host, if there is one.
fn node_near(state: &ClusterState, host: &str) -> Result<Option<NodeId>, Refusal> {
    check_level(state, Level::FLEET, "place a volume with --near")?;
    let node = state.node_of_host(host).or_else(|| state.node_of_host(&named_host(state, host)));
    state.check_host(host).map(|()| node).map_err(Into::into)
}
