//! Chooses the nodes of new replicas by their zones and their room.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_api::request::VolumeCreate;
use blkrepl_api::storage::{Room, StorageView};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterState, Level, NodeKind};
use blkrepl_core::types::{NodeId, REPLICAS_MAX, VolumeId};
use blkrepl_membership::cluster::lookup::check_level;
use blkrepl_replicas::exports::client_host::named_host;

use super::locations::Wish;
use super::room::check_booking;
use crate::operations::{Operations, pools};

/// Two nodes have equal room if they differ by less than this part of a disk.
const EQUAL_PART: u64 = 50;

/// A replica that a measurement does not have yet: its node, and its size.
pub(super) type Promise = (NodeId, u64);

/// The storage of the data nodes at one time.
pub(super) struct Measured {
    /// The nodes have counted at least the volumes of this state.
    pub(super) state: Arc<ClusterState>,
    storage: BTreeMap<NodeId, Vec<StorageView>>,
}

/// A node that can take a replica.
struct Candidate {
    node: NodeId,
    has_pool: bool,
    room: Room,
    replicas: usize,
}

impl Measured {
    pub(super) async fn now(ops: &Arc<Operations>, is_wanted: impl Fn(NodeId) -> bool) -> Self {
        let state = ops.state();
        let nodes = Vec::from_iter(data_nodes(&state).filter(|node| is_wanted(*node)));
        Self { storage: pools::measure(ops, &nodes, state.applied).await.into_iter().collect(), state }
    }

    /// The data nodes that can take a replica, best first, and why the others cannot. Nodes with a pool come first.
    /// Among them, the room counts that stays free when all replicas have written all their blocks, and at equal room
    /// the number of replicas. A node is unfit unless it may have `size` bytes more, and
    /// has `needed` bytes free now.
    pub(super) fn rank(
        &self,
        state: &ClusterState,
        wish: Wish<'_>,
        volume: Option<VolumeId>,
        (size, needed): (u64, u64),
        promised: &[Promise],
        is_wanted: impl Fn(NodeId) -> bool,
    ) -> (Vec<NodeId>, Vec<Refusal>) {
        let new = state
            .volumes
            .differences(&self.state.volumes)
            .filter_map(|(_, old, new)| if old.is_none() { new } else { None });
        let new = Vec::from_iter(
            new.flat_map(|v| v.replicas.iter().map(|replica| (replica.node, v.geometry.size()))),
        );
        let mut fit = Vec::new();
        let mut unfit = Vec::new();
        let mut ranked = Vec::new();
        for node in data_nodes(state).filter(|node| is_wanted(*node)) {
            let pending = promised.iter().filter(|(on, _)| *on == node);
            let more = pending.fold(size, |sum, (_, size)| sum.saturating_add(*size));
            match self.room_of(state, node, wish.location(state, node, volume), (more, needed)) {
                Ok((has_pool, mut room)) => {
                    let here = new.iter().chain(promised).filter(|(on, _)| *on == node);
                    room.promised_bytes =
                        here.fold(room.promised_bytes, |sum, (_, size)| sum.saturating_add(*size));
                    let replicas = state.volumes.values().filter(|v| v.replica(node).is_some()).count()
                        + promised.iter().filter(|(on, _)| *on == node).count();
                    fit.push(Candidate { node, has_pool, room, replicas });
                }
                Err(why) => unfit.push(why),
            }
        }
        fit.sort_by_key(|one| Reverse((one.has_pool, one.room.unpromised())));
        while let Some(best) = fit.first() {
            let enough = best.room.unpromised() - i128::from(best.room.size_bytes / EQUAL_PART);
            let equal =
                fit.iter().take_while(|one| one.has_pool == best.has_pool && one.room.unpromised() >= enough);
            let at = equal.enumerate().min_by_key(|(_, one)| one.replicas).map_or(0, |(at, _)| at);
            ranked.push(fit.remove(at).node);
        }
        (ranked, unfit)
    }

    /// Whether the replica would be in a pool, and the room there.
    fn room_of(
        &self,
        state: &ClusterState,
        node: NodeId,
        location: Result<Option<Location>, Refusal>,
        (more, needed): (u64, u64),
    ) -> Result<(bool, Room), Refusal> {
        let label = state.node_label(node);
        let location = location?;
        if !state.does_full_part(node) {
            return Err(Refusal::failed(format!("{label} is drained or leaving")));
        }
        let pool = location.as_ref().and_then(Location::pool);
        let storage =
            self.storage.get(&node).into_iter().flatten().find(|storage| storage.pool.as_deref() == pool);
        let storage = storage.ok_or_else(|| Refusal::failed(format!("{label} does not answer")))?;
        let room = storage.room.ok_or_else(|| {
            Refusal::failed(format!("{label}: {}", storage.error.clone().unwrap_or_default()))
        })?;
        if room.free_bytes < needed {
            // No figures: a reason that changes would be recorded again at each try.
            return Err(
                RefusalKind::NoRoom.with(format!("{label} has too little free room; see `blkrepl status`"))
            );
        }
        pool.iter().try_for_each(|pool| check_booking(state, node, (pool, room.size_bytes), "", more))?;
        Ok((pool.is_some(), room))
    }

