//! Carries plans out with the real commands, in rounds as a node does, and looks at the result.

use std::collections::BTreeMap;

use blkrepl_core::types::{Geometry, LineageId, NodeId, Proposal, ProposalId, ProposalKind, VolumeSettings};
use proptest::prelude::*;

use super::*;
use crate::fixture::{Cluster, VOL, member};
use crate::placement::PlacementOp;
use crate::pools::{Backing, Location, PoolOp};
use crate::{ClusterOp, Level};

const ROOM: Room = Room { size: 1 << 40, free: 1 << 40 };
/// The id of the first data node.
const FIRST: u64 = 10;

/// One data node for each letter of `zones`, and volumes of so many MiB on the nodes at these positions.
fn cluster(zones: &str, volumes: impl IntoIterator<Item = (u64, Vec<u64>)>) -> Cluster {
    let mut c = Cluster::new(&[FIRST]);
    c.must(ClusterOp::RaiseLevel(Level::NEWEST));
    c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
    for (node, zone) in (FIRST..).zip(zones.chars()) {
        if node > FIRST {
            c.must(ClusterOp::AddNode(crate::fixture::record(node, crate::NodeKind::Data)));
            c.register(node, 1);
        }
        c.must(ClusterOp::Placement(PlacementOp::Zone(vec![NodeId(node)], zone.into())));
    }
    for (id, (mib, at)) in (100..).map(VolumeId).zip(volumes) {
        c.must(ClusterOp::CreateVolume {
            id,
            name: format!("v{}", id.0),
            geometry: Geometry::new(mib << 20, 4096, 65536).unwrap(),
            settings: VolumeSettings::default(),
            replicas: at.iter().map(|at| NodeId(FIRST + at)).collect(),
            first: member(FIRST + at[0], 1),
            lineage: LineageId(1),
            home: None,
        });
        at[1..].iter().for_each(|at| propose(&mut c, id, ProposalKind::Join(member(FIRST + at, 1))));
    }
    c
}

fn propose(c: &mut Cluster, volume: VolumeId, kind: ProposalKind) {
    let by = c.state.volumes[&volume].primary.unwrap();
    let expected_epoch = c.state.volumes[&volume].epoch;
    c.must(ClusterOp::Propose(Proposal { id: ProposalId(c.number), volume, expected_epoch, by, kind }));
}

fn layout<'a>(state: &'a ClusterState, pool: Option<&str>, room: impl Fn(u64) -> Room) -> Layout<'a> {
    let nodes = state.nodes.keys().filter(|node| node.0 >= FIRST);
    let rooms = nodes.map(|node| ((*node, pool.map(Into::into)), room(node.0 - FIRST)));
    Layout::new(state, rooms.collect(), BTreeMap::new(), |_, _| false)
}

fn begin(c: &mut Cluster, Step { volume, from, to: (to, pool) }: Step) {
    let location = pool.map(|name| Location::Pool { name, backing: Backing::Dir("/p".into()) });
    let expected_epoch = c.state.volumes[&volume].epoch;
    c.must(ClusterOp::Placement(PlacementOp::Relocate { volume, expected_epoch, from, to, location }));
    propose(c, volume, ProposalKind::Join(member(to.0, 1)));
}

fn take(c: &mut Cluster, step: Step) {
    begin(c, step.clone());
    if c.state.volumes[&step.volume].primary == Some(member(step.from.0, 1)) {
        propose(c, step.volume, ProposalKind::Move(member(step.to.0.0, 1)));
    }
    propose(c, step.volume, ProposalKind::Drop(member(step.from.0, 1)));
    c.state.pools.leftovers.clear();
}

/// Returns how many replicas have moved.
fn rebalance(c: &mut Cluster, room: impl Fn(u64) -> Room) -> usize {
    let mut moved = 0;
    for _ in 0..200 {
        let mut layout = layout(&c.state, None, &room);
        layout.even_out();
        let primaries = even_primaries(&layout);
        let steps = layout.steps;
        match (steps.len().min(8), primaries.len()) {
            (0, 0) => return moved,
            (0, _) => {
                primaries.into_iter().for_each(|(id, to)| propose(c, id, ProposalKind::Move(member(to.0, 1))))
            }
            (count, _) => {
                moved += count;
                steps.into_iter().take(count).for_each(|step| take(c, step));
            }
        }
    }
    panic!("it does not end");
}

