//! What a new feature level begins with. The first value of all that came with it is made here, from what every node
//! has alike.

use crate::types::{LogIndex, VolumeSettings};

use super::super::level::Level;
use super::super::state::{ClusterState, NodeKind, Tenure};
use super::{Effect, Refusal, volumes};

pub(super) fn raise(state: &mut ClusterState, index: LogIndex, level: Level) -> Effect {
    let old = state.level;
    if level <= old {
        return Err(format!("the cluster uses feature level {old} already"));
    }
    let begins = |what: Level| old < what && what <= level;
    if begins(Level::TENURES) {
        for volume in state.volumes.values_mut() {
            volume.tenure = Some(Tenure::first(volume.holder()));
        }
        // From here on a take-over waits for no comparison. An operator's own bound stays.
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
    Ok(None)
}

/// A recovery by the first release has left the replicas of the lost nodes on record. The next node that joined got
/// them with its id, also a witness.
fn forget_lost_replicas(state: &mut ClusterState, index: LogIndex) -> Result<(), Refusal> {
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
    use super::super::super::command::ClusterOp;
    use super::super::super::fixture::{Cluster, VOL, member};
    use super::super::super::state::NodeRecord;
    use super::*;
    use crate::types::{LineageId, NodeId, VolumeId};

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

    /// The node that was asked for a volume had not heard yet that the level has risen.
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
