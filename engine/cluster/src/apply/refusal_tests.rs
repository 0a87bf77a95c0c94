//! Tests of refused commands: each refusal gives its reason and changes nothing, and the limits that keep the cluster
//! state small are enforced.

use blkrepl_core::types::{Epoch, Geometry, LineageId, NodeId, REPLICAS_MAX, VolumeId, VolumeSettings};

use crate::command::{Applied, ClusterOp};
use crate::fixture::{Cluster, VOL, member, record};
use crate::level::Level;
use crate::state::{ADDR_LEN_MAX, FIRST_VOLUMES_MAX, NodeKind, VolumeRecord};

fn says(c: &mut Cluster, op: ClusterOp, text: &str) {
    let why = c.refused(op);
    assert!(why.contains(text), "{why:?} does not say {text:?}");
}

fn volume(id: u128, name: &str, replicas: &[u64]) -> ClusterOp {
    ClusterOp::CreateVolume {
        id: VolumeId(id),
        name: name.into(),
        geometry: Geometry::new(1 << 20, 4096, 65_536).unwrap(),
        settings: VolumeSettings::default(),
        replicas: replicas.iter().map(|id| NodeId(*id)).collect(),
        first: member(1, 1),
        lineage: LineageId(id),
        home: None,
    }
}

#[test]
fn a_node_is_added_once_under_a_name_and_an_id_of_its_own_up_to_a_bound() {
    let mut c = Cluster::pair();
    says(&mut c, ClusterOp::AddNode(record(0, NodeKind::Data)), "start at 1");
    says(&mut c, ClusterOp::AddNode(record(2, NodeKind::Data)), "exists with state id");
    let mut twin = record(5, NodeKind::Data);
    twin.name = "n1".into();
    says(&mut c, ClusterOp::AddNode(twin), "named n1 exists");
    let mut nameless = record(5, NodeKind::Data);
    nameless.name = "a b".into();
    says(&mut c, ClusterOp::AddNode(nameless), "name must be");
    let mut far = record(5, NodeKind::Data);
    far.addrs.nbd = "x".repeat(ADDR_LEN_MAX + 1);
    says(&mut c, ClusterOp::AddNode(far), "longer than");
    for id in 4..=16 {
        c.must(ClusterOp::AddNode(record(id, NodeKind::Data)));
    }
    says(&mut c, ClusterOp::AddNode(record(90, NodeKind::Data)), "maximum of 16 nodes");
    // The limit rises once no node runs the first release.
    c.must(ClusterOp::RaiseLevel(Level::REPLACING));
    for id in 17..=64 {
        c.must(ClusterOp::AddNode(record(id, NodeKind::Data)));
    }
    says(&mut c, ClusterOp::AddNode(record(90, NodeKind::Data)), "maximum of 64 nodes");
}

#[test]
fn r13_a_node_leaves_without_replicas_and_its_id_is_gone_for_good() {
    let mut c = Cluster::pair();
    says(&mut c, ClusterOp::RemoveNode { node: NodeId(8) }, "not in this cluster");
    says(&mut c, ClusterOp::RemoveNode { node: NodeId(2) }, "holds a replica");
    c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
    for node in [2, 3] {
        c.must(ClusterOp::RemoveNode { node: NodeId(node) });
    }
    says(&mut c, ClusterOp::AddNode(record(2, NodeKind::Data)), "never reused");
    says(&mut c, ClusterOp::RemoveNode { node: NodeId(1) }, "last node");
}

#[test]
fn a_cluster_is_founded_once_and_by_somebody() {
    let mut c = Cluster::pair();
    let found = |nodes| ClusterOp::InitCluster {
        cluster: blkrepl_core::types::ClusterId(5),
        lease: std::time::Duration::from_secs(1),
        nodes,
    };
    says(&mut c, found(vec![record(1, NodeKind::Data)]), "initialised already");
    c.state = super::ClusterState::default();
    says(&mut c, found(Vec::new()), "at least one node");
    assert_eq!(c.state.cluster, None);
    c.must(found(vec![record(1, NodeKind::Data)]));
}

#[test]
fn a_volume_is_deleted_at_the_epoch_that_was_seen_and_alone() {
    let mut c = Cluster::pair();
    c.must(volume(8, "vol1", &[1, 2]));
    let delete = |epoch| ClusterOp::DeleteVolume { volume: VOL, expected_epoch: Epoch(epoch), clears: false };
    says(&mut c, delete(1), "look again");
    let epoch = c.epoch().0;
    let Applied::Done { epoch: None, .. } = c.apply(delete(epoch)) else { panic!("not deleted") };
    assert_eq!(c.state.volumes.keys().collect::<Vec<_>>(), [&VolumeId(8)]);
    says(&mut c, delete(epoch), "does not exist");
    // Its name is free again.
    c.must(volume(9, "vol0", &[1, 2]));
}

