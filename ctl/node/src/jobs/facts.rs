//! Asks the nodes for what the planner needs to know.

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_api::{ReplicaState, ReplicaView, StatusView, VolumeView};
use blkrepl_cluster::planner::{Condition, Facts, Needs, Rooms, VolumeFacts};
use blkrepl_cluster::{ClusterState, NodeKind};
use blkrepl_core::types::{Epoch, NodeId, VolumeId};
use blkrepl_membership::cluster::calls;

use super::JobRunner;
use crate::operations::pools;
use crate::operations::status::status_of_members;

/// How long a node that has missed the first question may take to answer a second one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl JobRunner {
    pub(super) async fn gather(&self, state: &ClusterState, needs: &Needs) -> Facts {
        let asked =
            state.volumes.values().filter(|volume| needs.all_volumes || needs.volumes.contains(&volume.id));
        let status = status_of_members(&self.ops, &Vec::from_iter(asked)).await;
        let answering =
            BTreeSet::from_iter(status.nodes.iter().filter(|it| it.reachable).map(|it| NodeId(it.id)));
        let volumes =
            status.volumes.iter().filter_map(|view| Some((view.id.parse().ok()?, of_volume(&status, view))));
        Facts {
            volumes: volumes.collect(),
            has_all_volumes: needs.all_volumes,
            rooms: if needs.rooms { Some(self.rooms(state, &answering).await) } else { None },
            voters: self.cluster.control.voters(),
            answering,
        }
    }

    /// The facts of all volumes, and the room of all nodes.
    pub(super) async fn gather_all(&self, state: &ClusterState) -> (Facts, Rooms) {
        let mut facts =
            self.gather(state, &Needs { all_volumes: true, rooms: true, ..Needs::default() }).await;
        let rooms = facts.rooms.take().unwrap_or_default();
        (facts, rooms)
    }

    /// A measurement may take long, so a node that is silent is not asked for one.
    async fn rooms(&self, state: &ClusterState, answering: &BTreeSet<NodeId>) -> Rooms {
        let data =
            state.nodes.values().filter(|node| node.kind == NodeKind::Data && state.does_full_part(node.id));
        let (mut nodes, silent): (Vec<_>, Vec<_>) =
            data.map(|node| node.id).partition(|id| answering.contains(id));
        let probes =
            silent.into_iter().map(|node| (node, node, calls::Serves { volume: VolumeId(0) })).collect();
        let answers = self.cluster.call_all(probes, PROBE_TIMEOUT).await;
        nodes.extend(answers.into_iter().filter(|(_, answer)| answer.is_ok()).map(|(node, _)| node));
        pools::rooms(&self.ops, &nodes, state.applied).await
    }
}

fn of_volume(status: &StatusView, view: &VolumeView) -> VolumeFacts {
    let replicas = || {
        view.replicas
            .iter()
            .filter_map(|replica| Some((status.nodes.iter().find(|it| it.name == replica.node)?, replica)))
    };
    let is_device = |path: &str| path.starts_with("/dev/") && !path.starts_with("/dev/shm/");
    let on_devices =
        replicas().filter(|(_, replica)| replica.place.as_ref().is_some_and(|it| is_device(&it.path)));
    VolumeFacts {
        epoch: Epoch(view.epoch),
        is_served: view.serving,
        data: view.replicas.iter().filter_map(|replica| replica.place.as_ref()?.taken_bytes).max(),
        replicas: replicas()
            .map(|(node, it)| (NodeId(node.id), condition(view, it, node.reachable)))
            .collect(),
        own_disks: on_devices.map(|(node, _)| NodeId(node.id)).collect(),
    }
}

fn condition(volume: &VolumeView, replica: &ReplicaView, answers: bool) -> Condition {
    match replica.state {
        ReplicaState::Failed => {
            Condition::Failed(replica.failure.clone().unwrap_or_else(|| "it is refused".into()))
        }
        // The primary of an idle volume notices the death of a member only after some seconds.
        ReplicaState::InSync | ReplicaState::Disconnected if !answers => Condition::Away,
        ReplicaState::InSync if volume.in_sync.contains(&replica.node) => Condition::InSync,
        // A resync over a link that keeps breaking asks for its turn again and again, with none ahead of it.
        _ if replica.resync_waits.as_ref().is_some_and(|waits| waits.ahead > Some(0)) => Condition::Queued,
        _ => {
            let done = replica.resync.map(|it| it.done_bytes).or(replica.growth.map(|it| it.done_bytes));
            Condition::Behind { done: done.unwrap_or(0), lacks: replica.dirty_bytes }
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::sample;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_resync_behind_another_one_is_excused() {
        let volume = sample();
        let of = |ahead: u64| {
            let resync_waits =
                serde_json::from_value(json!({"reason": "it is queued", "ahead": ahead})).unwrap();
            let replica =
                ReplicaView { state: ReplicaState::Resyncing, resync_waits, ..volume.replicas[1].clone() };
            condition(&volume, &replica, true)
        };
        assert!(matches!([of(1), of(0)], [Condition::Queued, Condition::Behind { .. }]));
    }
}