/// The replicas and the primaries of each data node.
fn counts(c: &Cluster) -> Vec<(usize, usize)> {
    let of = |node: &NodeId| {
        let here = || c.state.volumes.values().filter(|volume| volume.replica(*node).is_some());
        (here().count(), here().filter(|volume| volume.primary.unwrap().node == *node).count())
    };
    c.state.nodes.keys().filter(|node| node.0 >= FIRST).map(of).collect()
}

#[test]
fn a_tenth_node_gets_its_share_and_nothing_else_moves() {
    let mut c = cluster("abcabcabca", (0..300).map(|at| (8, vec![at % 9, (at + 1) % 9])));
    let moved = rebalance(&mut c, |_| ROOM);
    let counts = counts(&c);
    assert!(
        counts.iter().all(|(replicas, primaries)| (54..=66).contains(replicas) && *primaries == 30),
        "{counts:?}"
    );
    assert_eq!(moved, counts[9].0);
}

#[test]
fn a_second_zone_gets_one_copy_of_each_volume_and_nothing_is_copied_back() {
    let mut c = cluster("aabb", (0..4).map(|_| (8, vec![0, 1])));
    assert_eq!((rebalance(&mut c, |_| ROOM), counts(&c)), (4, vec![(2, 1); 4]));
}

#[test]
fn a_larger_pool_gets_more_and_a_full_one_nothing() {
    let mut c = cluster("aaa", (0..30).map(|_| (8, vec![0])));
    rebalance(&mut c, |at| {
        [ROOM, Room { size: 2 << 40, ..ROOM }, Room { free: 1 << 30, ..ROOM }][at as usize]
    });
    assert_eq!(counts(&c), [(10, 10), (20, 20), (0, 0)]);
}

#[test]
fn replicas_change_their_pool_by_way_of_a_spare_node() {
    for (zones, stuck) in [("aaa", 0), ("aa", 2)] {
        let mut c = cluster(zones, [(8, vec![0, 1])]);
        let nodes = (FIRST..).take(zones.len()).map(NodeId).collect();
        c.must(ClusterOp::Pool(PoolOp::Add {
            name: "fast".into(),
            nodes,
            backing: Backing::Dir("/p".into()),
        }));
        let mut layout = layout(&c.state, Some("fast"), |_| ROOM);
        assert_eq!(layout.empty(|(_, pool)| pool.is_none(), Some("fast")).len(), stuck);
        layout.steps.into_iter().for_each(|step| take(&mut c, step));
        assert_eq!(c.state.pools.locations(VolumeId(100)).count(), 2 - stuck);
    }
}

#[test]
fn the_removal_of_a_third_replica_ends_a_relocation() {
    let mut c = cluster("aaa", [(8, vec![0, 1])]);
    let volume = VolumeId(100);
    begin(&mut c, Step { volume, from: NodeId(FIRST), to: (NodeId(FIRST + 2), None) });
    assert!(c.state.volumes[&volume].relocation.is_some());
    propose(&mut c, volume, ProposalKind::Drop(member(FIRST + 1, 1)));
    assert_eq!(c.state.volumes[&volume].relocation, None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn any_rebalance_ends_with_the_same_copies_in_as_many_zones_as_possible(
        zones in "[abc]{5,8}",
        sizes in prop::array::uniform8(1..5u64),
        volumes in prop::collection::vec((1..200u64, prop::sample::subsequence(vec![0, 1, 2, 3, 4], 1..=4)), 1..30),
    ) {
        let mut c = cluster(&zones, volumes.clone());
        rebalance(&mut c, |at| Room { size: sizes[at as usize] << 40, ..ROOM });
        for (volume, (_, before)) in c.state.volumes.values().zip(volumes) {
            let used = BTreeSet::from_iter(volume.in_sync.iter().map(|it| c.state.zone_of(it.node))).len();
            let possible = before.len().min(BTreeSet::from_iter(zones.chars()).len());
            prop_assert_eq!((volume.replicas.len(), used), (before.len(), possible));
        }
    }
}