    /// The names of the nodes for `volume create --copies`: those that `--near` and `--disk` name, then those with the
    /// most room in the zones with the fewest replicas.
    pub(super) fn for_copies(
        &self,
        state: &ClusterState,
        wanted: &VolumeCreate,
        copies: usize,
        promised: &[Promise],
    ) -> Result<Vec<String>, Refusal> {
        if !wanted.replicas.is_empty() || !(wanted.disks.len().max(1)..=REPLICAS_MAX).contains(&copies) {
            return Err(Refusal::invalid(format!(
                "--copies takes 1 to {REPLICAS_MAX}, at least one for each --disk, and does not go with --replicas"
            )));
        }
        check_level(state, Level::HEALTH, "choose nodes by their room")?;
        let mut chosen: Vec<String> = wanted.disks.iter().map(|disk| disk.node.clone()).collect();
        let wish = Wish { disk: None, pool: wanted.pool.as_deref() };
        let needed = wanted.fill_bytes.unwrap_or(0);
        let (mut fit, unfit) = self.rank(state, wish, None, (wanted.size, needed), promised, |node| {
            !chosen.contains(&state.node_label(node))
        });
        let near = wanted.near.as_deref().map(|host| node_near(state, host)).transpose()?.flatten();
        if let Some(at) = fit.iter().position(|node| Some(*node) == near && chosen.len() < copies) {
            chosen.insert(0, state.node_label(fit.remove(at)));
        }
        let taken = Vec::from_iter(chosen.iter().filter_map(|name| Some(state.node_by_name(name)?.id)));
        chosen.extend(state.spread(&taken, fit).into_iter().map(|node| state.node_label(node)));
        if chosen.len() < copies {
            let can =
                if chosen.is_empty() { "no node".into() } else { format!("only {}", chosen.join(" and ")) };
            let text = [format!("{copies} copies need {copies} data nodes, and {can} can take one")];
            let lacks_room = unfit.iter().any(|why| why.kind == RefusalKind::NoRoom);
            let text =
                Vec::from_iter(text.into_iter().chain(unfit.into_iter().map(|why| why.text))).join("; ");
            return Err(if lacks_room { RefusalKind::NoRoom } else { RefusalKind::Failed }.with(text));
        }
        chosen.truncate(copies);
        Ok(chosen)
    }
}

/// The node on the machine of a client host, if there is one.
fn node_near(state: &ClusterState, host: &str) -> Result<Option<NodeId>, Refusal> {
    check_level(state, Level::FLEET, "place a volume with --near")?;
    let node = state.node_of_host(host).or_else(|| state.node_of_host(&named_host(state, host)));
    state.check_host(host).map(|()| node).map_err(Into::into)
}

fn data_nodes(state: &ClusterState) -> impl Iterator<Item = NodeId> {
    state.nodes.values().filter(|node| node.kind == NodeKind::Data).map(|node| node.id)
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::pools::Backing;
    use blkrepl_membership::cluster::fixture::cluster;

    use super::*;

    #[test]
    fn nodes_rank_by_unpromised_room_and_at_equal_room_by_their_replicas() {
        let one = NodeId(1);
        let two = NodeId(2);
        let state = Arc::new(cluster(&[1, 2]));
        let storage = |free_bytes| {
            let room = Some(Room { size_bytes: 1000, free_bytes, ..Room::default() });
            vec![StorageView { room, ..StorageView::unmeasured(None, &Backing::Dir("/srv".into())) }]
        };
        let measured = Measured {
            state: Arc::clone(&state),
            storage: [(one, storage(500)), (two, storage(600))].into(),
        };
        let rank = |needed, promised: &[Promise]| {
            measured.rank(&state, Wish::default(), None, (0, needed), promised, |node| node <= two)
        };
        assert_eq!([rank(0, &[(two, 70)]).0, rank(0, &[(two, 90)]).0], [[two, one], [one, two]]);
        let (fit, unfit) = rank(550, &[]);
        assert!(fit == [two] && unfit[0].text.starts_with("n1 has too little free room"), "{unfit:?}");
    }
}
