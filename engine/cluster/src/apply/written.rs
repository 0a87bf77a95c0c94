//! Records how often each replica's metadata was written, so that a rollback of the replica's disk is detected [R29].

use std::collections::BTreeMap;

use blkrepl_core::types::{Member, NodeId, VolumeId, Written};

use super::Effect;
use super::volumes::check_newest;
use crate::level::Level;
use crate::state::ClusterState;

pub(super) fn note(state: &mut ClusterState, by: Member, replicas: Vec<(VolumeId, Written)>) -> Effect {
    check_newest(state, by)?;
    for (volume, new) in replicas {
        // Keep the higher value, because reports may arrive out of order.
        let known = state.written.get_or_insert_with(volume, BTreeMap::new).entry(by.node).or_insert(new);
        *known = new.max(*known);
        follow(state, volume);
    }
    // Earlier releases drop the counts of removed replicas here, and only here.
    if state.level < Level::MANY_VOLUMES {
        follow_all(state);
    }
    Ok(None)
}

/// Forgets the counts of a volume's replicas that are gone.
pub(super) fn follow(state: &mut ClusterState, volume: VolumeId) {
    let record = state.volumes.get(&volume);
    let stays = |node: &NodeId| record.is_some_and(|record| record.replica(*node).is_some());
    if state.written.get(&volume).is_some_and(|counts| !counts.keys().all(stays)) {
        let mut counts = state.written.remove(&volume).unwrap_or_default();
        counts.retain(|node, _| stays(node));
        state.written.extend((!counts.is_empty()).then_some((volume, counts)));
    }
}

pub(super) fn follow_all(state: &mut ClusterState) {
    state.written.clone().keys().for_each(|volume| follow(state, *volume));
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Epoch;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, member};

    #[test]
    fn r29_the_newest_count_of_each_replica_stays() {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(Level::REJOINING));
        let count = |epoch, writes| Written { boot: 1, epoch: Epoch(epoch), writes };
        let note =
            |node, volume, count| ClusterOp::Wrote { by: member(node, 1), replicas: vec![(volume, count)] };
        c.must(note(2, VOL, count(2, 9)));
        c.must(note(2, VOL, count(2, 8)));
        assert_eq!(c.state.written(VOL, NodeId(2)), Some(count(2, 9)));
        c.must(note(2, VOL, count(4, 3)));
        assert_eq!(c.state.written(VOL, NodeId(2)), Some(count(4, 3)), "made anew, and joined");
        c.must(note(3, VOL, count(4, 3)));
        c.must(note(2, VolumeId(1234), count(4, 3)));
        assert_eq!(c.state.written.values().flatten().count(), 1, "those are no replicas");
        c.register(2, 2);
        c.refused(note(2, VOL, count(5, 5)));
    }
}