#[test]
fn r2_volumes_and_replicas_have_bounds_and_registered_nodes() {
    let mut c = Cluster::pair();
    for id in 4..=12 {
        c.must(ClusterOp::AddNode(record(id, NodeKind::Data)));
    }
    let many: Vec<u64> = [1, 2].into_iter().chain(4..=10).collect();
    says(&mut c, volume(8, "wide", &many), "at most 8 replicas");
    says(&mut c, volume(8, "odd", &[2]), "is to be the first member");
    let first = member(4, 1);
    let ClusterOp::CreateVolume { id, name, geometry, settings, lineage, .. } = volume(8, "new", &[]) else {
        panic!("a volume")
    };
    let replicas = vec![NodeId(4)];
    let unregistered =
        ClusterOp::CreateVolume { id, name, geometry, settings, replicas, first, lineage, home: None };
    says(&mut c, unregistered, "has not registered");
    // At the first feature level, a slot is assigned only once: removing a replica does not free its slot.
    let volume_id = VOL;
    let add = |c: &Cluster, node| ClusterOp::AddReplica {
        volume: VOL,
        expected_epoch: c.epoch(),
        node: NodeId(node),
    };
    for node in 4..4 + (REPLICAS_MAX as u64 - 2) {
        c.must(add(&c, node));
    }
    let last = NodeId(4);
    c.must(ClusterOp::RemoveReplica { volume: volume_id, expected_epoch: c.epoch(), node: last });
    let op = add(&c, 12);
    says(&mut c, op, "none is reused");
    for id in 0..FIRST_VOLUMES_MAX as u128 - 1 {
        c.must(volume(100 + id, &format!("v{id}"), &[1]));
    }
    says(&mut c, volume(8, "more", &[1]), "maximum of 64 volumes");
}

#[test]
fn a_result_says_what_became_of_the_command() {
    let mut c = Cluster::pair();
    let bump = c.proposal(member(1, 1), blkrepl_core::types::ProposalKind::Bump);
    let done = c.apply(bump);
    assert_eq!(done.to_string(), format!("done at index {}, epoch 3", c.state.applied));
    let lease = c.apply(ClusterOp::SetLease { lease: std::time::Duration::from_secs(1) });
    assert_eq!(lease.to_string(), format!("done at index {}", c.state.applied));
    let lease = c.apply(ClusterOp::SetLease { lease: std::time::Duration::ZERO });
    assert!(lease.to_string().starts_with("refused: lease 0ns is not between"), "{lease}");
}

#[test]
fn a_renamed_volume_keeps_its_home_and_a_new_one_of_its_name_gets_another() {
    let mut c = Cluster::pair();
    let rename = |volume, from: &str, to: &str| ClusterOp::RenameVolume {
        volume: VolumeId(volume),
        from: from.into(),
        to: to.into(),
    };
    says(&mut c, rename(7, "vol0", "db"), "on every node");
    c.must(ClusterOp::RaiseLevel(Level::REPLACING));
    let before = c.vol().clone();
    c.must(rename(7, "vol0", "db"));
    let home = Some("vol0".to_owned());
    let formerly = Some("vol0".to_owned());
    let renamed = VolumeRecord { name: "db".into(), home, formerly, ..before.clone() };
    assert_eq!((c.vol(), c.vol().file_stem()), (&renamed, "vol0"), "nothing else has changed");
    // Repeating the command is refused, because the volume no longer has the old name.
    says(&mut c, rename(7, "vol0", "web"), "named db by now");
    says(&mut c, rename(7, "db", "db"), "named db exists");
    says(&mut c, rename(7, "db", "a/b"), "name must be");
    says(&mut c, rename(9, "db", "web"), "does not exist");

    says(&mut c, volume(8, "vol0", &[1]), "files of volume db");
    assert_eq!((c.state.new_home("db"), c.state.new_home("vol0")), (None, Some("vol0-2".into())));
    let mut op = volume(8, "vol0", &[1]);
    if let ClusterOp::CreateVolume { home, .. } = &mut op {
        *home = c.state.new_home("vol0");
    }
    c.must(op);
    assert_eq!(c.state.new_home("vol0"), Some("vol0-3".into()));
    says(&mut c, rename(7, "db", "vol0"), "named vol0 exists");
    // The two volumes swap their names, and each keeps its file stem.
    for (id, from, to) in [(7, "db", "old"), (8, "vol0", "db"), (7, "old", "vol0")] {
        c.must(rename(id, from, to));
    }
    assert_eq!((c.vol().file_stem(), c.vol().home.as_ref()), ("vol0", None));
    assert_eq!(c.state.volumes[&VolumeId(8)].file_stem(), "vol0-2");
    assert_eq!(c.epoch(), before.epoch);
}

#[test]
fn a_volume_is_not_renamed_while_a_client_has_it() {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::REPLACING));
    let client = "web1".to_owned();
    let by = member(1, 1);
    c.must(ClusterOp::Attach { volume: VOL, client, by, tenure: None, writes: false });
    says(
        &mut c,
        ClusterOp::RenameVolume { volume: VOL, from: "vol0".into(), to: "db".into() },
        "web1 uses volume vol0",
    );
}
