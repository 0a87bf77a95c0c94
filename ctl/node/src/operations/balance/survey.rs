//! Asks the nodes for their room and their replicas, and gives a plan its [`Layout`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::balance::{Layout, Place, Room};
use blkrepl_cluster::{ClusterState, NodeKind};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task;

use crate::operations::status::status_of_members;
use crate::operations::{Operations, pools};

pub(super) struct Survey {
    pub(super) state: Arc<ClusterState>,
    /// The data nodes that do not answer, and are neither drained nor leaving.
    silent: Vec<NodeId>,
    rooms: BTreeMap<Place, Room>,
    data: BTreeMap<VolumeId, u64>,
    on_devices: BTreeSet<(VolumeId, NodeId)>,
}

impl Survey {
    pub(super) async fn now(ops: &Arc<Operations>) -> Self {
        let state = ops.state();
        let nodes = state.nodes.values().filter(|node| node.kind == NodeKind::Data).map(|node| node.id);
        let mut silent = Vec::from_iter(nodes.filter(|node| state.does_full_part(*node)));
        let mut rooms = BTreeMap::new();
        let mut data = BTreeMap::new();
        let mut on_devices = BTreeSet::new();
        for (node, all) in pools::measure(ops, &silent, state.applied).await {
            silent.retain(|other| *other != node);
            for (pool, room) in all.into_iter().filter_map(|storage| Some((storage.pool, storage.room?))) {
                rooms.entry((node, pool)).or_insert(Room { size: room.size_bytes, free: room.free_bytes });
            }
        }
        for view in status_of_members(ops, &Vec::from_iter(state.volumes.values())).await.volumes {
            let Some(id) = state.volume_by_name(&view.name).map(|record| record.id) else { continue };
            let places = || {
                view.replicas
                    .iter()
                    .filter_map(|it| Some((state.node_by_name(&it.node)?, it.place.as_ref()?)))
            };
            data.extend(places().filter_map(|(_, place)| place.taken_bytes).max().map(|bytes| (id, bytes)));
            let is_device = |path: &str| path.starts_with("/dev/") && !path.starts_with("/dev/shm/");
            on_devices
                .extend(places().filter(|(_, place)| is_device(&place.path)).map(|(node, _)| (id, node.id)));
        }
        Self { state, silent, rooms, data, on_devices }
    }

    /// Fails if a node other than `spared` is silent. It may be away only for a moment, and be the best place.
    pub(super) fn check_answered(&self, spared: Option<NodeId>) -> Result<(), Refusal> {
        let Some(node) = self.silent.iter().find(|node| Some(**node) != spared) else { return Ok(()) };
        let name = self.state.node_label(*node);
        let text =
            format!("{name} does not answer; start it, or drain it to leave it out, and repeat the command");
        Err(RefusalKind::Unreachable.with(text))
    }

    /// Makes a plan. With many volumes, that takes too long for the thread that renews the leases.
    pub(super) async fn plan<T: Send + 'static>(
        self,
        plan: impl FnOnce(Layout<'_>) -> T + Send + 'static,
    ) -> T {
        let Self { state, rooms, data, on_devices, .. } = self;
        task::compute(state.has_many_volumes(), move || {
            plan(Layout::new(&state, rooms, data, |volume, node| on_devices.contains(&(volume, node))))
        })
        .await
    }
}
