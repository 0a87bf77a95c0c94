//! Raising the feature level. The state that a new level adds gets its initial value here, computed only from data that
//! is equal on every node.

use blkrepl_core::types::{LogIndex, VolumeSettings};

use super::{Effect, results, volumes, wishes, written};
use crate::level::Level;
use crate::refused::Refused;
use crate::state::{ClusterState, NodeKind, Tenure};

pub(super) fn raise(state: &mut ClusterState, index: LogIndex, level: Level) -> Effect {
    let old = state.level;
    if level <= old {
        return Err(Refused::WrongState(format!("the cluster uses feature level {old} already")));
    }
    let begins = |what: Level| old < what && what <= level;
    if begins(Level::TENURES) {
        for volume in state.volumes.values_mut() {
            volume.tenure = Some(Tenure::first(volume.holder()));
        }
        // From this level on, a new primary serves while it compares the regions marked in the intent map, so more
        // regions may be marked. Replace the first release's default limit. Any other limit was set by an operator, and
        // stays.
        let old_default = VolumeSettings::FIRST_INTENT_REGIONS_MAX;
        let mine = state.volumes.values().filter(|v| v.settings.intent_regions_max == old_default);
        for (volume, epoch) in mine.map(|v| (v.id, v.epoch)).collect::<Vec<_>>() {
            volumes::change(state, index, volume, epoch, |_, v| {
                v.settings.intent_regions_max = VolumeSettings::default().intent_regions_max;
                Ok(())
            })?;
        }
    }
    state.level = level;
    if begins(Level::REJOINING) {
        forget_lost_replicas(state, index)?;
    }
    if begins(Level::MANY_VOLUMES) {
        results::set_apart(state);
        written::follow_all(state);
    }
    if begins(Level::JOBS) {
        wishes::begin(state);
    }
    Ok(None)
}

/// Cleans up after a cluster recovery by the first release, which left the replicas of the lost nodes in the state.
/// Removes each replica that is not in sync and whose node id is unknown, or has since been given to a witness.
fn forget_lost_replicas(state: &mut ClusterState, index: LogIndex) -> Result<(), Refused> {
    let can_hold = |node| state.nodes.get(&node).is_some_and(|known| known.kind == NodeKind::Data);
    let replicas = state.volumes.values().flat_map(|v| v.replicas.iter().map(move |r| (v, r.node)));
    let lost = replicas.filter(|(v, node)| !can_hold(*node) && v.member(*node).is_none());
    for (volume, node) in lost.map(|(v, node)| (v.id, node)).collect::<Vec<_>>() {
        let epoch = state.volumes[&volume].epoch;
        volumes::change(state, index, volume, epoch, |state, v| volumes::remove_replica(state, v, node))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{LineageId, NodeId, VolumeId};

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, member};
    use crate::state::NodeRecord;

    #[test]
    fn the_old_default_bound_on_intent_regions_goes_and_an_operators_own_stays() {
        let newest = VolumeSettings::default().intent_regions_max;
        for (before, after) in [(VolumeSettings::FIRST_INTENT_REGIONS_MAX, newest), (4096, 4096)] {
            let mut c = Cluster::pair();
            assert_eq!(
                c.state.default_settings().intent_regions_max,
                256,
                "old nodes compare before they serve"
            );
            let settings = VolumeSettings { intent_regions_max: before, ..VolumeSettings::default() };
            c.must(ClusterOp::ChangeSettings { volume: VOL, expected_epoch: c.vol().epoch, settings });
            c.must(ClusterOp::RaiseLevel(Level::TENURES));
            assert_eq!(c.vol().settings.intent_regions_max, after);
            assert_eq!(c.state.default_settings(), VolumeSettings::default());
        }
    }

    #[test]
    fn replicas_that_a_recovery_by_the_first_release_has_left_go_with_the_upgrade() {
        for heir in [None, Some(NodeKind::Witness), Some(NodeKind::Data)] {
            let mut c = Cluster::pair();
            c.state.volumes.get_mut(&VOL).unwrap().in_sync.retain(|member| member.node == NodeId(1));
            let lost = c.state.nodes.remove(&NodeId(2)).unwrap();
            c.state.nodes.extend(heir.map(|kind| (lost.id, NodeRecord { kind, ..lost })));
            raise(&mut c.state, LogIndex(1000), Level::REJOINING).unwrap();
            assert_eq!(c.vol().replica(NodeId(2)).is_some(), heir == Some(NodeKind::Data), "{heir:?}");
        }
    }

    /// The node that handles `volume create` has not yet learnt that the level has risen, and sends the old default.
    #[test]
    fn a_volume_that_is_created_with_the_old_default_gets_the_new_one() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::TENURES));
        let id = VolumeId(8);
        let old = VolumeSettings::FIRST_INTENT_REGIONS_MAX;
        c.must(ClusterOp::CreateVolume {
            id,
            name: "late".into(),
            geometry: c.vol().geometry,
            settings: VolumeSettings { intent_regions_max: old, ..VolumeSettings::default() },
            replicas: vec![NodeId(1)],
            first: member(1, 1),
            lineage: LineageId(5),
            home: None,
        });
        assert_eq!(c.state.volumes[&id].settings, VolumeSettings::default());
    }
}
