//! Records how often each replica's metadata was written, so that a rollback of the replica's disk is detected [R29].

use blkrepl_core::types::{Member, NodeId, VolumeId, Written};

use super::Effect;
use super::volumes::check_newest;
use crate::state::ClusterState;

pub(super) fn note(state: &mut ClusterState, by: Member, replicas: Vec<(VolumeId, Written)>) -> Effect {
    check_newest(state, by)?;
    let ClusterState { written, volumes, .. } = state;
    for (volume, new) in replicas {
        // Keep the higher value, because reports may arrive out of order.
        let counts = written.get_or_insert_with(volume, Default::default);
        let known = counts.entry(by.node).or_insert(new);
        *known = new.max(*known);
    }
    let is_replica =
        |id: &VolumeId, node: &NodeId| volumes.get(id).is_some_and(|v| v.replica(*node).is_some());
    let stale = written.iter().filter(|(id, counts)| !counts.keys().all(|node| is_replica(id, node)));
    for id in stale.map(|(id, _)| *id).collect::<Vec<_>>() {
        written.get_or_insert_with(id, Default::default).retain(|node, _| is_replica(&id, node));
    }
    written.retain(|_, counts| !counts.is_empty());
    Ok(None)
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Epoch;

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, member};
    use crate::level::Level;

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
