//! Tests of a volume's store in the cluster state.

use blkrepl_core::types::{CHANGE_SLOT, Epoch, Member, NodeId, ProposalKind, Store};

use crate::codec::{decode, encode};
use crate::fixture::{Cluster, VOL, member};
use crate::{ClusterOp, ClusterState, Level, Refused};

const STORE: Store = Store { id: 9, size: 8 << 20 };

fn set(c: &Cluster, store: Option<Store>, prepared: &[Member]) -> ClusterOp {
    ClusterOp::SetStore { volume: VOL, expected_epoch: c.epoch(), store, prepared: prepared.to_vec() }
}

#[test]
fn r25_a_store_needs_every_member_ready_only_grows_and_outlives_a_resize() {
    let mut c = Cluster::pair();
    let both = [member(1, 1), member(2, 1)];
    c.must(ClusterOp::RaiseLevel(Level::HEALTH));
    c.refused(set(&c, Some(STORE), &both));
    c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
    c.refused(set(&c, Some(STORE), &[member(1, 1), member(2, 2)]));
    c.refused(set(&c, Some(Store { size: 4096, ..STORE }), &both));
    let op = set(&c, Some(STORE), &both);
    assert_eq!(decode::<ClusterOp>(&encode(&op).unwrap()), Ok(op.clone()));
    c.must(op);
    c.refused(set(&c, Some(Store { size: 4 << 20, ..STORE }), &both));
    c.refused(set(&c, Some(Store { id: 10, ..STORE }), &both));
    let prepared = both.map(|member| crate::command::Prepared { member, size: 2 << 20 }).to_vec();
    c.must(ClusterOp::Resize { volume: VOL, expected_epoch: c.epoch(), size: 2 << 20, prepared });
    assert_eq!(c.vol().geometry.store(), Some(STORE));
    assert_eq!(decode::<ClusterState>(&encode(&c.state).unwrap()).as_ref(), Ok(&c.state));

    c.propose_refused(member(1, 1), ProposalKind::DropStore(10));
    c.propose_ok(member(1, 1), ProposalKind::DropStore(STORE.id));
    assert_eq!(c.vol().geometry.store(), None);
}

#[test]
fn r12_no_replica_gets_the_slot_of_the_change_map_or_inherits_that_map() {
    let mut c = Cluster::new(&[1, 2, 4, 5, 6, 7, 8, 9]);
    c.must(ClusterOp::RaiseLevel(Level::SNAPSHOTS));
    let members = c.vol().in_sync.clone();
    let last = NodeId(9);
    let answer = super::judge(&c.state, NodeId(1), vec![set(&c, Some(STORE), &members)]);
    assert!(matches!(answer, Err(Refused::Invalid(why)) if why.contains("replica slot")));
    c.must(ClusterOp::RemoveReplica { volume: VOL, expected_epoch: c.epoch(), node: last });
    c.must(set(&c, Some(STORE), &members));
    let add = |c: &Cluster| ClusterOp::AddReplica { volume: VOL, expected_epoch: c.epoch(), node: last };
    assert!(c.refused(add(&c)).contains("7 replicas"));
    c.must(set(&c, None, &[]));
    c.must(add(&c));
    assert!(
        c.vol().replica(last).is_some_and(|replica| replica.slot == CHANGE_SLOT && replica.since > Epoch(0))
    );
}
